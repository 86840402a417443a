//! Polls the leader of each partition throughout a run, for display on the pages of findings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::page::Band;
use env::Clock;
use holdfast_client::{Client, Credentials, Options};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use types::Slot;
use workload::Workload;

/// Id of the meta partition.
const META: u32 = 0;
/// Time between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// One line of `leaders.jsonl`: the period in which a node was observed as a partition's leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderPeriod {
    /// The partition.
    pub partition: u32,
    /// The leader's node id.
    pub node: u64,
    /// The Raft term.
    pub term: u64,
    /// First observation, on the same clock as the histories.
    pub from_ms: u64,
    /// Last observation.
    pub to_ms: u64,
}

impl LeaderPeriod {
    /// Converts the period to a band on a timeline page.
    pub fn band(&self) -> Band {
        Band {
            from_ns: self.from_ms * 1_000_000,
            to_ns: self.to_ms * 1_000_000,
            text: format!("node {} led in term {}", self.node, self.term),
        }
    }
}

/// First and last observation of each `(partition, term, node)`. The periods can overlap, because a deposed
/// leader may still believe that it leads.
#[derive(Debug, Default)]
struct LeaderObservations(BTreeMap<(u32, u64, u64), (u64, u64)>);

impl LeaderObservations {
    fn add(&mut self, now: Duration, partition: u32, term: u64, node: u64) {
        let now_ms = now.as_millis() as u64;
        let span = self.0.entry((partition, term, node)).or_insert((now_ms, now_ms));
        *span = (span.0.min(now_ms), span.1.max(now_ms));
    }

    fn all(&self) -> Vec<LeaderPeriod> {
        let all = self.0.iter();
        all.map(|((partition, term, node), (from_ms, to_ms))| LeaderPeriod {
            partition: *partition,
            node: *node,
            term: *term,
            from_ms: *from_ms,
            to_ms: *to_ms,
        })
        .collect()
    }
}

/// Polls for leaders until it is dropped.
pub struct LeaderMonitor {
    client: Client,
    observed: Arc<Mutex<LeaderObservations>>,
    pollers: Vec<JoinHandle<()>>,
}

impl LeaderMonitor {
    /// Starts polling each controller separately, because an isolated one has a different view than the
    /// others.
    pub fn watch(
        endpoints: &[String],
        credentials: &Credentials,
        clock: Arc<dyn Clock>,
    ) -> Result<LeaderMonitor> {
        let client = |endpoints: &[String]| {
            Client::with_credentials(endpoints, Options::default(), credentials.clone())
                .context("cannot create a client")
        };
        let observed = Arc::new(Mutex::new(LeaderObservations::default()));
        let pollers = endpoints.iter().map(|endpoint| {
            let one = client(std::slice::from_ref(endpoint))?;
            Ok(tokio::spawn(poll_leaders(one, clock.clone(), observed.clone())))
        });
        Ok(LeaderMonitor {
            client: client(endpoints)?,
            pollers: pollers.collect::<Result<_>>()?,
            observed,
        })
    }

    /// All leaders observed so far.
    pub fn observed(&self) -> Vec<LeaderPeriod> {
        self.observed.lock().all()
    }

    /// Looks up the partition that each workload uses.
    pub async fn partitions(&self, workloads: &[Arc<dyn Workload>]) -> Result<BTreeMap<String, u32>> {
        let map = self.client.map().await.context("cannot fetch the cluster map")?;
        let partition = |workload: &Arc<dyn Workload>| {
            if workload.uses_meta_partition() {
                return Some(META);
            }
            let slot = u32::from(Slot::of_namespace(workload.namespace()).0);
            let mut ranges = map.slots.iter();
            let range = ranges.find(|range| (range.first..=range.last).contains(&slot))?;
            Some(range.partition)
        };
        let known = workloads
            .iter()
            .filter_map(|workload| Some((workload.name().to_owned(), partition(workload)?)));
        Ok(known.collect())
    }
}

impl Drop for LeaderMonitor {
    fn drop(&mut self) {
        self.pollers.iter().for_each(JoinHandle::abort);
    }
}

async fn poll_leaders(client: Client, clock: Arc<dyn Clock>, observed: Arc<Mutex<LeaderObservations>>) {
    loop {
        // Errors are expected under faults. The next poll retries.
        if let Ok(Ok(partitions)) = tokio::time::timeout(POLL_TIMEOUT, client.partitions(&[])).await {
            let now = clock.now();
            let mut observed = observed.lock();
            for partition in partitions.iter().filter(|it| it.leader_node != 0) {
                observed.add(now, partition.id, partition.term, partition.leader_node);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observations_of_one_leader_merge_into_one_band() {
        let mut observed = LeaderObservations::default();
        let observations = [
            (100, 1, 5, 1),
            (100, 2, 4, 3),
            (350, 1, 5, 1),
            (900, 1, 6, 2),
            // The deposed leader has not noticed yet.
            (1100, 1, 5, 1),
            (1300, 1, 6, 2),
            (1300, 2, 4, 3),
        ];
        for (ms, partition, term, node) in observations {
            observed.add(Duration::from_millis(ms), partition, term, node);
        }
        let found: Vec<String> = observed
            .all()
            .iter()
            .map(|period| format!("{} {:?}", period.partition, period.band()))
            .collect();
        let band = |from_ms: u64, to_ms: u64, text: &str| Band {
            from_ns: from_ms * 1_000_000,
            to_ns: to_ms * 1_000_000,
            text: text.to_owned(),
        };
        let expected = [
            (1, band(100, 1100, "node 1 led in term 5")),
            (1, band(900, 1300, "node 2 led in term 6")),
            (2, band(100, 1300, "node 3 led in term 4")),
        ];
        assert_eq!(
            found,
            expected.map(|(partition, band)| format!("{partition} {band:?}"))
        );
    }
}
