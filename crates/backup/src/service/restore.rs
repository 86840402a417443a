//! `Snapshots.RestoreNamespace`: restores a namespace or a service into the running cluster under a new name, or a
//! namespace [`in_place`].
//!
//! ```text
//! find the set --> download the partition's snapshot, and replay the archive --> write its records through the target's Raft log
//! ```
//!
//! Polling the response stream drives the restore, so it stops when the client disconnects. For a service,
//! the desired state is applied as a new service, and then its entities are imported.
//!
//! Every command carries the restore's token and a sequence number, which makes retries safe. The leftovers
//! of an interrupted restore are removed by the next restore to the same name, or by the partition's leader
//! after a timeout. See `docs/design/restore.md`.

mod in_place;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use entity_machine::{EntityChange, Import};
use machine::Reply;
use machine::command::{Body, CompactStep, NamespaceSettings, Restore, RestoreStep};
use machine::outcome::{CommandResult, Empty, RefusalKind};
use machine::record::meta::{self, Change, Namespace, service_of};
use node::command;
use node::rpc::RpcStream;
use node::{Core, KeySpace, ServerError};
use proto::v1;
use service_machine::guard::Initiator;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use types::{ClusterId, Slot, SnapshotSetId};

use super::{Service, refusal};
use crate::access;
use crate::restore::{
    FetchedNamespace, RestoreError, RestoreSource, Scope, SetSelector, Workspace, fetch, preview,
};
use crate::snapshotter::Snapshotter;
use crate::status::restore_status;

/// Interval between progress messages during the download.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long the target partition may be leaderless or overloaded before the restore fails.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a command is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// State shared by all stages of one call.
struct RestoreCall {
    service: Service,
    snapshotter: Arc<Snapshotter>,
    request: v1::RestoreNamespaceRequest,
    /// The caller. The stages run after the handler has returned.
    initiator: Initiator,
    progress: v1::NamespaceRestore,
}

/// The next stage of the restore.
enum Stage {
    Find,
    /// It holds the size of the snapshot, if the set has the namespace.
    Fetch(Box<RestoreSource>, u64),
    Wait(Fetching),
    Fill(Box<FetchedNamespace>, KeySpace),
    Replace(in_place::Replacement),
    /// Copies a service's entities. It holds the last step that was applied.
    Import(Box<FetchedNamespace>, KeySpace, Import),
    Done,
}

struct Fetching {
    task: AbortOnDropHandle<Result<FetchedNamespace, RestoreError>>,
    bytes: Arc<AtomicU64>,
}

/// See `Snapshots.RestoreNamespace`.
pub(super) fn restore(
    service: &Service,
    mut request: v1::RestoreNamespaceRequest,
    initiator: Initiator,
) -> Result<RpcStream<v1::NamespaceRestore>, ServerError> {
    if request.in_place {
        in_place::validate(&request)?;
        request.new_name.clone_from(&request.namespace);
    }
    if let Some(text) =
        validate_names(&request.namespace, &request.new_name).or_else(|| validate_point(&request))
    {
        return Err(ServerError::Invalid { text });
    }
    let call = RestoreCall {
        service: service.clone(),
        snapshotter: service.require_snapshotter()?.clone(),
        request,
        initiator,
        progress: v1::NamespaceRestore::default(),
    };
    let stages = futures::stream::try_unfold((call, Stage::Find), |(call, stage)| next(call, stage));
    Ok(Box::pin(stages))
}

/// Returns an error message if the new name is invalid or not of the same kind as the old one.
fn validate_names(old: &str, new: &str) -> Option<String> {
    match (service_of(old), service_of(new)) {
        (None, None) => meta::name_error(new),
        (Some(_), Some((namespace, name))) => meta::name_error(namespace).or_else(|| meta::name_error(name)),
        _ => {
            Some("source and target must both be namespaces or both be services (NAMESPACE/NAME)".to_owned())
        }
    }
}

