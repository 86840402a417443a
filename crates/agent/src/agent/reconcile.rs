//! The reconcile pass: decides the next step for each instance and starts it.
//!
//! Invariant: a service's assignments, ports, devices and drivers are persisted before any step, hook, setup
//! or erasure begins for it. Those begin only in [`Agent::act`].

use proto::v1::Launch;
use tokio::time::Instant;

use super::admission::{self, Denial};
use super::context::ContextBuilder;
use super::events::Event;
use super::report::ReportBuilder;
use super::state::InstanceView;
use super::{Agent, InstanceKey};
use crate::step::{ObservedState, Step};

impl Agent {
    /// Reconciles every dirty service.
    pub(super) async fn reconcile(&mut self) {
        for space in std::mem::take(&mut self.dirty) {
            let steps = self.prepare_steps(space).await;
            self.assignments.discard_if_empty(&mut self.state.services, space);
            let has_changed = self.state.services.is_unsaved(space);
            match self.state.services.save(space, &self.host.store).await {
                Ok(()) => self.act(space, steps, has_changed),
                Err(error) => {
                    let error = holdfast_client::chain(&error);
                    tracing::error!(error, "failed to persist service state; postponing all steps");
                    self.refuse_launches(space, steps, &error);
                }
            }
            self.publish_status(space);
        }
    }

    /// Removes the instances that no driver has any longer, and returns the steps that can start now.
    async fn prepare_steps(&mut self, space: u32) -> Vec<(InstanceKey, Step)> {
        self.restarts.track(
            &mut self.state,
            space,
            &mut self.leases,
            &self.secrets,
            &self.shutdown,
        );
        self.leases.request(&self.state, space);
        if self.assignments.is_orphaned(space) {
            return Vec::new();
        }
        let now = Instant::now();
        let decided: Vec<(InstanceKey, Step)> = self
            .state
            .instances(space)
            .map(|instance| (instance.key, self.decide(instance, now)))
            .collect();
        // What these instances release is then available to the launches below.
        for (key, step) in &decided {
            match step {
                Step::Launch => {}
                Step::Remove => self.remove_instance(*key).await,
                Step::Wait | Step::Stop { .. } => self.state.observations.withdraw_admission(*key),
            }
        }
        let mut steps = Vec::new();
        for (key, step) in decided {
            let can_start = match step {
                Step::Wait | Step::Remove => false,
                Step::Launch => self.admit(key).await,
                Step::Stop { .. } => true,
            };
            steps.extend(can_start.then_some((key, step)));
        }
        steps
    }

    fn decide(&self, instance: InstanceView<'_>, now: Instant) -> Step {
        let observation = instance.observation;
        if observation.is_busy || observation.retry_at.is_some_and(|until| until > now) {
            return Step::Wait;
        }
        match instance.next_step() {
            Step::Launch if !self.restarts.is_due(instance, &self.assignments, &self.shutdown) => Step::Wait,
            Step::Launch if !self.leases.may_launch(instance) => Step::Wait,
            Step::Wait if self.shutdown.must_stop(&self.state, instance) => Step::Stop { forget: false },
            Step::Wait
                if matches!(observation.state, ObservedState::Running(_))
                    && self.volumes.objection(instance).is_some() =>
            {
                Step::Stop { forget: false }
            }
            step => step,
        }
    }

    /// Drops an instance's record. The same status report then lists its directory as retained.
    async fn remove_instance(&mut self, key: InstanceKey) {
        let (space, id) = key;
        self.state.observations.remove(key);
        self.watchers.remove(key);
        self.sandboxes.remove(key);
        self.restarts.remove(key);
        self.leases.remove(key);
        self.secrets.erase(key).await;
        let services = &mut self.state.services;
        if let Some(instance) = services
            .edit(space)
            .and_then(|service| service.instances.remove(&id))
        {
            self.volumes
                .release(services, space, instance.directory(id))
                .await;
        }
    }

