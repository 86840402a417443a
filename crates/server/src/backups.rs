//! Registers crate `backup` and connects it to the orchestrator. Neither depends on the other.

use std::sync::{Arc, Weak};

use backup::{Backups, Snapshotter};
use node::Registry;
use orchestrator::{BackupCatalog, FinishedBackup};
use proto::v1;

use crate::Config;

/// `repository` replaces the configured store. Only a simulation does that, whose instances have no files to back up.
pub(crate) fn register(
    registry: &mut Registry<'_>,
    config: &Config,
    auth: &Arc<auth::Store>,
    repository: Option<backup::Store>,
    services: &orchestrator::Service,
) -> Option<Arc<Snapshotter>> {
    let creator = services.clone();
    let starter = services.clone();
    let restorer = services.clone();
    let backs_up_by_default = !config.snapshots.repository.is_empty() && repository.is_none();
    let driller = services.clone();
    let restore_service = Arc::new(
        move |namespace, name, restored: backup::restore::DesiredService, initiator| {
            creator.create(namespace, name, restored.spec, restored.scaled, initiator)
        },
    );
    let orchestrator = backup::Orchestrator {
        start_backup: Box::new(move |namespace, name| starter.start_backup(namespace, name)),
        start_drill: Box::new(move |namespace, name| driller.start_drill(namespace, name)),
        start_restore: Box::new(move |backup, to_wall_ms| restorer.start_restore(backup, to_wall_ms)),
        services: Box::new(services.clone()),
        groups: Box::new(services.clone()),
        operations: Box::new(services.clone()),
    };
    let (snapshotter, backups) = backup::register(
        registry,
        &config.snapshots,
        auth,
        repository,
        restore_service,
        orchestrator,
    );
    services.use_backups(Arc::new(Catalog {
        backups: Arc::downgrade(&backups),
        has_repository: snapshotter.is_some(),
        backs_up_by_default,
    }));
    snapshotter
}

struct Catalog {
    /// A strong reference would form a cycle, and keep a stopped controller's storage open.
    backups: Weak<Backups>,
    has_repository: bool,
    backs_up_by_default: bool,
}

impl Catalog {
    fn backups(&self) -> Result<Arc<Backups>, &'static str> {
        self.backups.upgrade().ok_or("the controller is shutting down")
    }
}

fn text(status: tonic::Status) -> String {
    status.message().to_owned()
}

#[tonic::async_trait]
impl BackupCatalog for Catalog {
    fn has_repository(&self) -> bool {
        self.has_repository
    }

    fn backs_up_by_default(&self) -> bool {
        self.backs_up_by_default
    }

    async fn finish(&self, done: FinishedBackup) -> Result<(), String> {
        let finished = backup::Finished {
            name: format!("{}/{}/{}", done.namespace, done.name, done.id),
            spec: done.spec,
            parts: done.parts,
            started_wall_ms: done.started_wall_ms,
            generation: done.generation,
            is_scheduled: done.is_scheduled,
        };
        self.backups()?.finish(finished).await.map_err(text)
    }

    async fn closest(
        &self,
        namespace: &str,
        name: &str,
        wall_ms: u64,
    ) -> Result<Option<(v1::Backup, u64)>, String> {
        self.backups()?
            .closest(namespace.to_owned(), name.to_owned(), wall_ms)
            .await
            .map_err(text)
    }

    async fn get(&self, backup: &str) -> Result<v1::Backup, String> {
        self.backups()?.get(backup).await.map_err(text)
    }
}
