//! Reads and watches the records of services. Records are decoded directly as API messages, which have the
//! same wire format.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use machine::Query;
use machine::command::{KeyValue, RangeRequest};
use machine::query::{QueryKind, QueryResult};
use node::require_leader::end_without_leader;
use node::rpc::RpcStream;
use node::{Core, KeySpace, ServerError};
use prost::Message;
use proto::v1;
use service_machine::guard::GUARD;
use service_machine::record::{CURRENT, LOAD, SERVICE};
use service_machine::{Family, Group, ReasonKind, ServiceRecords};
use tonic::Status;
use types::stored_text::reword;
use watch::Hub;
use watch::WatchSource;
use watch::frame::WatchFrame;
use watch::proxy::key_value;
use watch::stream;
use watch::stream::{CreateWatch, StreamOptions, StreamRequest};

use super::listing::{self, Completeness};
use super::{routing, service_not_found};
use crate::is_service;
use crate::reconciler::wire::transcode;
use crate::service_name;

/// Services read concurrently for a list.
pub(super) const LIST_CONCURRENCY: usize = 32;
const CURRENT_KEYS: (Bytes, Bytes) = (Bytes::from_static(CURRENT.0), Bytes::from_static(CURRENT.1));

/// Up to this many records are converted on the runtime's thread, which also serves Raft and the hosts.
const INLINE_RECORDS: usize = 2048;
/// How long a watch of a larger service waits before it reads the whole service again, per instance.
const WATCH_PAUSE: Duration = Duration::from_micros(50);

/// Runs `work`, which visits about this many `records`, on another thread if they are many.
pub(super) async fn convert<T: Send + 'static>(
    core: &Core,
    records: usize,
    work: impl FnOnce() -> Result<T, ServerError> + Send + 'static,
) -> Result<T, ServerError> {
    if records <= INLINE_RECORDS {
        return work();
    }
    core.env()
        .blocking
        .run(work)
        .await
        .map_err(|error| ServerError::Internal {
            text: format!("the task that converts a service's records failed: {error}"),
        })?
}

/// Returns the key space's revision and the current key-values in a range.
pub(crate) async fn read(
    core: &Core,
    space: &KeySpace,
    (key, range_end): (Bytes, Bytes),
) -> Result<(i64, Vec<KeyValue>), ServerError> {
    let range = RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    };
    let query = Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(QueryKind::Range(range)),
        ..Query::default()
    };
    let response = core.query(space.partition, query, false).await?.response;
    match response.result {
        Some(QueryResult::Range(range)) => Ok((response.revision, range.kvs)),
        other => Err(ServerError::Internal {
            text: format!("unexpected response to a range query: {other:?}"),
        }),
    }
}

fn decode<M: Message + Default>(space: &KeySpace, value: Bytes) -> Result<M, ServerError> {
    M::decode(value).map_err(|error| ServerError::Corrupt {
        partition: space.partition,
        text: format!("cannot decode a record of service {}: {error}", space.name),
    })
}

/// Reads one record.
pub(crate) async fn read_record<M: Message + Default>(
    core: &Core,
    space: &KeySpace,
    key: Bytes,
) -> Result<Option<M>, ServerError> {
    let (_, found) = read(core, space, (key, Bytes::new())).await?;
    let found = found.into_iter().next();
    found.map(|kv| decode(space, kv.value)).transpose()
}

/// Reads all records of a family.
pub(super) async fn read_family<M: Message + Default>(
    core: &Core,
    space: &KeySpace,
    family: Family,
) -> Result<Vec<M>, ServerError> {
    read_range(core, space, family.range()).await
}

/// Reads the records in a key range.
pub(super) async fn read_range<M: Message + Default>(
    core: &Core,
    space: &KeySpace,
    range: (Bytes, Bytes),
) -> Result<Vec<M>, ServerError> {
    let (_, found) = read(core, space, range).await?;
    let records = found.into_iter().map(|kv| decode(space, kv.value));
    records.collect()
}

/// Reads the `service` record.
pub(super) async fn read_service(core: &Core, space: &KeySpace) -> Result<v1::Service, ServerError> {
    let found = read_record(core, space, Bytes::from_static(SERVICE)).await?;
    found.ok_or_else(|| not_found(space))
}

pub(super) fn not_found(space: &KeySpace) -> ServerError {
    let (namespace, name) = service_name(space);
    service_not_found(namespace, name)
}

/// Reads the `service` record and the desired specification. Returns `None` if the service is still being
/// created.
pub(super) async fn read_desired(
    core: &Core,
    space: &KeySpace,
) -> Result<Option<(v1::Service, v1::Spec)>, ServerError> {
    let Some(service) = read_record::<v1::Service>(core, space, Bytes::from_static(SERVICE)).await? else {
        return Ok(None);
    };
    let spec = read_spec(core, space, service.version).await?;
    Ok(spec.map(|spec| (service, spec)))
}