/// Returns an error message if the request names its point in time in ways that exclude each other.
fn validate_point(request: &v1::RestoreNamespaceRequest) -> Option<String> {
    let text = match request.to_revision {
        ..0 => "a revision is at least 1",
        0 if request.to_ms != 0 && request.until_ms != 0 => "to_ms and until_ms exclude each other",
        0 => return None,
        _ if service_of(&request.namespace).is_some() => {
            "a service can be restored to a time, but not to a revision"
        }
        _ if request.to_ms != 0 || request.until_ms != 0 || request.set != 0 || request.dry_run => {
            "to_revision excludes to_ms, until_ms, set and dry_run"
        }
        _ => return None,
    };
    Some(text.to_owned())
}

fn selector(request: &v1::RestoreNamespaceRequest) -> SetSelector {
    let set = Some(SnapshotSetId(request.set)).filter(|set| set.0 != 0);
    let time_ms = if request.to_revision == 0 {
        request.to_ms
    } else {
        u64::MAX
    };
    match set {
        _ if time_ms != 0 => SetSelector::PointInTime { time_ms, set },
        Some(set) => SetSelector::Number(set),
        None if request.until_ms != 0 => SetSelector::Until(request.until_ms),
        None => SetSelector::Latest,
    }
}

async fn next(
    mut call: RestoreCall,
    stage: Stage,
) -> Result<Option<(v1::NamespaceRestore, (RestoreCall, Stage))>, Status> {
    let next = match stage {
        Stage::Find => call.find().await?,
        Stage::Fetch(source, size_bytes) => call.fetch(*source, size_bytes)?,
        Stage::Wait(fetching) => call.wait(fetching).await?,
        Stage::Fill(fetched, space) => call.fill(*fetched, space).await?,
        Stage::Replace(replacement) if replacement.is_running() => {
            replacement.report(&mut call.progress).await;
            Stage::Replace(replacement)
        }
        Stage::Replace(replacement) => {
            replacement.finish(&mut call.progress).await?;
            Stage::Done
        }
        Stage::Import(fetched, space, previous) => call.import(*fetched, space, previous).await?,
        Stage::Done => return Ok(None),
    };
    Ok(Some((call.progress.clone(), (call, next))))
}

fn stopping_status(_: tokio::task::JoinError) -> Status {
    Status::unavailable("this node is stopping")
}

fn read_error(error: io::Error) -> Status {
    Status::internal(format!("cannot read the downloaded snapshot: {error}"))
}

