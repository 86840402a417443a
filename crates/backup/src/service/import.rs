//! `Snapshots.ImportNamespace`: proposes one step of an import per request.
//!
//! The client reads the source and numbers the steps, and the import's state is in the target key space. The
//! node keeps nothing between requests, so the client can fail over. See `docs/design/restore.md`.

use machine::command::{KeyValue, Restore, RestoreFill, RestoreImport, RestoreStep, RestoredLease};
use machine::outcome::{Empty, RefusalKind};
use machine::record::kv::KvRecord;
use machine::record::meta;
use node::ServerError;
use proto::v1;
use proto::v1::import_namespace_request::Step;
use tonic::Status;

use super::restore::{create_target, propose_step};
use super::{Service, refusal};
use crate::access;

/// Maximum number of leases and events in a chunk. It bounds the time that applying the chunk takes.
const MAX_CHUNK_ENTRIES: usize = 2048;

/// See `Snapshots.ImportNamespace`.
pub(super) async fn step(
    service: &Service,
    mut request: v1::ImportNamespaceRequest,
) -> Result<v1::ImportNamespaceResponse, Status> {
    let auth = match &mut request.step {
        Some(Step::Begin(begin)) => begin.auth.take(),
        _ => None,
    };
    let Some(auth) = auth else {
        return Ok(propose(service, request).await?);
    };
    let entries = access::from_api(auth, 0).map_err(|text| ServerError::Invalid { text })?;
    let core = service.core();
    let namespace = request.namespace.clone();
    core.read_map().await?;
    // This reserves the target. The client sends no further step unless the users have been written too.
    let token = request.token;
    let response = propose(service, request).await?;
    let space = core.find_key_space(&namespace).await?;
    match cluster::namespace_stats(core, &space).await {
        Err(ServerError::Refused(refused))
            if refused.kind() == RefusalKind::Restoring && refused.detail as u64 == token =>
        {
            access::copy(&service.auth, entries, space.id.0).await?;
        }
        // A step that is repeated after its import has ended must not change the users of an open namespace.
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(response)
}

async fn propose(
    service: &Service,
    request: v1::ImportNamespaceRequest,
) -> Result<v1::ImportNamespaceResponse, ServerError> {
    let v1::ImportNamespaceRequest {
        namespace,
        token,
        number,
        step,
    } = request;
    if let Some(text) = meta::name_error(&namespace) {
        return Err(ServerError::Invalid { text });
    }
    let Some(step) = step.filter(|_| token != 0).map(from_api) else {
        let text = "an import request needs a step and a non-zero token".to_owned();
        return Err(ServerError::Invalid { text });
    };
    if let RestoreStep::Fill(fill) = &step
        && fill.leases.len() + fill.records.len() > MAX_CHUNK_ENTRIES
    {
        let text = format!("a chunk may have at most {MAX_CHUNK_ENTRIES} leases and events");
        return Err(ServerError::Invalid { text });
    }
    let core = service.core();
    let space = match step {
        RestoreStep::Import(_) => {
            core.read_map().await?;
            create_target(service, &namespace, None).await?
        }
        _ => core.find_key_space(&namespace).await?,
    };
    let is_last = matches!(step, RestoreStep::Publish(_));
    match propose_step(
        core,
        &space,
        Restore {
            token,
            number,
            step: Some(step),
        },
    )
    .await
    {
        // A client would retry etcd's error for a full database, but that cannot help here.
        Err(ServerError::Refused(refused)) if refused.kind() == RefusalKind::NoSpace => {
            let text = format!(
                "{}; raise it with: holdfast namespace set {namespace} --quota SIZE",
                refused.text
            );
            return Err(refusal(RefusalKind::Stale, text));
        }
        proposed => proposed?,
    }
    if !is_last {
        return Ok(v1::ImportNamespaceResponse::default());
    }
    let stats = cluster::namespace_stats(core, &space)
        .await
        .map_err(ServerError::after_write)?;
    Ok(v1::ImportNamespaceResponse {
        revision: stats.revision,
        keys: stats.keys,
        leases: stats.leases,
    })
}

fn from_api(step: Step) -> RestoreStep {
    let lease = |v1::ImportedLease {
                     id,
                     ttl_s,
                     remaining_ms,
                 }| RestoredLease {
        id,
        ttl_s,
        remaining_ms,
    };
    let record = |event: v1::ImportedEvent| KvRecord {
        kv: KeyValue {
            key: event.key.into(),
            create_revision: event.create_revision,
            mod_revision: event.mod_revision,
            version: event.version,
            value: event.value.into(),
            lease: event.lease,
        },
        sub: event.sub_revision,
        delete: event.deleted,
        ..KvRecord::default()
    };
    match step {
        Step::Begin(begin) => RestoreStep::Import(RestoreImport {
            revision: begin.revision,
            compact_revision: begin.compact_revision,
            bump_revision: begin.bump_revision,
        }),
        Step::Chunk(chunk) => RestoreStep::Fill(RestoreFill {
            leases: chunk.leases.into_iter().map(lease).collect(),
            records: chunk.events.into_iter().map(record).collect(),
        }),
        Step::Publish(_) => RestoreStep::Publish(Empty {}),
        Step::Abort(_) => RestoreStep::Abort(Empty {}),
    }
}

/// Converts a step of an import to its API message. The first step takes `auth`.
pub fn to_api(step: RestoreStep, auth: &mut Option<v1::ImportedAuth>) -> Step {
    let lease = |RestoredLease {
                     id,
                     ttl_s,
                     remaining_ms,
                 }| v1::ImportedLease {
        id,
        ttl_s,
        remaining_ms,
    };
    let event = |KvRecord { kv, sub, delete, .. }| v1::ImportedEvent {
        key: kv.key.into(),
        value: kv.value.into(),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        sub_revision: sub,
        version: kv.version,
        lease: kv.lease,
        deleted: delete,
    };
    match step {
        RestoreStep::Import(begin) => Step::Begin(v1::ImportBegin {
            revision: begin.revision,
            compact_revision: begin.compact_revision,
            bump_revision: begin.bump_revision,
            auth: auth.take(),
        }),
        RestoreStep::Fill(fill) => Step::Chunk(v1::ImportChunk {
            leases: fill.leases.into_iter().map(lease).collect(),
            events: fill.records.into_iter().map(event).collect(),
        }),
        RestoreStep::Publish(_) => Step::Publish(v1::ImportEnd {}),
        RestoreStep::Abort(_) => Step::Abort(v1::ImportEnd {}),
        RestoreStep::Begin(_) | RestoreStep::Erase(_) => unreachable!("an import starts with `Import`"),
    }
}
