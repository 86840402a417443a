//! `holdfast status`: a summary of cluster health.

mod backups;

use super::Session;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date};
use holdfast_client::v1;

/// Maximum number of certificates in the table. They are sorted by expiry.
const MAX_CERTIFICATE_ROWS: usize = 12;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast status
  holdfast status -o json | jq .partitions_with_leader
  holdfast status --check || echo unhealthy")]
pub struct Args {
    /// Exit with status 1 if the cluster is not healthy
    #[arg(long)]
    pub check: bool,
}

#[derive(serde::Serialize)]
struct Shown {
    #[serde(flatten)]
    status: v1::StatusResponse,
    backups: Vec<backups::Coverage>,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let mut status = session.call(session.cluster.status()).await?;
    let backups = backups::read(&session, &mut status).await;
    let shown = Shown { status, backups };
    session.output.show(&shown, |output| {
        table(output, &shown.status) + &backups::table(output, &shown.backups)
    })?;
    if args.check && !healthy(&shown.status) {
        return Err(Failure::failed("the cluster is not healthy")
            .with_hint("see the problems above, and `holdfast node` and `holdfast partition`"));
    }
    Ok(())
}

fn healthy(status: &v1::StatusResponse) -> bool {
    status.problems.is_empty()
        && status.nodes_reachable == status.nodes
        && status.partitions_with_leader == status.partitions
        && status.partitions_under_replicated == 0
}

fn share(part: u32, total: u32) -> Text {
    let severity = if part == total {
        Severity::Good
    } else {
        Severity::Bad
    };
    Text::styled(format!("{part} of {total}"), severity)
}

fn node_list(nodes: &[u64]) -> String {
    let ids: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!(
        "{} {}",
        if ids.len() == 1 { "node" } else { "nodes" },
        ids.join(", ")
    )
}

fn survivability_rows(survivability: &v1::Survivability) -> Vec<Vec<Text>> {
    let nodes = match survivability.node_failures {
        0 => "no further failure".to_owned(),
        1 => "the loss of any 1 node".to_owned(),
        count => format!("the loss of any {count} nodes"),
    };
    let zones = if survivability.zone_failure {
        ", or of any zone"
    } else {
        ""
    };
    let severity = if survivability.node_failures > 0 {
        Severity::Good
    } else {
        Severity::Warn
    };
    let summary = format!(
        "{nodes}{zones} (limited by partition {})",
        survivability.limiting_partition
    );
    let mut rows = vec![vec![cell("survives"), Text::styled(summary, severity)]];
    if !survivability.critical_nodes.is_empty() {
        rows.push(vec![
            cell("cannot lose"),
            cell(node_list(&survivability.critical_nodes)),
        ]);
    }
    let is_labelled = survivability.zones.iter().all(|zone| !zone.name.is_empty());
    for zone in &survivability.zones {
        let nodes = node_list(&zone.nodes);
        let row = match zone.name.as_str() {
            "" if survivability.zones.len() == 1 => continue,
            "" => vec![cell("no zone"), cell(nodes)],
            name if !is_labelled => vec![cell(format!("zone {name}")), cell(nodes)],
            name if zone.may_fail => vec![cell(format!("zone {name}")), cell(format!("{nodes}; may fail"))],
            name => vec![
                cell(format!("zone {name}")),
                Text::styled(format!("{nodes}; cannot be lost"), Severity::Warn),
            ],
        };
        rows.push(row);
    }
    if !survivability.remedy.is_empty() {
        rows.push(vec![cell("remedy"), cell(&survivability.remedy)]);
    }
    rows
}

fn table(output: &Output, status: &v1::StatusResponse) -> String {
    let under = status.partitions_under_replicated;
    let mut rows = vec![
        vec![cell("cluster"), cell(format!("{:016x}", status.cluster_id))],
        vec![cell("reported by"), cell(format!("node {}", status.node_id))],
        vec![
            cell("version"),
            cell(format!(
                "{} (cluster version {})",
                status.version, status.cluster_version
            )),
        ],
        vec![
            cell("nodes reachable"),
            share(status.nodes_reachable, status.nodes),
        ],
        vec![
            cell("partitions with leader"),
            share(status.partitions_with_leader, status.partitions),
        ],
        vec![
            cell("under-replicated partitions"),
            Text::styled(
                under,
                if under == 0 {
                    Severity::Good
                } else {
                    Severity::Warn
                },
            ),
        ],
        vec![
            cell("balancer"),
            cell(if status.frozen { "frozen" } else { "on" }),
        ],
        vec![
            cell("splits and merges"),
            cell(if status.auto_partitioning {
                "automatic"
            } else {
                "manual"
            }),
        ],
        vec![cell("map revision"), cell(status.map_revision)],
    ];
    if let Some(survivability) = &status.survivability {
        rows.extend(survivability_rows(survivability));
    }
    if status.certificate_expires_wall_ms != 0 {
        let expiry = date(status.certificate_expires_wall_ms);
        rows.push(vec![
            cell("first certificate expiry"),
            cell(format!("{expiry} UTC")),
        ]);
    }
    for certificate in status.certificates.iter().take(MAX_CERTIFICATE_ROWS) {
        let v1::ProcessCertificate {
            kind, name, issuer, ..
        } = certificate;
        let expiry = date(certificate.expires_wall_ms);
        rows.push(vec![
            cell(format!("{kind} {name}")),
            cell(format!("certificate expires {expiry} UTC; from {issuer}")),
        ]);
    }
    if status.certificates.len() > MAX_CERTIFICATE_ROWS {
        let more = status.certificates.len() - MAX_CERTIFICATE_ROWS;
        rows.push(vec![
            cell("later certificates"),
            cell(format!("{more} more; -o json lists them")),
        ]);
    }
    for problem in &status.problems {
        rows.push(vec![Text::styled("problem", Severity::Bad), cell(problem)]);
    }
    for notice in &status.notices {
        rows.push(vec![Text::styled("notice", Severity::Warn), cell(notice)]);
    }
    let verdict = if healthy(status) {
        Text::styled("healthy", Severity::Good)
    } else {
        Text::styled("unhealthy", Severity::Bad)
    };
    rows.insert(0, vec![cell("state"), verdict]);
    output.table(&["CLUSTER", ""], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn shows_version_and_cluster_format() {
        let status = v1::StatusResponse {
            version: "0.1.0".to_owned(),
            cluster_version: 7,
            ..Default::default()
        };
        let text = table(&Output::new(Format::Table), &status);
        assert!(text.contains("0.1.0 (cluster version 7)"), "{text}");
    }

    #[test]
    fn problems_are_shown_and_make_the_cluster_unhealthy() {
        let mut status = v1::StatusResponse {
            nodes: 3,
            nodes_reachable: 3,
            partitions: 17,
            partitions_with_leader: 17,
            ..Default::default()
        };
        assert!(healthy(&status));
        status.problems.push("node 2 is dead".to_owned());
        assert!(!healthy(&status));
        let text = table(&Output::new(Format::Table), &status);
        assert!(
            text.contains("17 of 17") && text.contains("node 2 is dead"),
            "{text}"
        );
    }
}