impl RestoreCall {
    async fn find(&mut self) -> Result<Stage, Status> {
        if !self.request.in_place {
            self.check_target_empty().await?;
        }
        let snapshotter = self.snapshotter.clone();
        let request = self.request.clone();
        let env = self.service.core().env().clone();
        let own_cluster = self.service.core().cluster_id();
        let finding = self.snapshotter.spawn(async move {
            let selector = selector(&request);
            let cluster = Some(ClusterId(request.cluster_id)).filter(|id| id.0 != 0);
            let scope = Scope::Slot(Slot::of_namespace(&request.namespace));
            let source = if request.from.is_empty() {
                let own = snapshotter.repository().await?;
                let is_own_cluster = cluster.is_none_or(|cluster| cluster == own_cluster);
                if is_own_cluster
                    && request.set == 0
                    && request.until_ms == 0
                    && matches!(request.to_ms, 0 | u64::MAX)
                {
                    let with_archive = selector != SetSelector::Latest;
                    snapshotter.check_latest_is_own(&own, with_archive).await?;
                }
                let repository = cluster.map_or(own.clone(), |cluster| own.for_cluster(cluster));
                RestoreSource::for_scope(repository, &snapshotter.settings().url, scope, selector).await?
            } else {
                let repository =
                    RestoreSource::open(&request.from, snapshotter.keys().await?, cluster, &env).await?;
                RestoreSource::for_scope(repository, &request.from, scope, selector).await?
            };
            Ok::<_, RestoreError>((source.contents(), source))
        });
        let (from, source) = finding.await.map_err(stopping_status)?.map_err(restore_status)?;
        // Only the replay tells whether the namespace exists at a later time, and its revision then.
        let location = match source.locate(&self.request.namespace) {
            Err(error) if source.time_ms().is_none() => return Err(restore_status(error)),
            location => location.ok(),
        };
        let size_bytes = location.map_or(0, |location| location.size_bytes);
        let log_bytes = location.map_or(0, |location| source.log_bytes_of(location.snapshot.partition));
        let in_set = location.filter(|_| source.time_ms().is_none());
        let is_child =
            |name: &String| service_of(name).is_some_and(|(parent, _)| parent == self.request.namespace);
        let names = from.namespaces.into_iter().map(|entry| entry.namespace);
        self.progress = v1::NamespaceRestore {
            omitted_services: names.filter(is_child).collect(),
            state: "found".to_owned(),
            cluster_id: from.cluster_id,
            set: from.set,
            taken_ms: from.taken_ms,
            passed_over: from.passed_over,
            revision: in_set.map_or(0, |location| location.revision),
            bytes: size_bytes + log_bytes,
            restored_to_ms: from.restored_to_ms.unwrap_or(0),
            ..v1::NamespaceRestore::default()
        };
        if !self.request.dry_run {
            return Ok(Stage::Fetch(Box::new(source), size_bytes));
        }
        if source.time_ms().is_some() {
            self.preview(source).await?;
        }
        Ok(Stage::Done)
    }

    /// Describes the namespace at the source's time instead of in its set. Only the meta partition is downloaded.
    async fn preview(&mut self, source: RestoreSource) -> Result<(), Status> {
        let permits = self.snapshotter.scheduler().upload.clone();
        let workspace = Workspace::on_node(self.service.core(), permits, 0).map_err(restore_status)?;
        let name = self.request.namespace.clone();
        let reading = self
            .snapshotter
            .spawn(async move { preview(&workspace, source, &name).await });
        let (time_ms, services) = reading.await.map_err(stopping_status)?.map_err(restore_status)?;
        self.progress.restored_to_ms = time_ms.unwrap_or(0);
        self.progress.omitted_services = services;
        Ok(())
    }

    /// Rejects a non-empty target before anything is downloaded. The state machine makes the authoritative
    /// check when the restore begins.
    async fn check_target_empty(&self) -> Result<(), ServerError> {
        let core = self.service.core();
        let space = match core.find_key_space(&self.request.new_name).await {
            Err(ServerError::UnknownNamespace { .. }) => return Ok(()),
            known => known?,
        };
        match cluster::namespace_stats(core, &space).await {
            Ok(usage) if usage.total_bytes > 0 || usage.leases > 0 => {
                let text = match service_of(&space.name) {
                    Some(_) => format!("service '{}' already exists", space.name),
                    None => format!("namespace '{}' already exists and is not empty", space.name),
                };
                Err(refusal(RefusalKind::AlreadyExists, text))
            }
            // Another restore was interrupted or is still running. This one will supersede it.
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Restoring => Ok(()),
            result => result.map(drop),
        }
    }

    fn fetch(&mut self, source: RestoreSource, size_bytes: u64) -> Result<Stage, Status> {
        let core = self.service.core();
        let permits = self.snapshotter.scheduler().upload.clone();
        let workspace = Workspace::on_node(core, permits, size_bytes).map_err(restore_status)?;
        let env = core.env().clone();
        let bytes = workspace.fetched.clone();
        let name = self.request.namespace.clone();
        let revision = Some(self.request.to_revision).filter(|revision| *revision != 0);
        let task = self
            .snapshotter
            .spawn(async move { fetch(&workspace, source, &name, revision, &env).await });
        "fetching".clone_into(&mut self.progress.state);
        Ok(Stage::Wait(Fetching { task, bytes }))
    }

