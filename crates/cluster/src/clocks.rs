//! Finds the controllers whose wall clocks are wrong, for the cluster's status.

use std::collections::BTreeMap;

use node::Core;
use proto::peer::NodeReport;
use types::NodeId;
use types::limits::CLOCK_SKEW_MS;

/// Describes the wrong clocks among the nodes that have reported.
pub(crate) fn problems(core: &Core, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
    let mut offsets_ms = core.raft().clock().peer_offsets_ms();
    offsets_ms.retain(|node, _| reports.contains_key(node));
    offsets_ms.insert(core.node_id(), 0);
    describe(&offsets_ms)
}

/// Takes each clock's distance from any one of them.
fn describe(offsets_ms: &BTreeMap<NodeId, i64>) -> Vec<String> {
    let mut sorted: Vec<i64> = offsets_ms.values().copied().collect();
    sorted.sort_unstable();
    let Some(&median_ms) = sorted.get(sorted.len() / 2) else {
        return Vec::new();
    };
    let wrong: Vec<_> = offsets_ms
        .iter()
        .filter(|(_, offset_ms)| offset_ms.abs_diff(median_ms) > CLOCK_SKEW_MS)
        .collect();
    if 2 * wrong.len() >= sorted.len() {
        let spread = span(sorted[0].abs_diff(sorted[sorted.len() - 1]));
        return vec![format!(
            "the controllers' clocks differ by {spread}, and no majority agrees; synchronize them"
        )];
    }
    let describe = |(node, offset_ms): (&NodeId, &i64)| {
        let distance = span(offset_ms.abs_diff(median_ms));
        let side = if *offset_ms > median_ms {
            "ahead of"
        } else {
            "behind"
        };
        format!("node {node}: its clock is {distance} {side} the majority's; synchronize it")
    };
    wrong.into_iter().map(describe).collect()
}

fn span(ms: u64) -> String {
    let rounded = |unit_ms: u64| ms.saturating_add(unit_ms / 2) / unit_ms;
    match ms / 60_000 {
        0..2 => format!("{} s", rounded(1000)),
        2..120 => format!("{} min", rounded(60_000)),
        120..2880 => format!("{} h", rounded(3_600_000)),
        _ => format!("{} days", rounded(86_400_000)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(offsets_ms: &[i64]) -> String {
        describe(&(1..).map(NodeId).zip(offsets_ms.iter().copied()).collect()).join("\n")
    }

    #[test]
    fn clock_is_blamed_only_if_a_majority_contradicts_it() {
        assert_eq!(described(&[0]), "");
        assert_eq!(described(&[0, 20_000, -20_000]), "");
        assert!(described(&[0, 5, -45_000]).starts_with("node 3: its clock is 45 s behind"));
        assert!(described(&[0, -600_000, -600_005]).starts_with("node 1: its clock is 10 min ahead"));
        assert!(described(&[0, 7_200_000]).contains("differ by 2 h, and no majority"));
    }
}
