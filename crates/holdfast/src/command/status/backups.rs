//! The part of `holdfast status` that says how much of each service's data can be restored.

use std::time::Duration;

use holdfast_client::{ErrorKind, v1};
use serde::Serialize;
use service_machine::workload::hook;

use super::Session;
use crate::output::{Output, Severity, Text, cell, date};

/// Time limit for listing the services. `status` has to respond whatever is down.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
pub struct Coverage {
    service: String,
    #[serde(flatten)]
    coverage: v1::BackupCoverage,
    /// Unset if the service has no `load` hook, which a drill needs.
    drills: Option<v1::DrillHistory>,
}

/// Returns the coverage of the services that the caller may list, and adds those whose data is at risk to the problems.
pub async fn read(session: &Session, status: &mut v1::StatusResponse) -> Vec<Coverage> {
    if status.partitions_with_leader < status.partitions {
        return Vec::new();
    }
    let views = match tokio::time::timeout(LIST_TIMEOUT, session.cluster.available_services("")).await {
        Ok(Ok(listed)) => listed.services,
        Ok(Err(error)) if error.kind == ErrorKind::Denied => Vec::new(),
        Ok(Err(_)) | Err(_) => {
            status.notices.push(
                "the backups of services are not shown, because the services cannot be listed".to_owned(),
            );
            Vec::new()
        }
    };
    status.problems.extend(views.iter().filter_map(unsafe_recipe));
    let coverage = |view: v1::ServiceView| {
        let can_drill = spec::to_machine(view.spec.as_ref()?).has_hook(hook::LOAD);
        let drills = view.service?.drills.unwrap_or_default();
        Some(Coverage {
            service: format!("{}/{}", view.namespace, view.name),
            coverage: view.coverage?,
            drills: can_drill.then_some(drills),
        })
    };
    let all: Vec<Coverage> = views.into_iter().filter_map(coverage).collect();
    let failing = all.iter().filter(|one| one.coverage.is_failing);
    status
        .problems
        .extend(failing.map(|one| format!("service {}: {}", one.service, one.coverage.gap)));
    all
}

fn unsafe_recipe(view: &v1::ServiceView) -> Option<String> {
    let spec = spec::to_machine(view.spec.as_ref()?);
    let origin = spec::recipe::unsafe_origin(&spec)?;
    let remedy = match spec::recipe::update(&spec) {
        Ok(_) => "the cluster tries once to update it when it is at rest and its guard allows that, or apply its file again".to_owned(),
        Err(cause) => format!("apply its file again, which the cluster does not do because {cause}"),
    };
    Some(format!(
        "service {}/{} runs version {} of the recipe {}, which can lose data; {remedy}",
        view.namespace, view.name, origin.version, origin.recipe
    ))
}

/// Begins with an empty line. Empty if no service has data.
pub fn table(output: &Output, all: &[Coverage]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let row = |Coverage {
                   service,
                   coverage,
                   drills,
               }: &Coverage| {
        let restorable = match coverage.restorable_wall_ms {
            0 => cell("-"),
            wall_ms => cell(date(wall_ms)),
        };
        let drill = match drills {
            None => cell("-"),
            Some(drills) if !drills.failure.is_empty() => Text::styled("failed", Severity::Bad),
            Some(drills) if drills.passed_wall_ms == 0 => cell("never"),
            Some(drills) => cell(format!("passed {}", date(drills.passed_wall_ms))),
        };
        let gap = match coverage.gap.as_str() {
            "" => cell("-"),
            _ if coverage.is_failing => Text::styled("see the problem above", Severity::Bad),
            gap => Text::styled(gap, Severity::Warn),
        };
        vec![cell(service), restorable, drill, gap]
    };
    let header = ["SERVICE", "RESTORABLE TO (UTC)", "LAST DRILL", "NOT BACKED UP"];
    format!("\n\n{}", output.table(&header, all.iter().map(row).collect()))
}