    async fn wait(&mut self, mut fetching: Fetching) -> Result<Stage, Status> {
        let ended = timeout(PROGRESS_INTERVAL, &mut fetching.task).await;
        self.progress.bytes_fetched = fetching.bytes.load(Ordering::Relaxed);
        self.progress.bytes = self.progress.bytes.max(self.progress.bytes_fetched);
        let Ok(fetched) = ended else {
            return Ok(Stage::Wait(fetching));
        };
        let fetched = fetched.map_err(stopping_status)?.map_err(restore_status)?;
        if let Some(time_ms) = fetched.source.time_ms() {
            let set = fetched.source.set();
            self.progress.set = set.number;
            self.progress.taken_ms = set.created_wall_ms;
            self.progress.restored_to_ms = time_ms;
            self.progress.revision = fetched.metadata().revision;
            self.progress.omitted_services.clone_from(&fetched.services);
        }
        if let Some((namespace, name)) = service_of(&self.request.new_name) {
            return self.create(fetched, namespace.to_owned(), name.to_owned()).await;
        }
        self.progress.keys = fetched.metadata().keys;
        "filling".clone_into(&mut self.progress.state);
        if self.request.in_place {
            // A namespace that has been deleted is restored like a new one, with its users and secrets.
            match self.service.core().find_key_space(&self.request.namespace).await {
                Err(ServerError::UnknownNamespace { .. }) => {}
                found => return Ok(Stage::Replace(in_place::start(self, fetched, found?)?)),
            }
        }
        let space = create_target(&self.service, &self.request.new_name, fetched.settings).await?;
        Ok(Stage::Fill(Box::new(fetched), space))
    }

    /// Creates a service from the desired state in the snapshot.
    async fn create(
        &mut self,
        fetched: FetchedNamespace,
        namespace: String,
        name: String,
    ) -> Result<Stage, Status> {
        let reading = self
            .snapshotter
            .spawn(fetched.desired_service(self.service.core().env().blocking));
        let (fetched, desired) = reading.await.map_err(stopping_status)?.map_err(read_error)?;
        let desired = desired.ok_or_else(|| {
            let text = format!(
                "service {} was still being created or restored when the snapshot was taken",
                self.request.namespace
            );
            Status::not_found(text)
        })?;
        let mut next = Stage::Done;
        let mut state = "done";
        self.progress.keys = desired.entities.entities;
        if self.progress.keys > 0 || desired.spec.entities.is_some() {
            // An empty first step precedes the service, so that no member can join before the last.
            let space = create_target(&self.service, &self.request.new_name, None).await?;
            let first = EntityChange::Import(Import::default());
            propose_with_retry(self.service.core(), &space, first.into()).await?;
            next = Stage::Import(Box::new(fetched), space, Import::default());
            state = "filling";
        }
        (self.service.create_service)(namespace, name, desired, self.initiator.clone()).await?;
        state.clone_into(&mut self.progress.state);
        Ok(next)
    }

    /// Writes the next page of entities.
    async fn import(
        &mut self,
        fetched: FetchedNamespace,
        space: KeySpace,
        previous: Import,
    ) -> Result<Stage, Status> {
        let core = self.service.core();
        let reading = self
            .snapshotter
            .spawn(fetched.next_import(previous, core.env().blocking));
        let (fetched, step) = reading.await.map_err(stopping_status)?.map_err(read_error)?;
        propose_with_retry(core, &space, EntityChange::Import(step.clone()).into()).await?;
        self.progress.keys_restored += step.entities.len() as u64;
        if !step.is_last {
            return Ok(Stage::Import(Box::new(fetched), space, step));
        }
        "done".clone_into(&mut self.progress.state);
        Ok(Stage::Done)
    }

