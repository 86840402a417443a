//! Restarts the instances that have ended, whether or not a controller is reachable. `attempts` has the policy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::{Election, Order};
use tokio::time::Instant;
use types::injected_bug::{self, InjectedBug};

use super::InstanceKey;
use super::assignments::Assignments;
use super::host::LocalHost;
use super::leases::Leases;
use super::secrets::Secrets;
use super::shutdown::Shutdown;
use super::state::{HostState, InstanceView};
use crate::attempts::End;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;

/// How long a new agent waits for assignments before it restarts anything. Its own may be outdated.
const ASSIGNMENTS_GRACE: Duration = Duration::from_secs(3);

/// The timers of the agent's own restarts. Their counts are part of each instance's record.
pub struct Restarts {
    host: Arc<LocalHost>,
    started_at: Instant,
    /// The end of the backoff before the agent's next attempt.
    restart_at: BTreeMap<InstanceKey, Instant>,
    ready_since: BTreeMap<InstanceKey, Instant>,
}

/// What has happened to an instance that its record does not say yet.
enum Progress<'a> {
    /// The driver has a later start. The record of the agent's own attempts was lost.
    Overtaken(StartId),
    Running,
    Ended {
        cause: &'a str,
        launch_failed: bool,
    },
}

impl Restarts {
    pub fn new(host: Arc<LocalHost>) -> Restarts {
        Restarts {
            host,
            started_at: Instant::now(),
            restart_at: BTreeMap::new(),
            ready_since: BTreeMap::new(),
        }
    }

    /// Records whether an instance is ready from now on. If it stays ready, its failures are forgotten.
    pub fn set_ready(&mut self, key: InstanceKey, is_ready: bool) {
        if is_ready {
            self.ready_since.insert(key, Instant::now());
        } else {
            self.ready_since.remove(&key);
        }
    }

    pub fn remove(&mut self, key: InstanceKey) {
        self.restart_at.remove(&key);
        self.ready_since.remove(&key);
    }

    /// Records which starts have run, and numbers the next attempt of each that has ended.
    pub fn track(
        &mut self,
        state: &mut HostState,
        space: u32,
        leases: &mut Leases,
        secrets: &Secrets,
        shutdown: &Shutdown,
    ) {
        let keys: Vec<InstanceKey> = state.instances(space).map(|instance| instance.key).collect();
        for key in keys {
            if let Some(Progress::Overtaken(later)) = state.instance(key).and_then(progress) {
                let record = edit(state, key);
                record.start = later.0;
                record.attempts.is_local = true;
            }
            let instance = state.instance(key).expect("the instance exists");
            match progress(instance) {
                None | Some(Progress::Overtaken(_)) => {}
                Some(Progress::Running) => self.record_run(key, edit(state, key)),
                Some(Progress::Ended { cause, launch_failed }) => {
                    let attempts = &instance.record.attempts;
                    let has_rebooted = attempts.has_run && attempts.boot_id != self.host.boot_id;
                    let end = End {
                        cause: secrets.exit_text(instance, cause),
                        launch_failed,
                        is_failure: !shutdown.is_host_stopping()
                            && !has_rebooted
                            && !leases.has_expired(instance),
                        ready_for: self
                            .ready_since
                            .get(&key)
                            .map_or(Duration::ZERO, Instant::elapsed),
                        wall_ms: self.host.env.clock.wall_ms(),
                    };
                    leases.forget_lapse(key);
                    self.record_end(key, edit(state, key), end);
                }
            }
        }
    }

    /// Returns whether nothing but a lease or resources keeps the assigned start from being launched now.
    pub fn is_due(&self, instance: InstanceView<'_>, assignments: &Assignments, shutdown: &Shutdown) -> bool {
        let attempts = &instance.record.attempts;
        if injected_bug::is_enabled(InjectedBug::RestartNeedsController)
            && self.host.monitor.controllers_attached.get() == 0
        {
            return false;
        }
        let is_confirmed = assignments.is_confirmed(instance.key.0);
        let restart_at = self.restart_at.get(&instance.key);
        // After a reboot it may have no data, and could still be elected, or claim its former role.
        let may_be_empty = attempts.boot_id != self.host.boot_id
            && instance.record.assignment.as_ref().is_some_and(elects_itself);
        let is_waiting = shutdown.is_host_stopping()
            || restart_at.is_some_and(|at| *at > Instant::now())
            || (!is_confirmed && (may_be_empty || self.started_at.elapsed() < ASSIGNMENTS_GRACE));
        let may_launch = !attempts.is_local || !is_waiting;
        may_launch && !attempts.is_final
    }

    fn record_run(&mut self, key: InstanceKey, record: &mut Instance) {
        // With a probe, its verdict says when the instance is ready.
        self.set_ready(key, record.launch().is_some_and(|launch| launch.probe.is_none()));
        record.attempts.has_run = true;
        record.attempts.boot_id = self.host.boot_id.clone();
    }

    fn record_end(&mut self, key: InstanceKey, record: &mut Instance, end: End) {
        let is_failure = end.is_failure;
        let policy = record.assignment.as_ref().and_then(|order| order.restarts);
        let random = self.host.env.rng.next_u64();
        self.remove(key);
        let Some(backoff) = record.attempts.end(end, policy.as_ref(), random) else {
            return;
        };
        record.start += 1;
        let cause = &record.attempts.cause;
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
        self.host.monitor.restarts.inc();
        if let Some(at) = Instant::now().checked_add(backoff) {
            self.restart_at.insert(key, at);
        }
    }
}

/// Returns `None` if the instance's record stays as it is.
fn progress(instance: InstanceView<'_>) -> Option<Progress<'_>> {
    let attempts = &instance.record.attempts;
    if instance.observation.is_busy || attempts.is_final {
        return None;
    }
    let order = instance.record.assignment.as_ref().filter(|order| order.runs)?;
    let current = instance.start();
    let observed = instance.observed();
    let later = observed.start().filter(|start| {
        *start > current && start.restore_epoch() == current.restore_epoch() && order.restarts.is_some()
    });
    if let Some(later) = later {
        return Some(Progress::Overtaken(later));
    }
    match observed {
        ObservedState::Running(start) if *start == current && !attempts.has_run => Some(Progress::Running),
        ObservedState::Finished { start, has_run, text } if *start == current => Some(Progress::Ended {
            cause: text,
            launch_failed: !has_run,
        }),
        ObservedState::Rejected { start, text } if *start == current => Some(Progress::Ended {
            cause: text,
            launch_failed: true,
        }),
        ObservedState::Absent if attempts.has_run => Some(Progress::Ended {
            cause: "its driver has no record of it",
            launch_failed: false,
        }),
        _ => None,
    }
}

fn edit(state: &mut HostState, key: InstanceKey) -> &mut Instance {
    state.services.edit_instance(key).expect("the instance exists")
}

pub fn elects_itself(order: &Order) -> bool {
    let roles = order.group.as_ref().and_then(|group| group.roles.as_ref());
    roles.is_some_and(|roles| roles.election() == Election::Self_)
}
