//! The defaults of a spec's fields.
//!
//! A default for a newer field is filled in only inside a message that the user has set. A spec that uses no
//! newer feature therefore keeps its encoding, and so still equals the one that an earlier release stored.

use types::limits;

use super::spec::{Launch, Port, Probe, ProbeAction, Scaling, Spec, Traffic};
use super::workload::{OnDisconnect, hook};

/// The default for the longest drain, which is enough for a streamed response.
pub const DRAIN_MS: u64 = 5 * 60 * 1000;
/// The default drain for instances that are never idle, or whose agent cannot tell.
pub const SHORT_DRAIN_MS: u64 = 10 * 1000;
/// The default of `restart.max`, which no count of failures reaches. Released programs expect a number there.
pub const UNLIMITED_RESTARTS: u32 = u32::MAX;
/// The default of `restart.max` in the specs that formats 8 and 13 stored.
pub const LEGACY_MAX_RESTARTS: u32 = 5;
/// How long an instance may take to become ready, and how long it may then stay unready.
pub const READY_DEADLINE_MS: u64 = 20 * 60 * 1000;
/// See [`READY_DEADLINE_MS`].
pub const UNREADY_TIMEOUT_MS: u64 = 3 * 60 * 1000;
/// The lease of a task's process.
const TASK_LEASE_MS: u64 = 5 * 60 * 1000;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The port on which an instance of an entity application serves calls.
const ENTITIES_PORT: &str = "entities";
/// Exceeds the default timeout of an entity's step, for which a stopping member waits.
const MEMBER_STOP_GRACE_MS: u64 = 40 * 1000;

fn fill<T: Default + PartialEq>(value: &mut T, default: T) {
    if *value == T::default() {
        *value = default;
    }
}

impl Spec {
    /// Fills in the default for every omitted field.
    pub fn with_defaults(mut self) -> Spec {
        self.fill();
        if let Some(gate) = self.plan.as_mut().and_then(|plan| plan.gate.as_mut()) {
            fill(&mut gate.min_requests, 100);
        }
        for component in &mut self.components {
            fill(&mut component.shards, 1);
            component.spec.fill_component();
        }
        self
    }

    /// Adds the defaults that protect an application's handlers during an update, to a spec that has all others. `written` is that
    /// spec as it was given. They do not by themselves change the service whose spec is `current`.
    pub fn protect_members(&mut self, written: &Spec, current: Option<&Spec>) {
        if self.entities.is_none() || self.external {
            return;
        }
        let mut protected = self.clone();
        if written.launch.stop_grace_ms == 0 {
            protected.launch.stop_grace_ms = MEMBER_STOP_GRACE_MS;
        }
        protected.launch.probe.get_or_insert(Probe {
            action: Some(ProbeAction::Tcp(ENTITIES_PORT.to_owned())),
            ..Probe::default()
        });
        protected.launch.fill();
        if !current.is_some_and(|current| self.has_template_of(current)) {
            *self = protected;
        }
    }

    /// Gives every part without a limit on restarts the one that formats 8 and 13 gave it.
    pub(crate) fn limit_restarts(&mut self) {
        if self.restarts.max == Some(UNLIMITED_RESTARTS) {
            self.restarts.max = Some(LEGACY_MAX_RESTARTS);
        }
        for component in &mut self.components {
            component.spec.limit_restarts();
        }
    }

    fn fill_component(&mut self) {
        if let Some(archive) = &mut self.archive {
            fill(&mut archive.retain_ms, 7 * DAY_MS);
        }
        if let Some(roles) = &mut self.roles {
            fill(&mut roles.period_ms, 1000);
            fill(&mut roles.timeout_ms, 2000);
            fill(&mut roles.failover_after_ms, 3000);
            fill(&mut self.traffic.drain_ms, Some(0));
        }
        if !self.traffic.serves_http() {
            fill(&mut self.traffic.drain_ms, Some(SHORT_DRAIN_MS));
        }
        for (name, hook) in &mut self.hooks {
            let moves_data = hook::MOVING_DATA.contains(&name.as_str());
            fill(
                &mut hook.timeout_ms,
                if moves_data { 60 * 60 * 1000 } else { 30 * 1000 },
            );
        }
        fill(&mut self.update.max_shards, 1);
        self.fill();
    }

