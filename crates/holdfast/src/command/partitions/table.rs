//! Partitions, replicas, moves and hashes as tables.

use crate::output::{Output, Severity, Text, cell, size};
use holdfast_client::v1;

fn leader(partition: &v1::Partition) -> Text {
    match partition.leader_node {
        0 => Text::styled("none", Severity::Bad),
        node => cell(node),
    }
}

fn brief(replica: &v1::Replica) -> String {
    let role = match replica.role() {
        v1::RaftRole::Leader => "L",
        v1::RaftRole::Follower => "F",
        v1::RaftRole::Learner => "l",
        _ => "-",
    };
    // The lag of an absent replica is unknown.
    let known =
        !matches!(replica.role(), v1::RaftRole::Absent | v1::RaftRole::Unspecified) && replica.lag > 0;
    let lag = if known {
        format!("(-{})", replica.lag)
    } else {
        String::new()
    };
    format!("{}:{role}{lag}", replica.node)
}

fn by_node(partition: &v1::Partition) -> Vec<&v1::Replica> {
    let mut replicas: Vec<&v1::Replica> = partition.replicas.iter().collect();
    replicas.sort_by_key(|replica| (replica.node, replica.id));
    replicas
}

/// Renders a list of partitions.
pub fn partitions(output: &Output, all: &[v1::Partition]) -> String {
    let rows = all.iter().map(|partition| {
        let replicas: Vec<String> = by_node(partition).into_iter().map(brief).collect();
        vec![
            cell(if partition.id == 0 {
                "0 (meta)".to_owned()
            } else {
                partition.id.to_string()
            }),
            leader(partition),
            cell(partition.term),
            cell(partition.committed),
            cell(size(partition.size_bytes)),
            cell(replicas.join(" ")),
            cell(partition.namespaces.join(",")),
        ]
    });
    let header = [
        "ID",
        "LEADER",
        "TERM",
        "COMMITTED",
        "SIZE",
        "REPLICAS",
        "NAMESPACES",
    ];
    let table = output.table(&header, rows.collect());
    format!(
        "{table}\n\nREPLICAS: node:role (L leader, F follower, l learner, - absent), then (-n) if n entries behind."
    )
}

/// Renders a partition, one row per replica.
pub fn partition(output: &Output, partition: &v1::Partition) -> String {
    let head = output.table(
        &[
            "PARTITION",
            "LEADER",
            "TERM",
            "COMMITTED",
            "GENERATION",
            "SIZE",
            "NAMESPACES",
        ],
        vec![vec![
            cell(partition.id),
            leader(partition),
            cell(partition.term),
            cell(partition.committed),
            cell(partition.generation),
            cell(size(partition.size_bytes)),
            cell(partition.namespaces.join(",")),
        ]],
    );
    let rows = by_node(partition).into_iter().map(|replica| {
        let role = match replica.role() {
            v1::RaftRole::Leader | v1::RaftRole::Follower => Severity::Good,
            v1::RaftRole::Learner => Severity::Warn,
            _ => Severity::Bad,
        };
        vec![
            cell(replica.id),
            cell(replica.node),
            Text::styled(&replica.role, role),
            cell(replica.applied),
            cell(replica.lag),
            cell(if replica.wanted { "keep" } else { "remove" }),
        ]
    });
    let replicas = output.table(
        &["REPLICA", "NODE", "ROLE", "APPLIED", "LAG", "PLAN"],
        rows.collect(),
    );
    format!("{head}\n\n{replicas}")
}

/// Renders the balancer's planned or completed transfers.
pub fn moves(output: &Output, response: &v1::BalanceResponse, dry_run: bool) -> String {
    let frozen = if response.frozen {
        "\nThe balancer is frozen. Resume it with: holdfast partition thaw"
    } else {
        ""
    };
    if response.moves.is_empty() {
        return format!("Leaders are spread evenly; nothing to move.{frozen}");
    }
    let rows = response.moves.iter().map(|step| {
        let outcome = match (step.done, step.error.is_empty()) {
            (true, _) => Text::styled("done", Severity::Good),
            (false, false) => Text::styled(&step.error, Severity::Bad),
            (false, true) => cell(if dry_run { "planned" } else { "not done" }),
        };
        vec![
            cell(step.partition),
            cell(step.from_node),
            cell(step.to_node),
            cell(&step.reason),
            outcome,
        ]
    });
    let table = output.table(&["PARTITION", "FROM", "TO", "REASON", "OUTCOME"], rows.collect());
    format!("{table}{frozen}")
}