    /// Writes the next command. On failure, aborts the restore.
    async fn fill(&mut self, fetched: FetchedNamespace, space: KeySpace) -> Result<Stage, Status> {
        let abort = fetched.abort_command();
        let filled = self.step(fetched, &space).await;
        if filled.is_err() {
            let aborted = self
                .service
                .core()
                .propose(space.partition, command(&space, Body::Restore(abort)));
            if let Err(error) = aborted.await {
                tracing::warn!(namespace = %space.name, %error, "failed to abort restore; it will time out");
            }
        }
        Ok(match filled? {
            Some(fetched) => Stage::Fill(Box::new(fetched), space),
            None => {
                "done".clone_into(&mut self.progress.state);
                Stage::Done
            }
        })
    }

    async fn step(
        &mut self,
        fetched: FetchedNamespace,
        space: &KeySpace,
    ) -> Result<Option<FetchedNamespace>, Status> {
        let written = write_step(self.service.core(), &self.snapshotter, fetched, space).await?;
        let Some((mut fetched, restored)) = written else {
            return Ok(None);
        };
        // The first step has reserved the target.
        access::copy(
            &self.service.auth,
            std::mem::take(&mut fetched.access),
            space.id.0,
        )
        .await?;
        self.progress.keys_restored += restored;
        Ok(Some(fetched))
    }
}

/// Writes the next command and returns its number of keys, or `None` after the last.
async fn write_step(
    core: &Core,
    snapshotter: &Snapshotter,
    fetched: FetchedNamespace,
    space: &KeySpace,
) -> Result<Option<(FetchedNamespace, u64)>, Status> {
    let reading = snapshotter.spawn(fetched.next_command(core.env().blocking));
    let (fetched, step) = reading.await.map_err(stopping_status)?.map_err(read_error)?;
    let Some(step) = step else { return Ok(None) };
    let keys = match &step.step {
        Some(RestoreStep::Fill(fill)) => fill.records.len() as u64,
        _ => 0,
    };
    propose_step(core, space, step).await?;
    Ok(Some((fetched, keys)))
}

/// Creates the target of a restore unless a user or an earlier restore already has, and returns its key space.
pub(super) async fn create_target(
    service: &Service,
    name: &str,
    settings: Option<NamespaceSettings>,
) -> Result<KeySpace, ServerError> {
    let namespace = Namespace {
        name: name.to_owned(),
        settings,
        ..Namespace::default()
    };
    match service.meta.change(Change::PutNamespace(namespace), None).await {
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::AlreadyExists => {}
        created => drop(created?),
    }
    service.core().find_key_space(name).await
}

/// Proposes a step. If another restore holds the key space, aborts that one and deletes its records first.
pub(super) async fn propose_step(core: &Core, space: &KeySpace, step: Restore) -> Result<(), ServerError> {
    let token = match propose_with_retry(core, space, Body::Restore(step.clone())).await {
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Restoring => {
            refusal.detail as u64
        }
        sent => return sent.map(drop),
    };
    let abort = Restore {
        token,
        number: 0,
        step: Some(RestoreStep::Abort(Empty {})),
    };
    propose_with_retry(core, space, Body::Restore(abort)).await?;
    loop {
        let cleared = propose_with_retry(core, space, Body::CompactStep(CompactStep::default())).await?;
        if !matches!(cleared.result, Some(CommandResult::Step(step)) if step.remaining) {
            return propose_with_retry(core, space, Body::Restore(step))
                .await
                .map(drop);
        }
    }
}

/// Proposes an idempotent command, and retries transient errors until the request's deadline, or for
/// [`PROPOSE_TIMEOUT`] if it has none.
async fn propose_with_retry(core: &Core, space: &KeySpace, body: Body) -> Result<Reply, ServerError> {
    let deadline = node::request::deadline().unwrap_or_else(|| Instant::now() + PROPOSE_TIMEOUT);
    loop {
        match core.propose(space.partition, command(space, body.clone())).await {
            Err(error) if error.is_transient() && Instant::now() < deadline => sleep(RETRY_DELAY).await,
            sent => return Ok(sent?.reply),
        }
    }
}
