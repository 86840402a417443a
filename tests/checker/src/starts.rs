//! Checks the instance starts that hosts performed, which are the orchestrator's external side effects.
//!
//! The starts of an instance have increasing numbers. Each start must be performed at most once, whichever
//! processes crash, and a host must never perform an older start after a newer one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One start of an instance, as recorded by its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// The host's id.
    pub host: u64,
    /// The service's id, which is never reused.
    pub service: u32,
    /// The instance's id within the service.
    pub instance: u64,
    /// The start number, which increases with each start of the instance.
    pub number: u64,
    /// When the instance started, in nanoseconds since the start of the history.
    pub from_ns: u64,
    /// When the instance exited, or `None` if it is still running.
    pub until_ns: Option<u64>,
}

impl Start {
    fn key(&self) -> (u32, u64) {
        (self.service, self.instance)
    }

    fn ended_by(&self, at_ns: u64) -> bool {
        self.until_ns.is_some_and(|until_ns| until_ns <= at_ns)
    }
}

/// Checks all starts of a run and describes each violation. `fault_free` means that hosts and controllers
/// were always connected, in which case an instance must never run twice concurrently.
pub fn check(starts: &[Start], fault_free: bool) -> Vec<String> {
    let mut ordered: Vec<&Start> = starts.iter().collect();
    ordered.sort_by_key(|start| (start.from_ns, start.number));
    let mut first_starts: BTreeMap<(u32, u64, u64), &Start> = BTreeMap::new();
    let mut last: BTreeMap<(u32, u64), Vec<&Start>> = BTreeMap::new();
    let mut violations = Vec::new();
    for start in ordered {
        let label = format!(
            "start {} of instance {} of service {}",
            start.number, start.instance, start.service
        );
        if let Some(first) = first_starts.insert((start.service, start.instance, start.number), start) {
            violations.push(format!(
                "{label} ran twice: on host {} and on host {}",
                first.host, start.host
            ));
        }
        let before = last.entry(start.key()).or_default();
        for old in before.iter() {
            if old.host == start.host && old.number > start.number {
                violations.push(format!(
                    "{label} ran after start {} on host {}",
                    old.number, start.host
                ));
            }
            if fault_free && !old.ended_by(start.from_ns) {
                violations.push(format!(
                    "{label} began on host {} while start {} ran on host {}",
                    start.host, old.number, old.host
                ));
            }
        }
        // Only the newest start on each host is needed.
        before.retain(|old| old.host != start.host);
        before.push(start);
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(host: u64, number: u64, from_ns: u64, until_ns: Option<u64>) -> Start {
        Start {
            host,
            service: 7,
            instance: 1,
            number,
            from_ns,
            until_ns,
        }
    }

    #[test]
    fn detects_duplicate_and_out_of_order_starts() {
        let valid = [
            start(1, 1, 10, Some(20)),
            start(1, 2, 20, None),
            start(2, 3, 50, None),
        ];
        assert_eq!(check(&valid, false), [""; 0]);
        let duplicate = [start(1, 1, 10, Some(20)), start(2, 1, 30, None)];
        assert_eq!(
            check(&duplicate, false),
            ["start 1 of instance 1 of service 7 ran twice: on host 1 and on host 2"]
        );
        // Starts are ordered by timestamp, not by their position in the list.
        let reordered = [start(1, 1, 30, None), start(1, 2, 10, Some(20))];
        assert_eq!(
            check(&reordered, false),
            ["start 1 of instance 1 of service 7 ran after start 2 on host 1"]
        );
        let elsewhere = [start(2, 2, 10, Some(20)), start(1, 1, 30, None)];
        assert_eq!(
            check(&elsewhere, false),
            [""; 0],
            "a delayed assignment on another host"
        );
    }

    #[test]
    fn overlap_is_allowed_only_under_faults() {
        let both = [start(1, 1, 10, None), start(2, 2, 30, None)];
        assert_eq!(check(&both, false), [""; 0]);
        assert_eq!(
            check(&both, true),
            ["start 2 of instance 1 of service 7 began on host 2 while start 1 ran on host 1"]
        );
    }
}