    fn fill(&mut self) {
        self.launch.fill();
        self.scaling.fill();
        fill(&mut self.placement.host_grace_ms, limits::HOST_GRACE_MS);
        fill(&mut self.restarts.max, Some(UNLIMITED_RESTARTS));
        fill(&mut self.restarts.window_ms, 10 * 60 * 1000);
        fill(&mut self.restarts.backoff_min_ms, 1000);
        fill(&mut self.restarts.backoff_max_ms, 60 * 1000);
        fill(&mut self.restarts.jitter_percent, Some(20));
        fill(&mut self.restarts.reset_ms, self.restarts.window_ms);
        if self.update.max_unavailable == 0 && self.update.max_surge == 0 {
            self.update.max_unavailable = 1;
        }
        fill(&mut self.update.max_failures, Some(3));
        fill(&mut self.update.bake_ms, Some(10 * 1000));
        if let Some(canary) = &mut self.update.canary {
            fill(&mut canary.instances, 1);
        }
        if self.volume.is_some() && !self.traffic.serves_http() {
            fill(&mut self.traffic.drain_ms, Some(SHORT_DRAIN_MS));
        }
        if let Some(entities) = &mut self.entities {
            fill(&mut entities.shards, 64);
            fill(&mut entities.passivate_after_ms, 10 * 60 * 1000);
            fill(&mut entities.memory_bytes, 512 * 1024 * 1024);
            fill(&mut entities.max_attempts, 5);
            fill(&mut entities.activation_rate, 2000);
            if self.launch.ports.iter().all(|port| port.name != ENTITIES_PORT) {
                let name = ENTITIES_PORT.to_owned();
                self.launch.ports.push(Port { name, port: 0 });
            }
            // Callers keep their connections open, and a member hands over its shards on the stop signal.
            if !self.traffic.serves_http() {
                fill(&mut self.traffic.drain_ms, Some(0));
            }
        }
        self.traffic.fill();
        self.fill_task();
    }

    fn fill_task(&mut self) {
        let Some(task) = &mut self.task else { return };
        fill(&mut task.time_zone, "UTC".to_owned());
        fill(&mut task.attempts, 1);
        fill(&mut task.timeout_ms, 60 * 60 * 1000);
        // An attempt's directory lasts as long as its log.
        fill(&mut self.retain_data_ms, Some(0));
        if self.launch.driver == "exec" && self.launch.kubernetes.is_none() {
            let stop_after_ms = TASK_LEASE_MS;
            fill(
                &mut self.launch.on_disconnect,
                Some(OnDisconnect { stop_after_ms }),
            );
        }
    }

    /// Whether autoscaling is enabled.
    pub fn scales(&self) -> bool {
        self.scaling.min < self.scaling.max
    }
}

impl Launch {
    fn fill(&mut self) {
        fill(&mut self.driver, "exec".to_owned());
        fill(&mut self.stop_grace_ms, 10 * 1000);
        if let Some(setup) = &mut self.setup {
            fill(&mut setup.timeout_ms, 30 * 60 * 1000);
        }
        if let Some(probe) = &mut self.probe {
            fill(&mut probe.period_ms, 2000);
            fill(&mut probe.timeout_ms, 1000);
            fill(&mut probe.successes, 1);
            fill(&mut probe.failures, 3);
            fill(&mut probe.deadline_ms, READY_DEADLINE_MS);
            fill(&mut probe.unready_timeout_ms, UNREADY_TIMEOUT_MS);
        }
    }
}

impl Scaling {
    fn fill(&mut self) {
        if self.min == 0 && self.max == 0 {
            self.min = 1;
            self.max = 1;
        }
        fill(&mut self.max, self.min);
        fill(&mut self.up_delay_ms, 30 * 1000);
        fill(&mut self.down_delay_ms, 5 * 60 * 1000);
        fill(&mut self.window_ms, 60 * 1000);
    }
}

impl Traffic {
    fn serves_http(&self) -> bool {
        !self.listen.is_empty() || !self.host_names.is_empty()
    }

    fn fill(&mut self) {
        fill(&mut self.drain_ms, Some(DRAIN_MS));
        fill(&mut self.queue_size, 1000);
        fill(&mut self.queue_timeout_ms, 60 * 1000);
        fill(&mut self.weight, 100);
        if let Some(journal) = &mut self.journal {
            fill(&mut journal.header, "idempotency-key".to_owned());
            fill(&mut journal.requests, 1000);
            fill(&mut journal.bytes, 64 * 1024);
            fill(&mut journal.keep_ms, 10 * 60 * 1000);
        }
    }
}
