//! Restarts the instances that have ended, whether or not a controller is reachable. `attempts` has the policy.

use std::time::Duration;

use proto::v1::{Election, Order};
use tokio::time::Instant;
use types::injected_bug::{self, InjectedBug};

use super::reconcile::observed_state;
use super::{Agent, InstanceKey};
use crate::attempts::End;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;

/// How long a new agent waits for assignments before it restarts anything. Its own may be outdated.
const ASSIGNMENTS_GRACE: Duration = Duration::from_secs(3);

impl Agent {
    /// Records which starts have run, and numbers the next attempt of each that has ended.
    pub(super) fn track_attempts(&mut self, space: u32) {
        let instances = self
            .services
            .get(&space)
            .into_iter()
            .flat_map(|service| service.instances.keys());
        for id in instances.copied().collect::<Vec<u64>>() {
            if self.track_attempt((space, id)).is_some() {
                self.unsaved.insert(space);
            }
        }
    }

    /// Returns `None` if the instance's record stays as it is.
    fn track_attempt(&mut self, key: InstanceKey) -> Option<()> {
        let live = self.runtime.get(&key).filter(|live| !live.is_busy)?;
        let instance = self
            .instance(key)
            .filter(|instance| !instance.attempts.is_final)?;
        let policy = instance.assignment.as_ref().filter(|order| order.runs)?.restarts;
        let current = StartId(instance.start);
        let observed = observed_state(instance, Some(live));
        // The record of the agent's own attempts was lost.
        let later = observed.start().filter(|start| {
            *start > current && start.restore_epoch() == current.restore_epoch() && policy.is_some()
        });
        if let Some(later) = later {
            let instance = self.instance_mut(key)?;
            instance.start = later.0;
            instance.attempts.is_local = true;
            return self.track_attempt(key).or(Some(()));
        }
        let (cause, launch_failed) = match observed {
            ObservedState::Running(start) if *start == current && !instance.attempts.has_run => {
                // With a probe, its verdict says when the instance is ready.
                let is_ready = instance.launch().is_some_and(|launch| launch.probe.is_none());
                self.runtime.get_mut(&key)?.ready_since = is_ready.then(Instant::now);
                let boot_id = self.boot_id.clone();
                let attempts = &mut self.instance_mut(key)?.attempts;
                attempts.has_run = true;
                attempts.boot_id = boot_id;
                return Some(());
            }
            ObservedState::Finished { start, has_run, text } if *start == current => {
                (text.as_str(), !has_run)
            }
            ObservedState::Rejected { start, text } if *start == current => (text.as_str(), true),
            ObservedState::Absent if instance.attempts.has_run => ("its driver has no record of it", false),
            _ => return None,
        };
        let has_rebooted = instance.attempts.has_run && instance.attempts.boot_id != self.boot_id;
        let is_failure = self.shutdown.is_none() && !has_rebooted && !self.has_outlived_lease(key, instance);
        let end = End {
            cause: self.exit_text(key, instance, cause),
            launch_failed,
            is_failure,
            ready_for: live.ready_since.map_or(Duration::ZERO, |since| since.elapsed()),
            wall_ms: self.env.clock.wall_ms(),
        };
        self.leases.lapsed.remove(&key);
        let random = self.env.rng.next_u64();
        let instance = self.instance_mut(key)?;
        let backoff = instance.attempts.end(end, policy.as_ref(), random);
        if let Some(backoff) = backoff {
            instance.start += 1;
            let cause = &instance.attempts.cause;
            let (space, id) = key;
            if is_failure {
                tracing::warn!(
                    space,
                    instance = id,
                    cause,
                    ?backoff,
                    "instance has failed; restarting"
                );
            } else {
                tracing::info!(
                    space,
                    instance = id,
                    cause,
                    "instance was stopped, and will start again"
                );
            }
            self.monitor.restarts.inc();
        }
        let live = self.runtime.get_mut(&key)?;
        live.ready_since = None;
        live.restart_at = backoff.and_then(|backoff| Instant::now().checked_add(backoff));
        Some(())
    }

    /// Returns whether nothing but resources keeps the assigned start from being launched now.
    pub(super) fn is_due(&self, key: InstanceKey, instance: &Instance) -> bool {
        let attempts = &instance.attempts;
        if injected_bug::is_enabled(InjectedBug::RestartNeedsController)
            && self.monitor.controllers_attached.get() == 0
        {
            return false;
        }
        let is_confirmed = self.confirmed.contains(&key.0);
        let restart_at = self.runtime.get(&key).and_then(|live| live.restart_at);
        // After a reboot it may have no data, and could still be elected, or claim its former role.
        let may_be_empty =
            attempts.boot_id != self.boot_id && instance.assignment.as_ref().is_some_and(elects_itself);
        let is_waiting = self.shutdown.is_some()
            || restart_at.is_some_and(|at| at > Instant::now())
            || (!is_confirmed && (may_be_empty || self.started_at.elapsed() < ASSIGNMENTS_GRACE));
        let may_launch = !attempts.is_local || !is_waiting;
        may_launch && !attempts.is_final && self.has_lease(key, instance)
    }

    /// Masks the secrets in the description of an exit, which can quote the log.
    pub(super) fn exit_text(&self, key: InstanceKey, instance: &Instance, text: &str) -> String {
        let end = text.find(';').filter(|_| !self.has_secrets(key, instance));
        self.secrets
            .get(key)
            .redactor
            .text(&text[..end.unwrap_or(text.len())])
    }
}

pub(super) fn elects_itself(order: &Order) -> bool {
    let roles = order.group.as_ref().and_then(|group| group.roles.as_ref());
    roles.is_some_and(|roles| roles.election() == Election::Self_)
}
