//! Decides when an instance's role is probed and when its role hook runs. This module is pure.
//!
//! An action is desired state. Its hook runs at least once, and again whenever a later probe disagrees:
//!
//! ```text
//! new goal -> due -> running -> succeeded -> (a probe that starts now agrees) -> confirmed
//!              ^        |           |                                                |
//!              +- failed+           +- the probe fails or disagrees    it disagrees -+
//! ```
//!
//! Probes overlap with hooks and with new assignments. Each therefore carries a [`ProbeTicket`] that records
//! what was true when it started, and its result is evidence only about that.

use std::time::Duration;

use proto::v1::{RoleAction, RoleStatus, Roles};
use tokio::time::Instant;

use super::lag::{DEFAULT_MAX_LAG, LagTracker};
use super::probe_output::{NONE, PRIMARY, ProbeOutput, REPLICA};
use super::topology::Peer;
use super::{GroupInput, backoff};
use crate::command_runner::duration_or;

const DEFAULT_PERIOD: Duration = Duration::from_secs(1);
const DEFAULT_FAILOVER_AFTER: Duration = Duration::from_secs(3);
/// Pause between probes while a controller may be waiting for one, and how long it stays this short.
const FAST_INTERVAL: Duration = Duration::from_millis(25);
const FAST_DURATION: Duration = Duration::from_secs(2);
/// How long a probe waits for a role hook that has just started. The probe that counts starts after the hook,
/// and would have to wait for this one, which also competes with the hook for the CPU.
const HOOK_HEAD_START: Duration = Duration::from_millis(500);
/// Bounds of the backoff between two runs of a role hook.
const HOOK_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Bounds of the backoff before `follow` runs again for a follower that stays unlinked. It may be copying
/// data.
const RELINK_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(120));
/// Number of runs after which a probe that still disagrees is reported as an error.
const QUIET_ATTEMPTS: u32 = 3;
/// How long probes may fail without being reported as an error, until the member has first been a primary or a
/// replica. Before that it copies its data and starts its server, and probes are expected to fail.
const STARTUP_GRACE: Duration = Duration::from_secs(15);

/// The role to establish.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Goal {
    pub term: u64,
    pub action: RoleAction,
    /// The instance to follow. `None` for other actions.
    pub upstream: Option<Peer>,
}

impl Goal {
    /// Returns the goal of an assignment.
    pub fn new(input: &GroupInput) -> Goal {
        let action = input.assignment.action();
        Goal {
            term: input.assignment.term,
            action,
            upstream: input
                .topology
                .primary
                .clone()
                .filter(|_| action == RoleAction::RoleFollow),
        }
    }

    /// Returns the name of the hook that establishes the role.
    pub fn hook(&self) -> Option<&'static str> {
        match self.action {
            RoleAction::RoleObserve | RoleAction::RoleWatch => None,
            RoleAction::RoleFence | RoleAction::RoleDemote => Some("fence"),
            RoleAction::RolePromote => Some("promote"),
            RoleAction::RoleFollow => self.upstream.as_ref().map(|_| "follow"),
        }
    }

    fn is_met_by(&self, output: &ProbeOutput) -> bool {
        match self.action {
            RoleAction::RoleObserve | RoleAction::RoleWatch => true,
            RoleAction::RoleFence | RoleAction::RoleDemote => output.role == NONE,
            RoleAction::RolePromote => output.role == PRIMARY,
            RoleAction::RoleFollow => {
                let pair = self.upstream.as_ref().zip(output.upstream.as_ref());
                output.role == REPLICA
                    && pair.is_some_and(|(primary, upstream)| primary.has_address(upstream))
            }
        }
    }
}

/// What was true when a probe started.
pub struct ProbeTicket {
    goal: Goal,
    round: u64,
    epoch: u64,
    started: Instant,
}

