//! Runs the model with messages that arrive immediately. The clock jumps to the next event, so a pass that the planner
//! forgets to schedule does not happen.

use machine::record::meta::Site;
use machine::testing::SPACE;
use service_machine::policy::SITE_LABEL;
use service_machine::read;

pub use crate::testing::world::{Host, World};

/// The first two hosts are in the site `trial`, and the others in `east`.
pub const HOSTS: u64 = 7;

impl World {
    pub fn with_sites() -> World {
        let mut world = World::with_hosts(HOSTS);
        for (id, host) in &mut world.hosts {
            let site = if *id <= 2 { "trial" } else { "east" };
            host.observed
                .labels
                .insert(SITE_LABEL.to_owned(), site.to_owned());
        }
        let site = |name: &str| Site {
            name: name.to_owned(),
            weight: 1,
            ..Site::default()
        };
        world.sites = vec![site("east"), site("trial")];
        world.is_instant = true;
        world.state.skipped_checks = 200;
        world
    }

    /// The time of the next pass or of the next change of a process.
    pub fn next_event_ms(&self) -> Option<u64> {
        let now_ms = self.now_ms();
        let events = self
            .processes()
            .filter_map(|(_, process)| process.next_event_ms());
        events
            .filter(|at_ms| *at_ms > now_ms)
            .chain(self.plan.wake_ms.map(|at_ms| at_ms.max(now_ms + 1)))
            .min()
    }

    /// Describes the records, for a failure.
    pub fn describe(&self) -> String {
        let service = &self.records.service;
        let status = &service.status;
        let mut lines = vec![format!(
            "# desired version {}, stable {}: {}",
            service.version, status.last_good, status.reason
        )];
        for plan in self.records.plans.iter().filter(|plan| plan.is_open()) {
            lines.push(format!(
                "# change {} is {}: {:?}",
                plan.id,
                plan.state_name(),
                plan.progress
            ));
        }
        for instance in &self.records.instances {
            lines.push(format!(
                "# {} of {}: version {}.{} on host {}, {:?}, {:?} {} {}",
                instance.id,
                instance.group_id(),
                instance.version,
                instance.restarts,
                instance.host,
                instance.state(),
                instance.intent(),
                instance.role,
                instance.text
            ));
        }
        if std::env::var_os("HOLDFAST_TRACE").is_some() {
            let events: Vec<service_machine::Event> =
                read::all(&self.state.view, SPACE, service_machine::Family::Event).unwrap_or_default();
            lines.extend(events.iter().map(|event| {
                format!(
                    "# {} ms: {} {} -> {} {}",
                    event.wall_ms, event.instance, event.from, event.to, event.text
                )
            }));
        }
        lines.join("\n")
    }
}