/// Reads the specification of a version, if it is retained.
pub(super) async fn read_spec(
    core: &Core,
    space: &KeySpace,
    version: u64,
) -> Result<Option<v1::Spec>, ServerError> {
    let version: Option<v1::Version> = read_record(core, space, Family::Version.key(version)).await?;
    Ok(version.and_then(|version| version.spec))
}

/// Estimates the clock of a service's records. A follower's own reading stands still between log entries, so it adds the
/// wall time since the last one. Returns 0 without a local replica.
pub(crate) fn now_ms(core: &Core, space: &KeySpace) -> u64 {
    let Some(replica) = core.replica(core.locate(space.slot).partition) else {
        return 0;
    };
    let view = replica.view();
    let applied = (!replica.is_leader()).then(|| machine::record::state::read(&*view).ok());
    let partition_ms = match applied.flatten() {
        Some(state) => state.clock_ms + core.env().clock.wall_ms().saturating_sub(state.wall_ms),
        None => replica.clock_ms(),
    };
    machine::record::ownership::clock_ms(&*view, space.slot, partition_ms).unwrap_or(partition_ms)
}

/// Reads a service's records at one revision, in the state machine's types, without the load.
pub(crate) async fn read_records(core: &Core, space: &KeySpace) -> Result<ServiceRecords, ServerError> {
    let (_, kvs) = read(core, space, CURRENT_KEYS).await?;
    let space = space.clone();
    convert(core, kvs.len(), move || decode_records(&space, kvs)).await
}

fn decode_records(space: &KeySpace, kvs: Vec<KeyValue>) -> Result<ServiceRecords, ServerError> {
    let mut records = ServiceRecords::default();
    for kv in kvs {
        match kv.key.split(|byte| *byte == b'/').next().unwrap_or_default() {
            SERVICE => records.service = decode(space, kv.value)?,
            b"version" => records.versions.push(decode(space, kv.value)?),
            b"instance" => records.instances.push(decode(space, kv.value)?),
            b"operation" => records.operations.push(decode(space, kv.value)?),
            b"volume" => records.volumes.push(decode(space, kv.value)?),
            GUARD => records.guard = Some(decode(space, kv.value)?),
            b"change" => records.plans.push(decode(space, kv.value)?),
            b"group" => {
                let group: Group = decode(space, kv.value)?;
                records.groups.insert(group.id.clone(), group);
            }
            _ => {}
        }
    }
    Ok(records)
}

/// The key spaces of the services in a namespace, or of all if it is empty, sorted by name.
pub(super) async fn service_spaces(core: &Core, namespace: &str) -> Result<Vec<KeySpace>, ServerError> {
    core.read_map().await?;
    let mut spaces = core.key_spaces(is_service);
    spaces.retain(|space| namespace.is_empty() || service_name(space).0 == namespace);
    spaces.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(spaces)
}

fn empty_view(core: &Core, space: &KeySpace) -> v1::ServiceView {
    let (namespace, name) = service_name(space);
    v1::ServiceView {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        partition: space.partition.0,
        now_ms: now_ms(core, space),
        ..v1::ServiceView::default()
    }
}

/// Reads the full view of a service at one revision.
pub(super) async fn read_view(core: &Core, space: &KeySpace) -> Result<v1::ServiceView, ServerError> {
    let (revision, kvs) = read(core, space, CURRENT_KEYS).await?;
    let empty = v1::ServiceView {
        revision,
        ..empty_view(core, space)
    };
    let owned = space.clone();
    let mut view = convert(core, kvs.len(), move || decode_view(&owned, empty, kvs)).await?;
    let service = view.service.as_ref().ok_or_else(|| not_found(space))?;
    let current = service.version;
    view.remedy = remedy(space, service);
    let version = view.versions.iter().find(|version| version.number == current);
    view.spec = version.and_then(|version| version.spec.clone());
    if let Some(spec) = view.spec.as_ref().map(transcode) {
        let map = core.map();
        view.conflicts = routing::host_name_conflicts(&map, &space.name, &spec);
        view.conflicts
            .extend(routing::address_conflicts(&map, &space.name, &spec));
    }
    Ok(view)
}

fn decode_view(
    space: &KeySpace,
    mut view: v1::ServiceView,
    kvs: Vec<KeyValue>,
) -> Result<v1::ServiceView, ServerError> {
    for kv in kvs {
        let family = kv.key.split(|byte| *byte == b'/').next().unwrap_or_default();
        let value = kv.value;
        match family {
            SERVICE => view.service = Some(decode(space, value)?),
            LOAD => view.load = Some(decode(space, value)?),
            b"version" => view.versions.push(decode(space, value)?),
            b"instance" => view.instances.push(decode(space, value)?),
            b"operation" => view.operations.push(decode(space, value)?),
            b"event" => view.events.push(reword_event(decode(space, value)?)),
            // The other records, such as endpoints, are not part of the view.
            _ => {}
        }
    }
    Ok(view)
}

