//! The `[balancer]` configuration section.

use std::time::Duration;

use node::config::InvalidSetting;
use planner::reshape::ReshapePolicy;
use serde::{Deserialize, Serialize};
use types::limits::MOVES_ACTIVE;

/// `[balancer]`: when partitions are split and merged, while `holdfast partition auto` is on. Give all nodes the same
/// values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BalancerConfig {
    /// Size of a partition's keys and values, including history, above which it is split, in bytes. Only partitions
    /// below a quarter of it are merged. Default: 1073741824 (1 GiB).
    pub split_bytes: u64,
    /// Share of the time for which a leader's worker threads, or a partition's apply loop, must be busy to count as
    /// saturated, from 1 to 100. Default: 80.
    pub saturated_percent: u32,
    /// How long a partition must be too large or saturated before it is split, in milliseconds. Default: 30000.
    pub split_after_ms: u64,
    /// How long two partitions must be idle before they are merged, in milliseconds. A partition is also left alone for
    /// this long after a move has failed or was cancelled. Default: 600000 (10 minutes).
    pub merge_after_ms: u64,
    /// Number of moves in progress, manual ones included, at which the balancer starts no other, from 1 to 16.
    /// Default: 2.
    pub max_moves: usize,
}

impl Default for BalancerConfig {
    fn default() -> BalancerConfig {
        BalancerConfig {
            split_bytes: 1 << 30,
            saturated_percent: 80,
            split_after_ms: 30_000,
            merge_after_ms: 600_000,
            max_moves: 2,
        }
    }
}

impl BalancerConfig {
    /// Returns the invalid settings.
    pub fn validate(&self) -> Vec<InvalidSetting> {
        const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
        let ranges = [
            ("split_bytes", self.split_bytes, 1024..=1 << 50),
            ("saturated_percent", self.saturated_percent.into(), 1..=100),
            ("split_after_ms", self.split_after_ms, 1000..=WEEK_MS),
            ("merge_after_ms", self.merge_after_ms, 1000..=WEEK_MS),
            ("max_moves", self.max_moves as u64, 1..=MOVES_ACTIVE as u64),
        ];
        let invalid = ranges
            .into_iter()
            .filter(|(_, value, range)| !range.contains(value));
        invalid
            .map(|(key, value, range)| InvalidSetting {
                key: format!("balancer.{key}"),
                text: format!(
                    "must be between {} and {}, got {value}",
                    range.start(),
                    range.end()
                ),
            })
            .collect()
    }

    pub(super) fn policy(&self) -> ReshapePolicy {
        ReshapePolicy {
            split_bytes: self.split_bytes,
            saturated_percent: self.saturated_percent,
            split_after_ms: self.split_after_ms,
            merge_after_ms: self.merge_after_ms,
            max_moves: self.max_moves,
        }
    }

    /// The interval between samples of the load. A split is decided on several.
    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis((self.split_after_ms / 3).min(5000))
    }
}