    /// Returns whether the assigned start can be launched now. If it never can, records the reason as the
    /// outcome of the start.
    async fn admit(&mut self, key: InstanceKey) -> bool {
        let Some(instance) = self.state.instance(key) else {
            return false;
        };
        let Some(launch) = instance.record.launch().cloned() else {
            return false;
        };
        if !instance.is_admitted() {
            if admission::must_wait(&self.state, instance, &launch)
                || self.volumes.is_erasing(instance)
                || !self.secrets.has_all(instance)
            {
                return false;
            }
            self.secrets.erase_if_unused(instance).await;
            // A prepared start already has its resources.
            let is_prepared = instance.observation.state == ObservedState::Prepared(instance.start());
            if !is_prepared && let Err(denial) = self.reserve(key, &launch).await {
                admission::deny(&mut self.state, key, denial);
                return false;
            }
        }
        !self.setups.is_needed(&self.state, key.0, &launch)
    }

    async fn reserve(&mut self, key: InstanceKey, launch: &Launch) -> Result<(), Denial> {
        if self.shutdown.is_host_stopping() {
            return Err(Denial::Refused("the host is shutting down".to_owned()));
        }
        if let Some(objection) = self
            .state
            .instance(key)
            .and_then(|instance| self.volumes.objection(instance))
        {
            return Err(Denial::Refused(objection));
        }
        if launch.on_disconnect.is_none() {
            self.leases.remove(key);
        }
        admission::reserve(&self.host, &mut self.state, key, launch).await
    }

    /// Starts everything that is due for a service. Its record must have been saved, and `has_changed` says
    /// whether that took a write.
    fn act(&mut self, space: u32, steps: Vec<(InstanceKey, Step)>, has_changed: bool) {
        for (key, step) in steps {
            self.start_step(key, step);
        }
        let state = &self.state;
        self.secrets.sync(state, space, &self.sandboxes, &mut self.jobs);
        let contexts = ContextBuilder::new(&self.host, &self.secrets, &self.sandboxes);
        for instance in state.instances(space) {
            let context = || contexts.build(instance, self.setups.directory(instance));
            self.watchers.sync(instance, &self.secrets, has_changed, context);
        }
        self.sandboxes.sync(state, space, &self.watchers);
        let contexts = ContextBuilder::new(&self.host, &self.secrets, &self.sandboxes);
        self.setups.sync(state, space, &contexts);
        self.volumes.sync(state, space, &mut self.setups, &mut self.jobs);
    }

    fn start_step(&mut self, key: InstanceKey, step: Step) {
        let Some(instance) = self.state.instance(key) else {
            return;
        };
        let job = match step {
            Step::Wait | Step::Remove => return,
            Step::Launch => {
                let contexts = ContextBuilder::new(&self.host, &self.secrets, &self.sandboxes);
                let context = contexts.build(instance, self.setups.directory(instance));
                self.steps.launch(&self.state.drivers, instance, context)
            }
            Step::Stop { forget } => {
                let sandbox = self.sandboxes.handle(instance);
                self.steps.stop(&self.state.drivers, instance, sandbox, forget)
            }
        };
        self.state.observations.begin_step(key);
        self.jobs.spawn(async move {
            let outcome = job.await;
            Event::StepFinished { key, step, outcome }
        });
    }

    /// Ends the admitted starts of a service whose record could not be saved.
    fn refuse_launches(&mut self, space: u32, steps: Vec<(InstanceKey, Step)>, error: &str) {
        let launches = steps.into_iter().filter(|(_, step)| *step == Step::Launch);
        let waiting = self.setups.waiting(&self.state, space).into_iter();
        for key in launches.map(|(key, _)| key).chain(waiting.map(|(key, _)| key)) {
            let denial = Denial::Refused(format!("the host failed to persist its state: {error}"));
            admission::deny(&mut self.state, key, denial);
        }
    }

    fn publish_status(&self, space: u32) {
        let builder = ReportBuilder {
            host: &self.host,
            state: &self.state,
            leases: &self.leases,
            sandboxes: &self.sandboxes,
            secrets: &self.secrets,
            setups: &self.setups,
            shutdown: &self.shutdown,
            volumes: &self.volumes,
            watchers: &self.watchers,
        };
        self.reporter.publish(space, &builder);
    }
}