fn remedy(space: &KeySpace, service: &v1::Service) -> String {
    let kind = service.status.as_ref().map_or(0, |status| status.reason_kind);
    remedy_for(space, ReasonKind::try_from(kind).unwrap_or_default())
}

/// The command that helps with a reason of this kind, or an empty string.
pub(super) fn remedy_for(space: &KeySpace, kind: ReasonKind) -> String {
    let (namespace, name) = service_name(space);
    let service = if namespace == super::namespace_or_default("") {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    };
    kind.remedy(&service).unwrap_or_default()
}

/// Replaces the stored text of an event with its display wording.
fn reword_event(mut event: v1::Event) -> v1::Event {
    event.text = reword(&event.text).into_owned();
    event
}

/// See `Services.List`. The views have their coverage only if `api` is given.
pub(crate) async fn list(
    core: &Core,
    api: Option<&super::Service>,
    namespace: &str,
    completeness: Completeness,
) -> Result<v1::ListServicesResponse, ServerError> {
    let spaces = service_spaces(core, namespace).await?;
    let read = |space: KeySpace| async move {
        let Some((service, spec)) = read_desired(core, &space).await? else {
            return Ok(Vec::new());
        };
        let mut view = v1::ServiceView {
            remedy: remedy(&space, &service),
            service: Some(service),
            spec: Some(spec),
            ..empty_view(core, &space)
        };
        if let Some(api) = api {
            view.coverage = api.coverage(&space, &view).await?;
        }
        Ok(vec![view])
    };
    let listing = listing::list(core, spaces, completeness, read).await?;
    Ok(v1::ListServicesResponse {
        services: listing.items,
        unavailable: listing.unavailable,
    })
}

/// See `Services.Watch`. Changes that arrive faster than the client reads them are coalesced.
pub(super) async fn watch(
    core: Arc<Core>,
    hub: &Arc<Hub>,
    space: KeySpace,
) -> Result<RpcStream<v1::ServiceView>, ServerError> {
    let first = read_view(&core, &space).await?;
    let service = (Bytes::from_static(SERVICE), Bytes::new());
    let changes = changes(&core, hub, &space, service, first.revision);
    let size = Arc::new(AtomicUsize::new(first.instances.len()));
    let views = changes.then(move |change| {
        let size = size.clone();
        let core = core.clone();
        let space = space.clone();
        async move {
            change?;
            let instances = size.load(Ordering::Relaxed);
            if instances > INLINE_RECORDS {
                tokio::time::sleep(WATCH_PAUSE * instances as u32).await;
            }
            let view = read_view(&core, &space).await?;
            size.store(view.instances.len(), Ordering::Relaxed);
            Ok(view)
        }
    });
    let first = futures::stream::once(std::future::ready(Ok(first)));
    Ok(Box::pin(first.chain(views)))
}

/// Streams the changes to a range after a revision. A deleted key has version 0. The stream fails if this
/// node loses contact with the partition's leader.
pub(super) fn changes(
    core: &Arc<Core>,
    hub: &Arc<Hub>,
    space: &KeySpace,
    (key, range_end): (Bytes, Bytes),
    after: i64,
) -> RpcStream<Vec<KeyValue>> {
    let source: Arc<dyn WatchSource> = core.clone();
    let create = StreamRequest::CreateWatch(CreateWatch {
        key,
        range_end,
        start_revision: after + 1,
        ..CreateWatch::default()
    });
    // The watch continues after the request stream ends.
    let requests = Box::pin(futures::stream::iter([Ok(create)]));
    let chunks = stream::open(hub, source, space.clone(), StreamOptions::default(), requests);
    let chunks = end_without_leader(core, space.slot, Box::pin(chunks));
    let core = core.clone();
    let space = space.clone();
    let kvs = chunks.map(move |chunk| match chunk {
        Ok(frames) => changed_key_values(frames),
        Err(_) if core.is_key_space_deleted(space.id.0) => Err(not_found(&space).into()),
        Err(status) => Err(status),
    });
    // Skip batches without events, such as the one that confirms the watch's creation.
    let has_events = |kvs: &Result<Vec<KeyValue>, Status>| kvs.as_ref().map_or(true, |kvs| !kvs.is_empty());
    Box::pin(kvs.filter(move |kvs| std::future::ready(has_events(kvs))))
}

fn changed_key_values(frames: Vec<WatchFrame>) -> Result<Vec<KeyValue>, Status> {
    let mut kvs = Vec::new();
    for frame in frames {
        let response = frame
            .into_response()
            .map_err(|error| Status::internal(error.to_string()))?;
        if response.canceled {
            // The client reconnects and receives the full state.
            return Err(Status::unavailable(
                "the watched revision has been compacted; watch again to get the full state",
            ));
        }
        let events = response.events.into_iter().filter_map(|event| event.kv);
        kvs.extend(events.map(key_value));
    }
    Ok(kvs)
}
