//! Snapshots and restore.
//!
//! - `service`: the `holdfast.v1.Snapshots` API.
//! - `coordinator`: on the meta leader, assigns partitions to nodes, publishes sets and applies retention.
//! - `snapshotter`: on every node, exports the assigned partitions to the repository.
//! - `archiver`: on every node, uploads the committed Raft logs, from which a restore can go beyond a set.
//! - [`restore`]: builds a new cluster, or one namespace, from a set.
//! - `access`: copies the users, roles and secrets of a restored namespace.
//! - `revocations`: keeps a restore from bringing back revoked credentials.
//! - `backups`: the `holdfast.v1.Backups` API, for the data of services.
//!
//! The repository format and its permits are in crate `repository`.

mod access;
mod archiver;
mod backups;
pub mod config;
mod coordinator;
mod metrics;
mod problems;
mod quorum;
pub mod restore;
mod revocations;
pub mod service;
mod snapshotter;
mod spans;
mod status;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use machine::{Effect, Outcome};
use node::{Core, Hooks, Registry, ServerError, StateSource, TransferThrottle};
use proto::peer::{NodeReport, StatusAsk};
pub use repository::Store;
use service_machine::guard::Initiator;
use storage::IncomingCheckpoint;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::{NodeId, PartitionId};

pub use access::auth_to_api;
pub use backups::{
    Backups, Finished, Orchestrator, RestorePoint, StartBackup, StartRestore, base_backup, restore_point,
};
use config::SnapshotsConfig;
pub use snapshotter::{NEW_REPOSITORY_LABEL, Snapshotter, check_repository};

/// Creates a restored service, given its namespace and name, for the caller of the restore.
pub type CreateService = Arc<
    dyn Fn(String, String, restore::DesiredService, Initiator) -> BoxFuture<'static, Result<(), ServerError>>
        + Send
        + Sync,
>;

/// Registers the API and, if a repository is configured, the tasks that take snapshots. `store` replaces the
/// configured repository's store. Returns the snapshotter, if there is one, and the handle that completes backups.
pub fn register(
    registry: &mut Registry<'_>,
    settings: &SnapshotsConfig,
    auth: &Arc<auth::Store>,
    store: Option<Store>,
    create_service: CreateService,
    orchestrator: Orchestrator,
) -> (Option<Arc<Snapshotter>>, Arc<Backups>) {
    let core = registry.core;
    let shared = Arc::new(Shared::default());
    shared.metrics.register(registry.metrics());
    let env = &registry.host.env;
    let snapshotter = Snapshotter::start(
        registry.config,
        settings,
        Arc::downgrade(auth),
        core.cluster_id(),
        env,
        store,
        shared.clone(),
    );
    let hooks = Arc::new(BackupHooks {
        core: Arc::downgrade(core),
        shared: shared.clone(),
        snapshotter: snapshotter.clone(),
        has_repository: !settings.repository.is_empty(),
    });
    registry.hooks(hooks.clone());
    registry.state_source(hooks);
    archiver::register(registry, settings, snapshotter.as_ref());
    registry.grpc(service::server(
        auth.clone(),
        shared.clone(),
        snapshotter.clone(),
        create_service,
    ));
    registry.task(coordinator::run(
        core.clone(),
        shared.clone(),
        snapshotter.clone(),
    ));
    if let Some(snapshotter) = &snapshotter {
        registry.task(coordinator::sweep_periodically(core.clone(), snapshotter.clone()));
        registry.task(snapshotter::sample_load(core.clone(), snapshotter.clone()));
        registry.task(revocations::store_changes(auth.clone(), snapshotter.clone()));
        registry.task(snapshotter::monitor_health(snapshotter.clone()));
        registry.graceful_task(snapshotter::run_attempts(
            core.clone(),
            snapshotter.clone(),
            registry.shutdown.clone(),
        ));
    }
    registry.task(restore::recover::partition::run(
        core.clone(),
        snapshotter.clone(),
    ));
    let backups = backups::register(registry, shared, snapshotter.clone(), orchestrator);
    (snapshotter, backups)
}

/// State that exists whether or not this node has a repository.
#[derive(Default)]
struct Shared {
    metrics: metrics::SnapshotMetrics,
    /// Signals changes to the snapshot jobs, tasks and schedules in the local meta replica.
    records_changed: watch::Sender<()>,
    /// Cancelled when the node drains its client connections.
    draining: CancellationToken,
}

struct BackupHooks {
    /// False also if a single node takes snapshots to its own disk.
    has_repository: bool,
    core: Weak<Core>,
    shared: Arc<Shared>,
    snapshotter: Option<Arc<Snapshotter>>,
}

impl Hooks for BackupHooks {
    fn applied(&self, _: PartitionId, outcome: &Arc<Outcome>) {
        if outcome
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::SnapshotsChanged))
        {
            self.shared.records_changed.send_replace(());
        }
    }

    fn replica_reset(&self, partition: PartitionId) {
        if partition == PartitionId::META {
            self.shared.records_changed.send_replace(());
        }
    }

    fn report(&self, report: &mut NodeReport) {
        let Some(snapshotter) = &self.snapshotter else {
            return;
        };
        report.takes_snapshots = true;
        report.archives = snapshotter.archives;
        report.snapshots = snapshotter.report();
        if let Some(failure) = snapshotter.last_failure() {
            report.repository_trouble_lasts = failure.permanent;
            report.repository_trouble = failure.text;
        }
    }

    fn report_details(&self, request: &StatusAsk, report: &mut NodeReport) {
        if let (Some(job), Some(snapshotter)) = (request.snapshot_job, &self.snapshotter) {
            snapshotter.report_activity(job, report);
        }
        if let Some(core) = self.core.upgrade().filter(|_| request.survivors) {
            restore::recover::partition::report_survivors(&core, &request.partitions, report);
        }
    }

    fn problems(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let core = self.core.upgrade();
        let mut problems = core
            .map(|core| problems::problems(&core, reports))
            .unwrap_or_default();
        problems.extend(archiver::cluster_problems(reports));
        problems
    }

    fn notices(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let mut notices = archiver::cluster_notices(reports);
        if !self.has_repository {
            notices.push(
                "nothing is backed up beyond the controllers' disks; set snapshots.repository".to_owned(),
            );
        } else if self
            .core
            .upgrade()
            .is_some_and(|core| !archiver::has_schedule(&core))
            && reports.values().all(|report| !report.archives)
        {
            notices.push("no snapshots are scheduled, because snapshots.archive is off; run `holdfast snapshot schedule`".to_owned());
        }
        notices
    }

    fn draining(&self) {
        self.shared.draining.cancel();
    }

    fn sample_metrics(&self) {
        if let (Some(core), Some(snapshotter)) = (self.core.upgrade(), &self.snapshotter) {
            self.shared.metrics.sample(&core, snapshotter);
        }
    }
}

#[tonic::async_trait]
impl StateSource for BackupHooks {
    fn offer(&self, partition: PartitionId) -> Option<raft::SnapshotOffer> {
        snapshotter::offer(&*self.core.upgrade()?, self.snapshotter.as_ref()?, partition)
    }

    async fn fetch(
        &self,
        partition: PartitionId,
        name: &str,
        into: Box<dyn IncomingCheckpoint>,
        transfers: Arc<TransferThrottle>,
    ) -> io::Result<Box<dyn IncomingCheckpoint>> {
        let snapshotter = self.snapshotter.as_ref();
        let snapshotter =
            snapshotter.ok_or_else(|| io::Error::other("this node has no snapshot repository"))?;
        snapshotter::fetch(snapshotter, transfers, partition, name, into).await
    }
}
