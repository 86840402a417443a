//! The size and settings of the cluster in a run. They are derived from the seed, so that many runs cover
//! many configurations. Command-line flags override them.

use std::fmt;

use serde::Serialize;
use types::limits;
use workload::random::RandomStream;

use crate::common::CommonOptions;

/// The size and settings of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ClusterShape {
    /// Number of controllers.
    pub nodes: u64,
    /// The setting for voters per data partition.
    pub voters: u64,
    /// Number of zones, or 0 if the controllers have none.
    pub zones: u64,
    /// Time after which the replicas of a silent node are replaced.
    pub replace_after_ms: u64,
    /// Applied entries after which a replica's log is truncated.
    pub log_entries: u64,
    /// Entries retained by a truncation.
    pub log_entries_kept: u64,
    /// Minimum size of a state that a replica fetches from the repository.
    pub fetch_bytes_min: u64,
    /// Whether TLS and authorization are on.
    pub secure: bool,
    /// Whether the logs are archived.
    pub archive: bool,
    /// Whether the balancer has the low thresholds of the `balancer` workload.
    pub balancer: bool,
    /// Number of hosts for members of the `entities` workload.
    pub members: usize,
}

impl ClusterShape {
    /// Three nodes with the product's default settings, subject to command-line overrides.
    pub fn with_defaults(common: &CommonOptions) -> ClusterShape {
        ClusterShape {
            nodes: 3,
            voters: 3,
            zones: 0,
            replace_after_ms: limits::REPLACE_AFTER_MS,
            log_entries: limits::LOG_ENTRIES_BEFORE_PURGE,
            log_entries_kept: limits::LOG_ENTRIES_KEPT,
            fetch_bytes_min: limits::FETCH_BYTES_MIN,
            secure: false,
            archive: false,
            balancer: false,
            members: 0,
        }
        .with_overrides(common)
    }

    /// Settings derived from the seed, subject to command-line overrides.
    pub fn from_seed(common: &CommonOptions, seed: u64) -> ClusterShape {
        let mut rng = RandomStream::named(seed, "shape");
        // Five nodes let replicas move. The logs are short enough that every run needs full state transfers
        // to nodes that were down or wiped.
        let nodes = *rng.pick(&[3, 5]);
        let log_entries = *rng.pick(&[50, 100, 300]);
        ClusterShape {
            nodes,
            log_entries,
            log_entries_kept: *rng.pick(&[0, log_entries / 5]),
            fetch_bytes_min: *rng.pick(&[0, limits::FETCH_BYTES_MIN]),
            voters: *rng.pick(&[3, 5]),
            zones: *rng.pick(&[0, 3]),
            replace_after_ms: limits::REPLACE_AFTER_MS,
            secure: false,
            archive: false,
            balancer: false,
            members: 0,
        }
        .with_overrides(common)
    }

    fn with_overrides(self, common: &CommonOptions) -> ClusterShape {
        let log_entries = common.log_entries.unwrap_or(self.log_entries);
        let voters = common.voters.unwrap_or(self.voters);
        let nodes = common.nodes.unwrap_or(self.nodes.max(common.voters.unwrap_or(0)));
        ClusterShape {
            nodes,
            voters: if nodes < 5 { 3 } else { voters },
            zones: common.zones.unwrap_or(self.zones),
            log_entries,
            log_entries_kept: self.log_entries_kept.min(log_entries / 5),
            fetch_bytes_min: common.fetch_bytes_min.unwrap_or(self.fetch_bytes_min),
            ..self
        }
    }

    /// The voters that a partition has once the cluster has converged.
    pub fn voters_of(&self, partition: u64) -> u64 {
        if partition == 0 && self.nodes >= 5 {
            return 5;
        }
        self.voters.min(self.nodes)
    }

    /// Whether a converged cluster survives the loss of any two nodes.
    pub fn survives_two(&self) -> bool {
        self.voters == 5
    }

    /// The zone of the controller at a position, if there are zones.
    pub fn zone(&self, position: usize) -> Option<String> {
        let index = (position as u64).checked_rem(self.zones)?;
        Some(format!("zone-{}", index + 1))
    }
}

impl fmt::Display for ClusterShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClusterShape {
            nodes,
            voters,
            zones,
            replace_after_ms: _,
            log_entries,
            log_entries_kept,
            fetch_bytes_min,
            secure,
            archive: _,
            balancer: _,
            members: _,
        } = self;
        let secure = if *secure {
            " with TLS and authorization"
        } else {
            ""
        };
        let zones = match zones {
            0 => String::new(),
            zones => format!(" in {zones} zones"),
        };
        write!(
            f,
            "{nodes} nodes{zones}{secure}, {voters} voters, logs truncated after {log_entries} entries to {log_entries_kept}, \
             states of {fetch_bytes_min} bytes or more fetched from the repository"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        common_options: CommonOptions,
    }

    fn common_options(args: &[&str]) -> CommonOptions {
        Arguments::parse_from([&["test"], args].concat()).common_options
    }

    #[test]
    fn five_voters_need_five_nodes() {
        for seed in 0..20 {
            let five = ClusterShape::from_seed(&common_options(&["--voters", "5"]), seed);
            assert_eq!((five.nodes, five.voters_of(0), five.voters_of(1)), (5, 5, 5));
            let small = ClusterShape::from_seed(&common_options(&["--nodes", "4"]), seed);
            assert_eq!((small.voters_of(0), small.voters_of(1)), (3, 3));
            assert!(!small.survives_two());
        }
        let large = ClusterShape::with_defaults(&common_options(&["--nodes", "6"]));
        assert_eq!((large.voters_of(0), large.voters_of(1)), (5, 3));
    }

    #[test]
    fn seeds_cover_all_settings_and_flags_override_them() {
        let defaults = common_options(&[]);
        let shapes: Vec<ClusterShape> = (0..100)
            .map(|seed| ClusterShape::from_seed(&defaults, seed))
            .collect();
        let kinds =
            |field: fn(&ClusterShape) -> u64| shapes.iter().map(field).collect::<BTreeSet<u64>>().len();
        assert_eq!(kinds(|shape| shape.nodes), 2);
        assert_eq!(kinds(|shape| shape.voters), 2);
        assert_eq!(kinds(|shape| shape.zones), 2);
        assert_eq!(kinds(|shape| shape.log_entries), 3);
        assert_eq!(kinds(|shape| shape.fetch_bytes_min), 2);
        assert!(
            shapes
                .iter()
                .all(|shape| shape.log_entries_kept < shape.log_entries)
        );
        assert_eq!(
            ClusterShape::from_seed(&defaults, 7),
            ClusterShape::from_seed(&defaults, 7)
        );

        let overridden = common_options(&["--nodes", "4", "--log-entries", "10", "--fetch-bytes-min", "5"]);
        for shape in (0..20)
            .map(|seed| ClusterShape::from_seed(&overridden, seed))
            .chain([ClusterShape::with_defaults(&overridden)])
        {
            assert_eq!(
                (shape.nodes, shape.log_entries, shape.fetch_bytes_min),
                (4, 10, 5)
            );
            assert!(shape.log_entries_kept < 10, "a controller would reject it");
        }
        // The reproduction command contains exactly the overrides of the original run.
        assert!(!defaults.to_args(7).contains(&"--nodes".to_owned()));
        let args = overridden.to_args(7);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        assert_eq!(
            ClusterShape::from_seed(&common_options(&args), 7),
            ClusterShape::from_seed(&overridden, 7)
        );
    }
}
