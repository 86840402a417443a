//! A service's work in other partitions. It runs in the background, because it must not hold up a failover, and each attempt starts
//! from the records.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use node::{Core, KeySpace, ServerError};
use service_machine::ServiceRecords;
use tokio::task::JoinHandle;

use super::{ReconcilerState, drill, lost_data, prerequisite, routes};

/// Minimum time between two attempts of one kind.
const PAUSE: Duration = Duration::from_secs(1);

/// The attempt of each kind that is in flight, or pauses before the next.
#[derive(Default)]
pub(super) struct Errands {
    drill: Errand,
    lost_data: Errand,
    prerequisite: Errand,
    routes: Errand,
}

#[derive(Default)]
struct Errand(Option<JoinHandle<()>>);

impl Errands {
    /// Starts what is due. Returns whether another pass has to follow soon.
    pub(super) fn advance(
        &mut self,
        core: &Arc<Core>,
        state: &Arc<ReconcilerState>,
        space: &KeySpace,
        records: &ServiceRecords,
    ) -> bool {
        let is_drilling = self.drill.advance(space, "advance a restore drill", || {
            drill::next_step(core, state, space, records)
        });
        let is_waiting = self
            .prerequisite
            .advance(space, "follow the task before an update", || {
                prerequisite::next_step(core, space, records)
            });
        let is_claiming = self.routes.advance(space, "claim host names and addresses", || {
            routes::next_step(core, space, records)
        });
        let is_restoring = self.lost_data.advance(space, "restore lost data", || {
            lost_data::next_step(core, state, space, records)
        });
        is_drilling || is_restoring || is_waiting || is_claiming
    }
}

impl Errand {
    fn advance(
        &mut self,
        space: &KeySpace,
        purpose: &'static str,
        next_step: impl FnOnce() -> Option<BoxFuture<'static, Result<(), ServerError>>>,
    ) -> bool {
        if self.0.as_ref().is_none_or(JoinHandle::is_finished) {
            self.0 = next_step().map(|step| {
                let space = space.clone();
                tokio::spawn(async move {
                    if let Err(error) = step.await {
                        tracing::warn!(service = %space.name, %error, "failed to {purpose}; retrying");
                    }
                    tokio::time::sleep(PAUSE).await;
                })
            });
        }
        self.0.is_some()
    }
}
