//! `holdfast service watch`: streams a service's events and status changes.

use super::super::Session;
use super::display::missing;
use super::table::describe_event;
use crate::failure::Result;
use crate::output::{date, one_line, word};
use crate::progress::plan::advice;
use crate::progress::service::ready_count;
use holdfast_client::{ErrorKind, ServiceName, v1};

/// The last event and status that were printed.
#[derive(Default)]
struct Printed {
    event: u64,
    summary: String,
}

impl Printed {
    /// Returns one line for each change since the previous call.
    fn updates(&mut self, view: &v1::ServiceView) -> Vec<String> {
        let events = view.events.iter().filter(|event| event.number > self.event);
        let mut updates: Vec<String> = events
            .map(|event| format!("{}  {}", date(event.wall_ms), describe_event(event)))
            .collect();
        self.event = view.events.last().map_or(self.event, |event| event.number);
        let summary = summary(view);
        if summary != self.summary {
            updates.push(summary.clone());
            self.summary = summary;
        }
        updates
    }
}

fn summary(view: &v1::ServiceView) -> String {
    let service = view.service.clone().unwrap_or_default();
    let status = service.status.unwrap_or_default();
    let ready = ready_count(view);
    let phase = status.phase().as_str_name();
    let health = status.health().as_str_name();
    let phase = word(phase);
    let health = word(health);
    let desired = status.instances;
    let version = service.version;
    let mut parts = vec![format!(
        "version {version}: {phase}, {health}, {ready} of {desired} ready"
    )];
    if let Some(command) = view.next_command() {
        parts.extend((!status.reason.is_empty()).then(|| one_line(&status.reason)));
        parts.push(advice(view.waits_for(), &command));
    }
    parts.join("; ")
}

/// Prints changes until the service is deleted.
pub async fn run(session: &Session, service: &ServiceName) -> Result {
    let hint = "list them with: holdfast service list";
    let stream = session.call(session.cluster.watch_service(service)).await;
    let mut stream = stream.map_err(|error| missing(error, hint))?;
    let mut printed: Option<Printed> = None;
    loop {
        let view = match stream.next().await {
            Ok(Some(view)) => view,
            Ok(None) => return Ok(()),
            Err(error) if error.kind == ErrorKind::NotFound && printed.is_some() => {
                return session
                    .output
                    .table_only(|_| format!("service {service} was deleted"));
            }
            Err(error) => return Err(missing(error, hint)),
        };
        // Skip past events, which `service describe` shows.
        let last = view.events.last().map_or(0, |event| event.number);
        let printed = printed.get_or_insert_with(|| Printed {
            event: last,
            ..Printed::default()
        });
        let updates = printed.updates(&view);
        session.output.json_only(&view)?;
        if !updates.is_empty() {
            session.output.table_only(|_| updates.join("\n"))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_remedy() {
        let view = v1::ServiceView {
            remedy: "holdfast host list".to_owned(),
            ..Default::default()
        };
        assert!(summary(&view).ends_with("ready; for details: holdfast host list"));
    }

    #[test]
    fn prints_each_change_once() {
        let event = |number| v1::Event {
            number,
            instance: 7,
            to: "ready".to_owned(),
            ..Default::default()
        };
        let view = |events: Vec<v1::Event>| v1::ServiceView {
            events,
            ..Default::default()
        };
        let mut printed = Printed::default();
        let updates = printed.updates(&view(vec![event(1), event(2)]));
        assert_eq!(updates.len(), 3, "{updates:?}");
        assert_eq!(updates[2], "version 0: registered, unknown, 0 of 0 ready");
        assert_eq!(
            printed.updates(&view(vec![event(2), event(3)])),
            ["1970-01-01 00:00:00  instance 7 ready"]
        );
        assert!(printed.updates(&view(vec![event(3)])).is_empty());
    }
}
