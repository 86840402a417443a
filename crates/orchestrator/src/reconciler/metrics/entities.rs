//! The gauges of entity applications. They are read for each scrape, because a commit starts no reconcile pass.

use entity_machine::Usage;
use entity_machine::read::{self, Delays};
use machine::record::Space;
use node::{Core, MetricsPage};

/// An application that this node leads.
struct Application {
    name: String,
    usage: Usage,
    quota_bytes: u64,
    delays: Delays,
}

/// The name, the help text and the value of a gauge.
type Gauge = (&'static str, &'static str, fn(&Application) -> f64);

const GAUGES: [Gauge; 6] = [
    (
        "holdfast_entity_quota_ratio",
        "Size of the application's records, relative to its quota",
        |application| application.usage.bytes as f64 / application.quota_bytes as f64,
    ),
    (
        "holdfast_entity_pending_messages",
        "Pending messages and timers of the application",
        |application| application.usage.messages as f64,
    ),
    (
        "holdfast_entity_invocations",
        "Running invocations of the application, including those that sleep",
        |application| application.usage.invocations as f64,
    ),
    (
        "holdfast_entity_backlog_ratio",
        "Size of the application's messages and invocations, relative to its max_backlog",
        |application| application.usage.backlog_bytes as f64 / application.usage.backlog_budget() as f64,
    ),
    (
        "holdfast_entity_message_delay_seconds",
        "Longest time for which the first message of one of the application's mailboxes has been due",
        |application| application.delays.message_ms as f64 / 1000.0,
    ),
    (
        "holdfast_entity_invocation_delay_seconds",
        "Longest time without a step among the application's invocations that neither sleep nor wait for another",
        |application| application.delays.invocation_ms as f64 / 1000.0,
    ),
];

/// Writes the gauges of the applications in these key spaces.
pub(super) fn write(core: &Core, spaces: &[u32], page: &mut MetricsPage) {
    let applications: Vec<Application> = spaces
        .iter()
        .filter_map(|id| Application::read(core, *id))
        .collect();
    let parked: u64 = applications
        .iter()
        .map(|application| application.usage.parked)
        .sum();
    let help = "Parked messages of the entities of the services that this node leads";
    page.gauge("holdfast_entity_parked_messages", help, parked as f64);
    for (name, help, value) in GAUGES {
        page.describe(name, "gauge", help);
        for application in &applications {
            page.sample(name, &[("name", &application.name)], value(application));
        }
    }
}

impl Application {
    fn read(core: &Core, id: u32) -> Option<Application> {
        let found = core.key_space_by_id(id)?;
        let space = Space {
            slot: found.slot,
            namespace: found.id,
        };
        let view = core.local_view(found.partition)?;
        let usage = read::usage(&*view, space).ok()?;
        Some(Application {
            quota_bytes: read::quota_bytes(&*view, space, &usage).ok()?,
            usage,
            delays: read::delays(&*view, space).ok()?,
            name: found.name.to_string(),
        })
    }
}
