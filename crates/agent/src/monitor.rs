//! Metrics and readiness of a running agent.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use proto::v1::{HostFacts, InstanceFact, ProcessState};
use tokio::sync::watch;

/// The current status report of each service, by key space.
pub type StatusReports = BTreeMap<u32, Arc<HostFacts>>;

/// The values of the `state` label.
const STATES: [&str; 5] = ["ready", "not_ready", "stopping", "stopped", "failed"];

type CounterByHook = Family<[(&'static str, String); 1], Counter>;

/// Observes the agent that [`crate::run_monitored`] runs. Clones observe the same one.
#[derive(Clone, Default)]
pub struct Monitor {
    pub(crate) reports: Arc<OnceLock<watch::Receiver<StatusReports>>>,
    pub(crate) controllers: Gauge,
    pub(crate) controllers_attached: Gauge,
    pub(crate) launches: Counter,
    pub(crate) restarts: Counter,
    pub(crate) step_failures: Counter,
    pub(crate) probe_failures: Counter,
    pub(crate) role_probe_failures: Counter,
    pub(crate) hook_runs: CounterByHook,
    pub(crate) hook_failures: CounterByHook,
}

impl Monitor {
    /// Returns the metrics in the OpenMetrics text format.
    pub fn metrics(&self) -> String {
        let mut registry = Registry::with_prefix("holdfast_agent");
        logsink::register_metrics(&mut registry);
        let help = "Number of controllers that the agent tries to attach to";
        registry.register("controllers", help, self.controllers.clone());
        let help = "Number of controllers that the agent is attached to";
        registry.register("controllers_attached", help, self.controllers_attached.clone());
        let help = "Number of instance launches, whether or not the program started";
        registry.register("launches", help, self.launches.clone());
        let help = "Number of times that the agent has restarted an instance that had ended";
        registry.register("restarts", help, self.restarts.clone());
        let help = "Number of launches, stops and removals that failed and were retried";
        registry.register("step_failures", help, self.step_failures.clone());
        let help = "Number of failed readiness checks";
        registry.register("probe_failures", help, self.probe_failures.clone());
        let help = "Number of role probes that failed or printed invalid output";
        registry.register("role_probe_failures", help, self.role_probe_failures.clone());
        let help = "Number of times that a hook was started, by hook";
        registry.register("hook_runs", help, self.hook_runs.clone());
        let help = "Number of times that a hook failed or timed out, by hook";
        registry.register("hook_failures", help, self.hook_failures.clone());
        if let Some(reports) = self.reports.get() {
            register_reports(&reports.borrow(), &mut registry);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)
            .expect("writing to a string succeeds");
        text
    }

    /// Returns the reasons why the host cannot receive assignments.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        match self.controllers_attached.get() {
            0 => vec!["not attached to any controller; see the agent's log".to_owned()],
            _ => Vec::new(),
        }
    }
}

fn register_reports(reports: &StatusReports, registry: &mut Registry) {
    let instances = Family::<[(&str, &str); 1], Gauge>::default();
    for label in STATES {
        let all = reports.values().flat_map(|report| &report.instances);
        let count = all.filter(|instance| state(instance) == label).count();
        instances.get_or_create(&[("state", label)]).set(count as i64);
    }
    registry.register(
        "instances",
        "Number of instances on this host, by state",
        instances,
    );
    let cpus = reports
        .values()
        .fold(0.0, |sum, report| sum + report.cpu_milli as f64)
        / 1000.0;
    let help = "Number of CPUs reserved by the instances that should be running";
    registry.register("reserved_cpus", help, ConstGauge::new(cpus));
    let memory = reports
        .values()
        .fold(0.0, |sum, report| sum + report.memory_bytes as f64);
    let help = "Memory reserved by the instances that should be running, in bytes";
    registry.register("reserved_memory_bytes", help, ConstGauge::new(memory));
    let directories = reports.values().flat_map(|report| &report.directories);
    let retained = directories.filter(|directory| directory.retained);
    let help = "Number of data directories that no instance uses";
    registry.register(
        "retained_directories",
        help,
        ConstGauge::new(retained.clone().count() as i64),
    );
    let bytes = retained.fold(0.0, |sum, directory| sum + directory.bytes as f64);
    let help = "Disk usage of the data directories that no instance uses, in bytes";
    registry.register("retained_bytes", help, ConstGauge::new(bytes));
}

fn state(instance: &InstanceFact) -> &'static str {
    match instance.state() {
        ProcessState::ProcessRunning if instance.stopping => "stopping",
        ProcessState::ProcessRunning if instance.ready => "ready",
        ProcessState::ProcessRunning => "not_ready",
        ProcessState::ProcessStopped => "stopped",
        ProcessState::ProcessRestarting
        | ProcessState::ProcessEnded
        | ProcessState::ProcessNotStarted
        | ProcessState::ProcessRefused => "failed",
    }
}
