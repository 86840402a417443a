//! Starts backups, drills and restores, and fits a specification to what the cluster can back up.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use machine::outcome::{Empty, RefusalKind};
use node::ServerError;
use proto::v1;
use service_machine::backup::{DEFAULT_INTERVAL_MS, SCHEDULED, STREAMS_BACKUPS};
use service_machine::command::{Cancel, StartBackup};
use service_machine::workload::BackupPolicy;
use service_machine::{Change, Spec};

use super::{Service, allocated, operation, refused, view};
use crate::BackupCatalog;
use crate::reconciler::lost_data;
use crate::reconciler::wire::transcode;

/// How often, and at what interval, a requested backup checks that the scheduled one has been cancelled.
const CANCEL_CHECKS: u32 = 80;
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Service {
    /// Starts a backup of a service, or returns the requested one that is in progress. A scheduled one is cancelled, because it
    /// may lack what the caller has just written.
    pub fn start_backup(
        &self,
        namespace: String,
        name: String,
    ) -> BoxFuture<'static, Result<v1::Operation, ServerError>> {
        let service = self.clone();
        Box::pin(async move {
            for _ in 0..CANCEL_CHECKS {
                let change = Change::StartBackup(StartBackup::default());
                let started = service.start_operation(&namespace, &name, change).await?;
                let state = started.state();
                if state == v1::OperationState::OperationRunning && started.data != SCHEDULED {
                    return Ok(started);
                }
                if state == v1::OperationState::OperationRunning {
                    let space = service.space(&namespace, &name).await?;
                    let cancel = Change::Cancel(Cancel {
                        operation: started.id,
                    });
                    match service.write(&space, cancel).await {
                        // The backup may have ended since it was read.
                        Ok(_) | Err(ServerError::Refused(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
                tokio::time::sleep(CANCEL_CHECK_INTERVAL).await;
            }
            let text = format!("the previous backup of {name} is still being cancelled; try again");
            Err(refused(RefusalKind::Stale, text))
        })
    }

    /// Starts a restore drill of a service, or returns the one in progress.
    pub fn start_drill(
        &self,
        namespace: String,
        name: String,
    ) -> BoxFuture<'static, Result<v1::Operation, ServerError>> {
        let service = self.clone();
        Box::pin(async move {
            service
                .start_operation(&namespace, &name, Change::StartDrill(Empty {}))
                .await
        })
    }

    async fn start_operation(
        &self,
        namespace: &str,
        name: &str,
        change: Change,
    ) -> Result<v1::Operation, ServerError> {
        let space = self.space(namespace, name).await?;
        let desired = view::read_desired(&self.core, &space).await?;
        if desired.is_some_and(|(_, spec)| transcode::<_, Spec>(&spec).has_plain_volumes()) {
            self.require_streams("a backup of volumes")?;
        }
        let started = self.write(&space, change).await?;
        operation::get(self, namespace, name, allocated(&started)).await
    }

    /// Replaces the data of a service by one of its backups.
    pub fn start_restore(
        &self,
        backup: v1::Backup,
        to_wall_ms: u64,
    ) -> BoxFuture<'static, Result<(), ServerError>> {
        let service = self.clone();
        Box::pin(async move {
            service.require_streams("a restore in place")?;
            let space = service.space(&backup.namespace, &backup.service).await?;
            let change = lost_data::start_restore(&backup, to_wall_ms, 0);
            service.write(&space, change).await.map(drop)
        })
    }

    /// Connects the orchestrator to the repository. Only the first call has an effect.
    pub fn use_backups(&self, catalog: Arc<dyn BackupCatalog>) {
        self.services.catalog.get_or_init(|| catalog);
    }

    fn require_streams(&self, what: &str) -> Result<(), ServerError> {
        if self.core.map().version() >= STREAMS_BACKUPS {
            return Ok(());
        }
        let text = format!(
            "{what} needs cluster version {}; upgrade all controllers",
            STREAMS_BACKUPS.0
        );
        Err(ServerError::Invalid { text })
    }

    /// Removes an archive that has nowhere to go, whose files would fill the volumes. `written` is the spec without defaults.
    /// Returns a warning if the user has configured that archive.
    pub(super) fn decide_backups(
        &self,
        spec: &mut Spec,
        written: &Spec,
        desired: Option<&Spec>,
    ) -> Result<Option<String>, ServerError> {
        if spec.declines_backups() {
            self.require_streams("`backup = false`")?;
        }
        if spec.has_plain_volumes() && (spec.backup.is_some() || !spec.restore_from.is_empty()) {
            self.require_streams("a backup of volumes")?;
        }
        let can_stream = self.core.map().version() >= STREAMS_BACKUPS;
        let has_repository = self
            .services
            .catalog
            .get()
            .is_some_and(|catalog| catalog.has_repository());
        let is_declined = spec.declines_backups();
        let mut warning = None;
        let mut has_retention = false;
        for component in &mut spec.components {
            let archive_in = |spec: &Spec| spec.part(&component.name)?.archive;
            // Another controller has accepted it, and so has a repository.
            let is_possible = has_repository || desired.and_then(archive_in).is_some();
            let origin = component.spec.launch.origin.as_ref();
            let is_built_in = origin.is_some_and(|origin| !origin.recipe.contains('/'));
            let is_configured =
                archive_in(written).is_some_and(|archive| archive.retain_ms != 0 || !is_built_in);
            // `service get` prints a default archive like a configured one.
            let was_default = desired.is_some_and(|desired| {
                desired.backup.is_none() && archive_in(desired) == component.spec.archive
            });
            has_retention |= is_configured && is_possible && !is_declined && !was_default;
            if is_configured && (is_declined || !is_possible) {
                let reason = if is_declined {
                    "the file has `backup = false`"
                } else {
                    "the cluster has no repository"
                };
                warning = Some(format!(
                    "component {} has no archive, because {reason}",
                    component.name
                ));
            }
            if is_declined || !is_possible {
                component.spec.archive = None;
            }
            for hook in component.spec.hooks.values_mut() {
                hook.stream &= can_stream;
            }
        }
        // A configured archive says how far back restores must reach, so retention spares only the backups that it needs.
        if has_retention {
            let backup = spec.backup.get_or_insert(BackupPolicy {
                keep: 1,
                ..BackupPolicy::default()
            });
            if backup.every_ms == 0 {
                backup.every_ms = DEFAULT_INTERVAL_MS;
            }
        }
        Ok(warning)
    }
}
