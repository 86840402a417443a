//! `holdfast host capacity`: what is pending for lack of a host, and which hosts are idle.

use holdfast_client::v1;

use super::pairs;
use crate::command::Session;
use crate::command::service::display::or_dash;
use crate::failure::Result;
use crate::output::{Output, cell, size};

/// Runs the command.
pub async fn run(session: &Session) -> Result {
    let capacity = session.call(session.cluster.capacity()).await?;
    session.output.show(&capacity, |output| render(output, &capacity))
}

fn render(output: &Output, capacity: &v1::CapacityResponse) -> String {
    let mut sections = vec![
        pending_table(output, &capacity.pending),
        idle_table(output, &capacity.idle),
    ];
    if !capacity.unknown_hosts.is_empty() {
        sections.push(format!(
            "Not known to be idle, because they are unreachable or have just connected: {}",
            capacity.unknown_hosts.join(", ")
        ));
    }
    sections.join("\n\n")
}

fn pending_table(output: &Output, pending: &[v1::PendingInstances]) -> String {
    if pending.is_empty() {
        return "No instance is pending for lack of a host.".to_owned();
    }
    let rows = pending.iter().map(|pending| {
        let mut name = format!("{}/{}", pending.namespace, pending.service);
        if !pending.component.is_empty() {
            name = format!("{name} ({})", pending.component);
        }
        vec![
            cell(name),
            cell(pending.count),
            cell(pending.cpu_milli as f64 / 1000.0),
            cell(size(pending.memory_bytes)),
            or_dash(&pairs(&pending.devices)),
            or_dash(&pending.sites.join(",")),
            or_dash(&pairs(&pending.labels)),
            cell(&pending.reason),
        ]
    });
    let header = [
        "SERVICE",
        "PENDING",
        "CPU EACH",
        "MEMORY EACH",
        "DEVICES",
        "SITES",
        "LABELS",
        "REASON",
    ];
    output.table(&header, rows.collect())
}

fn idle_table(output: &Output, idle: &[v1::IdleHost]) -> String {
    if idle.is_empty() {
        return "No host is idle.".to_owned();
    }
    let rows = idle.iter().map(|host| {
        vec![
            cell(&host.name),
            cell(if host.draining { "draining" } else { "ready" }),
            cell(host.cpu_milli as f64 / 1000.0),
            cell(size(host.memory_bytes)),
            or_dash(&host.site),
            or_dash(&pairs(&host.labels)),
        ]
    });
    let header = ["IDLE HOST", "STATE", "CPU", "MEMORY", "SITE", "LABELS"];
    output.table(&header, rows.collect())
}
