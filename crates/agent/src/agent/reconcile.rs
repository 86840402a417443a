//! The reconcile pass: decides the next step for each instance and starts it.
//!
//! Invariant: a service's assignments, ports, devices and drivers are persisted before any step, hook, setup
//! or erasure begins for it.

use tokio::time::Instant;

use super::admission::Denial;
use super::{Agent, Event, InstanceKey, RuntimeState};
use crate::service::{Instance, Service};
use crate::step::{ObservedState, Step, next};

impl Agent {
    /// Reconciles every dirty service.
    pub(super) async fn reconcile(&mut self) {
        for space in std::mem::take(&mut self.dirty) {
            let steps = self.prepare_steps(space).await;
            if self.services.get(&space) == Some(&Service::default()) {
                self.services.remove(&space);
                self.orphaned.remove(&space);
            }
            let has_changed = self.unsaved.contains(&space);
            if let Err(error) = self.persist(space).await {
                let launches = steps.into_iter().filter(|(_, step)| *step == Step::Launch);
                let waiting = self.awaiting_setup(space).into_iter().map(|(key, _)| key);
                for key in launches.map(|(id, _)| (space, id)).chain(waiting) {
                    self.deny(
                        key,
                        Denial::Refused(format!("the host failed to persist its state: {error}")),
                    );
                }
            } else {
                steps
                    .into_iter()
                    .for_each(|(id, step)| self.start_step((space, id), step));
                self.sync_secrets(space);
                self.sync_watchers(space, has_changed);
                self.sync_sandboxes(space);
                self.sync_setup(space);
                self.sync_volumes(space);
            }
            self.publish_status(space);
        }
    }

    /// Removes the instances that no driver has any longer, and returns the steps that can start now.
    async fn prepare_steps(&mut self, space: u32) -> Vec<(u64, Step)> {
        self.track_attempts(space);
        self.request_leases(space);
        let decided = self.decide(space);
        // What these instances release is then available to the launches below.
        for (id, step) in decided.iter().filter(|(_, step)| *step != Step::Launch) {
            if *step == Step::Remove {
                self.remove_instance((space, *id)).await;
            } else if let Some(live) = self.runtime.get_mut(&(space, *id)) {
                live.admitted.take_if(|_| !live.is_busy);
            }
        }
        let mut steps = Vec::new();
        for (id, step) in decided {
            let can_start = match step {
                Step::Wait | Step::Remove => false,
                Step::Launch => self.admit((space, id)).await,
                Step::Stop { .. } => true,
            };
            steps.extend(can_start.then_some((id, step)));
        }
        steps
    }

    fn decide(&self, space: u32) -> Vec<(u64, Step)> {
        let now = Instant::now();
        let Some(service) = self
            .services
            .get(&space)
            .filter(|_| !self.orphaned.contains(&space))
        else {
            return Vec::new();
        };
        let steps = service.instances.iter().map(|(id, instance)| {
            let live = self.runtime.get(&(space, *id));
            let is_deferred =
                live.is_some_and(|live| live.is_busy || live.retry_at.is_some_and(|until| until > now));
            let step = match next(instance, observed_state(instance, live)) {
                _ if is_deferred => Step::Wait,
                Step::Launch if !self.is_due((space, *id), instance) => Step::Wait,
                Step::Wait if self.stops_for_shutdown((space, *id), instance) => Step::Stop { forget: false },
                step => step,
            };
            (*id, step)
        });
        steps.collect()
    }

    /// Drops an instance's record. The same status report then lists its directory as retained.
    async fn remove_instance(&mut self, (space, id): InstanceKey) {
        self.removed_iteration = self.iteration;
        self.runtime.remove(&(space, id));
        self.leases.remove((space, id));
        self.unsaved.insert(space);
        self.erase_secrets((space, id)).await;
        let service = self.services.get_mut(&space);
        if let Some(instance) = service.and_then(|service| service.instances.remove(&id)) {
            self.release_directory(space, instance.directory(id)).await;
        }
    }

    async fn persist(&mut self, space: u32) -> Result<(), String> {
        if !self.unsaved.contains(&space) {
            return Ok(());
        }
        let saved = match self.services.get(&space) {
            Some(service) => self.store.save(space, service).await,
            None => self.store.remove(space).await,
        };
        if let Err(error) = saved {
            let error = holdfast_client::chain(&error);
            tracing::error!(error, "failed to persist service state; postponing all steps");
            return Err(error);
        }
        self.unsaved.remove(&space);
        Ok(())
    }

    fn start_step(&mut self, key: InstanceKey, step: Step) {
        let Some(instance) = self.instance(key) else {
            return;
        };
        let observed = observed_state(instance, self.runtime.get(&key)).clone();
        let job = match step {
            Step::Wait | Step::Remove => return,
            Step::Launch => self.launch(key, instance),
            Step::Stop { forget } => self.stop(key, instance, observed, forget),
        };
        let live = self.runtime.entry(key).or_default();
        live.is_busy = true;
        live.changed_iteration = self.iteration;
        self.spawn_job(async move {
            let outcome = job.await;
            Event::StepFinished { key, step, outcome }
        });
    }
}

/// Returns the observed state of an instance. One that was never handed to a driver is absent, except that
/// the reason it was not launched is kept while it remains assigned.
pub(super) fn observed_state<'a>(instance: &Instance, live: Option<&'a RuntimeState>) -> &'a ObservedState {
    match live.map_or(&ObservedState::Unknown, |live| &live.observed) {
        ObservedState::Unknown if instance.driver.is_empty() => &ObservedState::Absent,
        _ if instance.driver.is_empty() && instance.assignment.is_none() => &ObservedState::Absent,
        observed => observed,
    }
}
