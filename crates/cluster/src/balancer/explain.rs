//! Puts the balancer's verdicts into words.

use machine::record::meta::ClusterMap;
use planner::reshape::{ClusterLoad, Limit, ReshapePolicy, Spare, Verdict};
use proto::v1;
use types::{PartitionId, Slot};

/// One sample of the cluster, which explains the verdicts that were derived from it.
pub(super) struct Evidence<'a> {
    pub(super) map: &'a ClusterMap,
    pub(super) load: &'a ClusterLoad,
    pub(super) policy: &'a ReshapePolicy,
}

/// Formats in MiB, or in KiB if it is less than one.
pub(super) fn size(bytes: u64) -> String {
    if bytes < 1 << 20 {
        format!("{:.1} KiB", bytes as f64 / f64::from(1 << 10))
    } else {
        format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
    }
}

fn name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Unknown => "unknown",
        Verdict::Moving => "moving",
        Verdict::Empty => "empty",
        Verdict::BackingOff => "backing-off",
        Verdict::TooLarge(_) => "too-large",
        Verdict::Saturated(..) => "saturated",
        Verdict::Outgrown(..) => "outgrown",
        Verdict::NoSpareCapacity => "no-spare-capacity",
        Verdict::Idle => "idle",
        Verdict::Steady => "steady",
    }
}

impl Evidence<'_> {
    fn namespaces(&self, slot: Slot) -> String {
        let names = self
            .map
            .namespaces
            .iter()
            .map(|namespace| namespace.name.as_str());
        let names: Vec<&str> = names.filter(|name| Slot::of_namespace(name) == slot).collect();
        names.join(", ")
    }

    /// Why a partition has its verdict.
    pub(super) fn reason(&self, id: PartitionId, verdict: &Verdict) -> String {
        let load = self.load.partitions.get(&id).cloned().unwrap_or_default();
        let node = self.load.nodes.get(&load.leader).copied().unwrap_or_default();
        let limit = size(self.policy.split_bytes);
        let saturation = format!(
            "its leader is {}% busy at {} writes/s",
            node.busy_percent.max(load.apply_percent),
            load.writes_per_second()
        );
        match verdict {
            Verdict::Unknown => "its leader has not reported a sample of its load".to_owned(),
            Verdict::Moving => "it takes part in a move, or has just done so".to_owned(),
            Verdict::Empty => {
                "it has no slots, and is retired once the log archive, if any, has its log".to_owned()
            }
            Verdict::BackingOff => "its last move has recently failed or was cancelled".to_owned(),
            Verdict::TooLarge(_) => format!("it has {}, more than {limit}", size(load.size_bytes())),
            Verdict::Saturated(_, Spare::Node(node)) => {
                format!("{saturation}, and node {node} leads no busy partition")
            }
            Verdict::Saturated(_, Spare::Core) => format!("{saturation}, and has a free core"),
            Verdict::Outgrown(slot, Limit::Size) => format!(
                "namespace {} has {}, more than {limit}, and cannot be split",
                self.namespaces(*slot),
                size(load.sizes[slot])
            ),
            Verdict::Outgrown(slot, Limit::Load) => format!(
                "{saturation}, mostly to namespace {}, which cannot be split",
                self.namespaces(*slot)
            ),
            Verdict::NoSpareCapacity => {
                format!("{saturation}, but no controller or core is free; add a controller")
            }
            Verdict::Idle => {
                "it is small and idle, and there are more partitions than controllers".to_owned()
            }
            Verdict::Steady => "nothing needs to change".to_owned(),
        }
    }

    pub(super) fn describe(&self, id: PartitionId, verdict: &Verdict) -> v1::PartitionAssessment {
        let reason = self.reason(id, verdict);
        let explanation = match verdict {
            _ if !self.map.is_auto_partitioning() => reason,
            Verdict::TooLarge(_) | Verdict::Saturated(..) => {
                format!(
                    "{reason}; it is split if that lasts {} s",
                    self.policy.split_after_ms / 1000
                )
            }
            Verdict::Idle => format!(
                "{reason}; two that stay so for {} s are merged",
                self.policy.merge_after_ms / 1000
            ),
            _ => reason,
        };
        let load = self.load.partitions.get(&id);
        let leader = load.and_then(|load| self.load.nodes.get(&load.leader));
        v1::PartitionAssessment {
            partition: id.0,
            verdict: name(verdict).to_owned(),
            explanation,
            size_bytes: load.map(|load| load.size_bytes()),
            writes_per_second: load.map(|load| load.writes_per_second()),
            leader_busy_percent: leader.map(|node| node.busy_percent),
        }
    }
}
