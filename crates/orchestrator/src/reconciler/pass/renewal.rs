//! The versions that a pass applies by itself: for a secret that has changed, and for a recipe that has a fix.

use std::time::Duration;

use service_machine::ServiceCommand;
use service_machine::command::{Apply, Change};
use service_machine::guard::{Gate, Initiator, action, class};
use tokio::task::JoinHandle;
use types::epoch::CLUSTER_VERSION;

use super::ReconcilePass;
use crate::reconciler::cache::ServiceCache;
use crate::reconciler::recipe_update;
use crate::reconciler::rotation::{self, Accepted};
use crate::service_name;

/// Interval at which a service checks whether its database has a rotated secret.
pub(super) const ROTATION_INTERVAL: Duration = Duration::from_millis(500);

/// What a pass has done about such a version.
pub(super) enum Renewal {
    None,
    Waiting,
    Committed,
}

fn infrastructure(subject: &str) -> Initiator {
    Initiator {
        subject: subject.to_owned(),
        groups: Vec::new(),
        class: class::INFRASTRUCTURE.to_owned(),
    }
}

impl ReconcilePass<'_> {
    pub(super) async fn renew(&self, cache: &mut ServiceCache) -> Renewal {
        match self.rotate_secrets(cache).await {
            Renewal::None => self.update_recipe(cache).await,
            renewal => renewal,
        }
    }

    async fn rotate_secrets(&self, cache: &mut ServiceCache) -> Renewal {
        let namespace = self.core.key_space(service_name(self.space).0).ok();
        let known = self
            .state
            .store
            .get()
            .and_then(std::sync::Weak::upgrade)
            .zip(namespace);
        let records = &cache.records;
        let plan = |accepted: &Accepted| {
            let (store, namespace) = known.as_ref()?;
            rotation::plan(records, &store.policy(), namespace.id.0, accepted)
        };
        let Some(mut apply) = plan(&Accepted::default()) else {
            cache.accepted = None;
            return Renewal::None;
        };
        if rotation::waits_for_databases(&apply.spec) {
            let accepted = self.poll_accepted(&mut cache.accepted).await;
            let Some(allowed) = accepted.and_then(|accepted| plan(&accepted)) else {
                return Renewal::Waiting;
            };
            apply = allowed;
        }
        let initiator = match apply.principal.as_str() {
            "" => Initiator::anonymous(),
            subject => infrastructure(subject),
        };
        self.commit(apply, initiator).await
    }

    async fn update_recipe(&self, cache: &mut ServiceCache) -> Renewal {
        let records = &cache.records;
        let version = records.service.version;
        if cache.keeps_recipe == Some(version)
            || records.spec().and_then(spec::recipe::unsafe_origin).is_none()
            || self.core.map().version() < CLUSTER_VERSION
        {
            return Renewal::None;
        }
        let reports = self.state.hosts.instances(self.space.id.0, &records.instances);
        let now_ms = self.clock_ms();
        let gate = Gate::of(records, now_ms, self.core.env().clock.wall_ms());
        let initiator = infrastructure(recipe_update::PRINCIPAL);
        if !recipe_update::is_at_rest(records, &reports, now_ms)
            || gate.request(action::UPDATE, &initiator).denial.is_some()
        {
            return Renewal::None;
        }
        match recipe_update::plan(records) {
            Some(apply) => self.commit(apply, initiator).await,
            None => {
                cache.keeps_recipe = Some(version);
                Renewal::None
            }
        }
    }

    /// With an initiator, the rollout is a change plan and follows its waves. A failure is left to the next pass, so that it
    /// cannot hold up a failover.
    async fn commit(&self, apply: Apply, initiator: Initiator) -> Renewal {
        let change = apply.rotation.clone();
        let command = ServiceCommand {
            initiator: Some(initiator),
            ..Change::Apply(Box::new(apply)).into()
        };
        match self.write(command).await {
            Ok(()) => Renewal::Committed,
            Err(error) => {
                tracing::warn!(service = %self.space.name, change, %error, "failed to apply a version; retrying");
                Renewal::None
            }
        }
    }

    /// Takes the result of `task` if it has finished, or starts it. It reads other partitions, which must not delay a pass.
    async fn poll_accepted(&self, task: &mut Option<JoinHandle<Option<Accepted>>>) -> Option<Accepted> {
        if let Some(finished) = task.take_if(|task| task.is_finished()) {
            return finished.await.ok()?;
        }
        task.get_or_insert_with(|| {
            let core = self.core.clone();
            let namespace = service_name(self.space).0.to_owned();
            tokio::spawn(async move { Accepted::read(&core, &namespace).await })
        });
        None
    }
}
