//! Runs an instance's continuous archiving for as long as its assignment asks for it.

use proto::v1::{ArchiveFile, ArchiveStatus, GroupAssignment};
use tokio::sync::watch;

use super::hooks::HookRunner;
use crate::backup::archive::upload_spool;
use crate::task::ScopedTask;

/// The task that uploads the spool, if there is one, and its status.
#[derive(Default)]
pub struct Archiver(Option<(watch::Receiver<ArchiveStatus>, ScopedTask)>);

impl Archiver {
    /// Starts or ends the task.
    pub fn assign(&mut self, runner: &HookRunner, assignment: &GroupAssignment) {
        if !assignment.archives {
            self.0 = None;
            return;
        }
        self.0.get_or_insert_with(|| {
            let group = ArchiveFile {
                component: assignment.component.clone(),
                shard: assignment.shard,
                generation: assignment.archive_generation,
                ..runner.service.clone()
            };
            let (sender, status) = watch::channel(ArchiveStatus::default());
            (
                status,
                ScopedTask::spawn(upload_spool(runner.spool(), group, sender)),
            )
        });
    }

    /// Returns the status, given the number of files that are still in the database.
    pub fn status(&self, unarchived: u32) -> Option<ArchiveStatus> {
        let mut status = self.0.as_ref()?.0.borrow().clone();
        status.pending = status.pending.saturating_add(unarchived);
        Some(status)
    }

    /// Waits for the next change of the status. Cancellation-safe.
    pub async fn changed(&mut self) {
        if let Some((status, _)) = &mut self.0
            && status.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}