/// Progress towards the current goal.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The hook has to run.
    Due,
    Running,
    /// The hook has succeeded, and no probe has checked the result.
    Unverified,
    /// The hook has succeeded without effect so far. It runs again unless a probe agrees first.
    Unmet,
    Confirmed,
}

/// The role of one start.
pub struct RoleTracker {
    period: Duration,
    failover_after: Duration,
    goal: Goal,
    round: u64,
    phase: Phase,
    /// Increases with each new goal and each success of the hook. Only a probe of this epoch can confirm.
    epoch: u64,
    attempts: u32,
    retry_at: Instant,
    /// When the next probe starts. While one runs, set only if another has been requested.
    probe_at: Option<Instant>,
    fast_since: Option<Instant>,
    failing_since: Option<Instant>,
    /// When the running probe is overdue. It outlasts its time limit only while a sandbox is out of reach.
    stale_at: Option<Instant>,
    probe_timeout: Duration,
    unlinked_since: Option<Instant>,
    /// Number of times that `follow` was repeated since the follower was last linked.
    relinks: u32,
    max_lag: Duration,
    lag: LagTracker,
    /// The last output with a role.
    output: ProbeOutput,
    /// Whether no probe has found a primary or a replica yet.
    is_starting: bool,
    status: Option<RoleStatus>,
    /// The goal under which `status` was probed.
    status_goal: Goal,
    hook_error: Option<String>,
    probe_error: Option<String>,
}

impl RoleTracker {
    /// Creates a tracker that observes, and probes immediately.
    pub fn new(now: Instant) -> RoleTracker {
        RoleTracker {
            period: DEFAULT_PERIOD,
            failover_after: DEFAULT_FAILOVER_AFTER,
            goal: Goal::default(),
            round: 0,
            phase: Phase::Confirmed,
            epoch: 0,
            attempts: 0,
            retry_at: now,
            probe_at: Some(now),
            fast_since: None,
            failing_since: None,
            stale_at: None,
            probe_timeout: Duration::ZERO,
            unlinked_since: None,
            relinks: 0,
            max_lag: DEFAULT_MAX_LAG,
            lag: LagTracker::default(),
            output: ProbeOutput::default(),
            is_starting: true,
            status: None,
            status_goal: Goal::default(),
            hook_error: None,
            probe_error: None,
        }
    }

    /// Returns the current goal.
    pub fn goal(&self) -> &Goal {
        &self.goal
    }

    /// Applies an assignment.
    pub fn assign(&mut self, roles: &Roles, goal: Goal, round: u64, now: Instant) {
        self.period = duration_or(roles.period_ms, DEFAULT_PERIOD);
        self.probe_timeout = Duration::from_millis(roles.timeout_ms);
        self.failover_after = duration_or(roles.failover_after_ms, DEFAULT_FAILOVER_AFTER);
        self.max_lag = duration_or(roles.max_lag_ms, DEFAULT_MAX_LAG);
        if (&goal, round) != (&self.goal, self.round) {
            self.round = round;
            self.fast_since = None;
            self.request_probe(now);
        }
        if goal != self.goal {
            self.phase = match goal.action {
                RoleAction::RoleObserve | RoleAction::RoleWatch => Phase::Confirmed,
                _ => Phase::Due,
            };
            self.goal = goal;
            self.epoch += 1;
            self.attempts = 0;
            self.relinks = 0;
            self.retry_at = now;
            self.hook_error = None;
            self.unlinked_since = None;
        }
    }