/// Renders state hashes, one row per replica.
pub fn hashes<'a>(
    output: &Output,
    responses: impl IntoIterator<Item = (u32, &'a v1::CheckConsistencyResponse)>,
) -> String {
    let mut rows = Vec::new();
    for (partition, response) in responses {
        let answers = answered(response).count();
        for replica in &response.replicas {
            let verdict = if !replica.error.is_empty() {
                Text::styled(format!("not compared: {}", replica.error), Severity::Warn)
            } else if has_different_hashes(response) {
                Text::styled("differs", Severity::Bad)
            } else if answers == 1 && !response.equal {
                Text::styled("not compared: no other replica responded", Severity::Warn)
            } else {
                Text::styled("equal", Severity::Good)
            };
            rows.push(vec![
                cell(partition),
                cell(response.index),
                cell(replica.node),
                cell(replica.replica),
                cell(&replica.hash),
                verdict,
            ]);
        }
    }
    output.table(&["PARTITION", "INDEX", "NODE", "REPLICA", "HASH", "RESULT"], rows)
}

fn answered(response: &v1::CheckConsistencyResponse) -> impl Iterator<Item = &v1::ReplicaHash> {
    response
        .replicas
        .iter()
        .filter(|replica| replica.error.is_empty())
}

/// Whether two replicas that responded disagree. One that did not respond is no sign of corruption.
pub fn has_different_hashes(response: &v1::CheckConsistencyResponse) -> bool {
    let mut hashes = answered(response).map(|replica| &replica.hash);
    let first = hashes.next();
    hashes.any(|hash| Some(hash) != first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    fn sample() -> v1::Partition {
        let replica = |id, node, role: &str, lag| v1::Replica {
            id,
            node,
            role: role.to_owned(),
            applied: 10 - lag,
            lag,
            wanted: true,
        };
        v1::Partition {
            id: 1,
            term: 4,
            replicas: vec![replica(2, 1, "leader", 0), replica(9, 3, "learner", 7)],
            namespaces: vec!["default".to_owned()],
            ..Default::default()
        }
    }

    #[test]
    fn shows_missing_leader_and_lag() {
        let output = Output::new(Format::Table);
        let text = partitions(&output, &[sample()]);
        assert!(text.contains("none") && text.contains("1:L 3:l(-7)"), "{text}");
        let text = partition(&output, &sample());
        assert!(text.contains("learner") && text.contains("keep"), "{text}");
    }

    #[test]
    fn reports_an_empty_plan() {
        let response = v1::BalanceResponse {
            frozen: true,
            ..Default::default()
        };
        let text = moves(&Output::new(Format::Table), &response, true);
        assert!(
            text.contains("nothing to move") && text.contains("thaw"),
            "{text}"
        );
    }

    #[test]
    fn dead_replica_is_not_a_difference() {
        for (reported, expected) in [
            (["ab", "ab", ""], ["equal", "equal", "not compared: down"]),
            (["ab", "cd", ""], ["differs", "differs", "not compared: down"]),
            (["ab", "", ""], ["no other replica responded", "down", "down"]),
        ] {
            let replica = |hash: &str| v1::ReplicaHash {
                hash: hash.to_owned(),
                error: if hash.is_empty() { "down" } else { "" }.to_owned(),
                ..Default::default()
            };
            let response = v1::CheckConsistencyResponse {
                replicas: reported.map(replica).into(),
                ..Default::default()
            };
            let text = hashes(&Output::new(Format::Table), [(1, &response)]);
            let rows: Vec<&str> = text.lines().skip(1).map(str::trim_end).collect();
            for (index, verdict) in expected.into_iter().enumerate() {
                assert!(rows[index].ends_with(verdict), "{text}");
            }
        }
    }
}