    /// Returns the role hook if it should start now.
    pub fn due_hook(&self, now: Instant) -> Option<&'static str> {
        let is_due = matches!(self.phase, Phase::Due | Phase::Unmet) && self.retry_at <= now;
        self.goal.hook().filter(|_| is_due)
    }

    /// Returns whether the action has taken effect.
    pub fn is_confirmed(&self) -> bool {
        self.phase == Phase::Confirmed
    }

    /// Returns whether a hook's result is about to be checked.
    pub fn is_verifying(&self) -> bool {
        self.phase == Phase::Unverified
    }

    /// Records that the role hook has started.
    pub fn begin_hook(&mut self, now: Instant) {
        self.phase = Phase::Running;
        self.unlinked_since = None;
        self.attempts = self.attempts.saturating_add(1);
        self.probe_at = Some(now + HOOK_HEAD_START);
    }

    /// Records the role hook's result.
    pub fn finish_hook(&mut self, result: Result<(), String>, now: Instant) {
        self.phase = if result.is_ok() {
            Phase::Unverified
        } else {
            Phase::Due
        };
        self.epoch += 1;
        self.hook_error = result.err();
        self.retry_at = now + backoff(HOOK_BACKOFF, self.attempts);
        self.request_probe(now);
    }

    /// Makes the next probe start as soon as possible.
    pub fn request_probe(&mut self, now: Instant) {
        self.probe_at = Some(now);
    }

    /// Starts a probe if one is due. Must not be called while one runs.
    pub fn begin_probe(&mut self, now: Instant) -> Option<ProbeTicket> {
        self.probe_at.take_if(|at| *at <= now)?;
        self.stale_at = Some(now + self.probe_timeout + self.failover_after);
        Some(ProbeTicket {
            goal: self.goal.clone(),
            round: self.round,
            epoch: self.epoch,
            started: now,
        })
    }

    /// Records a probe's result. `is_idle` says that no other hook is running, which `follow` would cancel.
    pub fn finish_probe(
        &mut self,
        ticket: ProbeTicket,
        result: Result<ProbeOutput, String>,
        is_idle: bool,
        now: Instant,
    ) {
        self.stale_at = None;
        let can_confirm = ticket.epoch == self.epoch && !matches!(self.phase, Phase::Due | Phase::Running);
        match result {
            // The server is alive, so this is no failure. Its role and position are the last known ones.
            Ok(output) if output.role.is_empty() => {
                self.failing_since = None;
                self.probe_error = None;
                if can_confirm && self.is_verifying() {
                    self.phase = Phase::Unmet;
                }
                let known = self.status.clone().filter(|_| self.status_goal == ticket.goal);
                let status = known.unwrap_or_else(|| self.unknown_status(ticket.goal.term, ticket.round));
                self.status = Some(RoleStatus {
                    refusing: true,
                    ..status
                });
                self.status_goal = ticket.goal;
            }
            Ok(output) => {
                // The hook may have failed only because the server was not listening yet.
                if self.failing_since.take().is_some() {
                    self.retry_at = self.retry_at.min(now + HOOK_BACKOFF.0);
                }
                self.probe_error = None;
                if can_confirm {
                    self.verify(&output, is_idle, now);
                }
                if ticket.goal == self.goal {
                    self.record(&ticket, &output, can_confirm && self.is_confirmed());
                }
                self.is_starting &= output.role == NONE;
                self.output = output;
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert(ticket.started);
                if !self.is_starting || now >= since + STARTUP_GRACE {
                    self.probe_error = Some(format!("role probe failed: {error}"));
                }
                if can_confirm && self.is_verifying() {
                    self.phase = Phase::Unmet;
                }
                if self.status.is_none() || self.status_goal != ticket.goal || self.is_unresponsive(now) {
                    self.status = Some(self.unknown_status(ticket.goal.term, ticket.round));
                    self.status_goal = ticket.goal;
                }
            }
        }
        let next = self.next_probe(ticket.started, now);
        self.probe_at.get_or_insert(next);
    }

    /// Returns the status to report, once a probe has finished.
    pub fn status(&self, now: Instant) -> Option<RoleStatus> {
        let stale = self.stale_at.is_some_and(|at| at <= now);
        // An agent that has just taken over may never get a first result.
        let unknown = || stale.then(|| self.unknown_status(self.goal.term, self.round));
        let status = self.status.clone().or_else(unknown)?;
        Some(if self.is_unresponsive(now) {
            RoleStatus {
                unresponsive: true,
                ..self.unknown_status(status.term, status.round)
            }
        } else {
            RoleStatus { stale, ..status }
        })
    }

    /// Returns the last output that had a role.
    pub fn output(&self) -> &ProbeOutput {
        &self.output
    }

    /// Returns why the role hook and the probe are failing.
    pub fn errors(&self) -> impl Iterator<Item = &String> {
        self.hook_error.iter().chain(&self.probe_error)
    }

    /// Returns the times at which a decision can change without an event.
    pub fn deadlines(&self) -> [Option<Instant>; 4] {
        let unresponsive_at = self.failing_since.map(|since| since + self.failover_after);
        [self.probe_at, Some(self.retry_at), unresponsive_at, self.stale_at]
    }

    fn verify(&mut self, output: &ProbeOutput, is_idle: bool, now: Instant) {
        if !self.goal.is_met_by(output) {
            self.phase = Phase::Unmet;
            self.unlinked_since = None;
            if self.attempts >= QUIET_ATTEMPTS {
                self.hook_error = Some(format!(
                    "hook {} succeeded, but the role probe reports role={} upstream={}",
                    self.goal.hook().unwrap_or_default(),
                    output.role,
                    output.upstream.as_deref().unwrap_or_default()
                ));
            }
            return;
        }
        self.phase = Phase::Confirmed;
        self.attempts = 0;
        self.hook_error = None;
        if self.goal.action != RoleAction::RoleFollow || output.linked {
            self.unlinked_since = None;
            self.relinks = 0;
            return;
        }
        let relink_at = *self.unlinked_since.get_or_insert(now) + backoff(RELINK_BACKOFF, self.relinks + 1);
        if now >= relink_at && is_idle {
            self.phase = Phase::Due;
            self.relinks += 1;
        }
    }

    fn record(&mut self, ticket: &ProbeTicket, output: &ProbeOutput, is_confirmed: bool) {
        let action = if is_confirmed {
            ticket.goal.action
        } else {
            RoleAction::RoleObserve
        };
        self.status_goal = ticket.goal.clone();
        self.status = Some(RoleStatus {
            role: output.role.to_owned(),
            action: action.into(),
            term: ticket.goal.term,
            round: ticket.round,
            position: output.position,
            linked: output.linked,
            empty: output.empty,
            epoch: output.epoch,
            applied: output.applied,
            stalled: self.lag.record(output, self.max_lag, ticket.started),
            refusing: output.refusing,
            broken: output.broken,
            data_version: output.data_version,
            ..RoleStatus::default()
        });
    }

    /// Returns a status without a role. It keeps the last known position, from which the lag is computed.
    fn unknown_status(&self, term: u64, round: u64) -> RoleStatus {
        RoleStatus {
            term,
            round,
            position: self.status.as_ref().map_or(0, |status| status.position),
            ..RoleStatus::default()
        }
    }

    fn is_unresponsive(&self, now: Instant) -> bool {
        self.failing_since
            .is_some_and(|since| now >= since + self.failover_after)
    }

    fn next_probe(&mut self, started: Instant, now: Instant) -> Instant {
        let regular = (started + self.period).max(now + FAST_INTERVAL);
        let is_awaited = self.goal.action == RoleAction::RoleWatch
            || !self.is_confirmed()
            || self.unlinked_since.is_some()
            || self.failing_since.is_some();
        // A probe that overlaps with the hook confirms nothing.
        if !is_awaited || self.phase == Phase::Running {
            self.fast_since = None;
            return regular;
        }
        let overdue = (now - *self.fast_since.get_or_insert(now)).saturating_sub(FAST_DURATION);
        regular.min(now + FAST_INTERVAL + overdue / 4)
    }
}

#[cfg(test)]
mod tests;
