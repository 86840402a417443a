//! Probers. For each partition, one repeatedly puts a small key and another reads it, both through the
//! `holdfast-client` crate. They record when each response arrives.
//!
//! An outstanding request delays the next one only briefly. Otherwise a single request lost with its leader
//! would look like a pause of the whole partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use env::{Clock, SystemClock};
use holdfast_client::{Client, Options};
use parking_lot::Mutex;
use proto::v1::SlotRange;
use serde::Serialize;
use testkit::Wait;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use types::Slot;

/// How long an outstanding request delays the next one.
const MAX_REQUEST_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of outstanding requests per prober.
const MAX_IN_FLIGHT: usize = 24;
/// Number of responses after which a prober counts as making progress.
const MIN_RESPONSES: usize = 10;
/// How long the probers may take to get their first responses.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the probers' progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between reads through a node that may be a deposed leader.
const STALE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of stale reads reported per prober.
const MAX_REPORTED_STALE_READS: usize = 3;
/// The key that is written and read.
const KEY: &str = "probe";

/// The operation that a prober sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeOp {
    /// A put of the key.
    Put,
    /// A linearizable read of the key.
    Read,
}

impl ProbeOp {
    /// The plural name, for reports.
    pub fn name(self) -> &'static str {
        match self {
            ProbeOp::Put => "puts",
            ProbeOp::Read => "reads",
        }
    }
}

/// A prober's request interval and timeout.
#[derive(Debug, Clone, Copy)]
pub struct ProbeTiming {
    /// Interval between requests.
    pub interval: Duration,
    /// Request timeout.
    pub timeout: Duration,
}

/// What a prober observed. Times are in nanoseconds.
#[derive(Debug, Clone, Default)]
pub struct ProbeObservations {
    /// Arrival time of each response, in ascending order.
    pub responded_ns: Vec<u64>,
    /// Latency of each of those responses.
    pub latency_ns: Vec<u64>,
    /// Time and error of each failed request.
    pub failed: Vec<(u64, String)>,
    /// Responses with a revision older than a put that was acknowledged before the request was sent.
    pub stale: Vec<String>,
}

/// Sends one kind of operation to one partition.
#[derive(Clone)]
struct Prober {
    partition: u32,
    op: ProbeOp,
    kv: etcd_client::Client,
    timing: ProbeTiming,
    clock: Arc<SystemClock>,
    /// Highest revision acknowledged for any put to the partition.
    newest: Arc<AtomicI64>,
    observed: Arc<Mutex<ProbeObservations>>,
}

/// All probers of a round. They stop when it is dropped.
pub struct Probers {
    clock: Arc<SystemClock>,
    timing: ProbeTiming,
    /// The probed partitions, each with its namespace.
    namespace_per_partition: Vec<(u32, String)>,
    probers: Vec<Prober>,
    /// Probers that read through a possibly deposed leader. Only stale reads count against them, not pauses.
    stale_checkers: Vec<Prober>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Probers {
    /// Starts a writer and a reader for each `(partition, namespace)` and waits for their first responses.
    pub async fn begin(
        namespaces: &[(u32, String)],
        endpoints: &[String],
        pace: ProbeTiming,
        clock: Arc<SystemClock>,
    ) -> Result<Probers> {
        let mut all = Probers {
            clock,
            timing: pace,
            namespace_per_partition: namespaces.to_vec(),
            probers: Vec::new(),
            stale_checkers: Vec::new(),
            stop: Arc::default(),
            tasks: JoinSet::new(),
        };
        for (at, (partition, namespace)) in namespaces.iter().enumerate() {
            let options = Options {
                first: at,
                ..Options::default()
            };
            let puts = Prober {
                partition: *partition,
                op: ProbeOp::Put,
                kv: Client::new(endpoints, options)?.kv(namespace).await?,
                timing: pace,
                clock: all.clock.clone(),
                newest: Arc::default(),
                observed: Arc::default(),
            };
            let reads = Prober {
                op: ProbeOp::Read,
                observed: Arc::default(),
                ..puts.clone()
            };
            // Stagger the probers over the interval.
            let each = pace.interval / namespaces.len() as u32;
            let delay = each * at as u32;
            all.start(&puts, delay);
            all.start(&reads, delay + each / 2);
            all.probers.extend([puts, reads]);
        }
        if all.wait_for_responses(0, START_TIMEOUT).await {
            Ok(all)
        } else {
            bail!("the probers get no responses even before the fault is injected")
        }
    }

    /// Also reads each partition through `endpoint`. That node need not respond, but must never return stale
    /// data.
    pub async fn check_stale_reads(&mut self, endpoint: &str) -> Result<()> {
        let pace = ProbeTiming {
            interval: STALE_CHECK_INTERVAL,
            ..self.timing
        };
        for (target, puts) in self
            .namespace_per_partition
            .iter()
            .zip(self.probers.iter().step_by(2))
        {
            let direct = Client::new([endpoint], Options::default())?;
            self.stale_checkers.push(Prober {
                op: ProbeOp::Read,
                kv: direct.kv(&target.1).await?,
                timing: pace,
                observed: Arc::default(),
                ..puts.clone()
            });
        }
        for prober in self.stale_checkers.clone() {
            self.start(&prober, Duration::ZERO);
        }
        Ok(())
    }

    fn start(&mut self, prober: &Prober, delay: Duration) {
        let prober = prober.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::time::sleep(delay).await;
            prober.work(&stop).await;
        });
    }

    /// Waits until every prober has had several responses since `since_ns`, the last one recently. Returns
    /// false on timeout.
    pub async fn wait_for_responses(&self, since_ns: u64, limit: Duration) -> bool {
        let recent_ns = (10 * self.timing.interval + MAX_REQUEST_DELAY).as_nanos() as u64;
        let check = async || {
            let now = self.clock.now();
            let progressing = |prober: &Prober| {
                let observed = prober.observed.lock();
                let since = observed.responded_ns.partition_point(|at| *at <= since_ns);
                let last = observed.responded_ns.last().copied().unwrap_or_default();
                observed.responded_ns.len() - since >= MIN_RESPONSES
                    && last + recent_ns >= now.as_nanos() as u64
            };
            self.probers.iter().all(progressing).then_some(()).ok_or(())
        };
        Wait::up_to(limit).every(POLL_INTERVAL).retry(check).await.is_ok()
    }

    /// Stops the probers. Returns their observations by partition and operation, and the stale reads of all
    /// probers.
    pub async fn end(mut self) -> Result<(Vec<(u32, ProbeOp, ProbeObservations)>, Vec<String>)> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a prober panicked")?;
        }
        let mut stale = Vec::new();
        for prober in self.probers.iter().chain(&self.stale_checkers) {
            let found = std::mem::take(&mut prober.observed.lock().stale);
            stale.extend(found.into_iter().take(MAX_REPORTED_STALE_READS));
        }
        let observed = self.probers.iter().map(|prober| {
            let observed = std::mem::take(&mut *prober.observed.lock());
            (prober.partition, prober.op, observed)
        });
        Ok((observed.collect(), stale))
    }
}

impl Prober {
    async fn work(self, stop: &AtomicBool) {
        let mut ticks = tokio::time::interval(self.timing.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut requests = JoinSet::new();
        let mut last = Duration::ZERO;
        let mut number: u64 = 0;
        while !stop.load(Ordering::Relaxed) {
            ticks.tick().await;
            while requests.try_join_next().is_some() {}
            let held_back = !requests.is_empty() && self.clock.now() < last + MAX_REQUEST_DELAY;
            if held_back || requests.len() >= MAX_IN_FLIGHT {
                continue;
            }
            last = self.clock.now();
            number += 1;
            let prober = self.clone();
            requests.spawn(async move { prober.request(number).await });
        }
    }

    async fn request(mut self, number: u64) {
        let before = self.newest.load(Ordering::SeqCst);
        let sent_at = self.clock.now();
        let result = tokio::time::timeout(self.timing.timeout, self.revision(number)).await;
        let mut observed = self.observed.lock();
        let now_ns = self.clock.now().as_nanos() as u64;
        match result {
            Ok(Ok(revision)) => {
                observed.responded_ns.push(now_ns);
                observed.latency_ns.push(now_ns - sent_at.as_nanos() as u64);
                if revision < before {
                    let partition = self.partition;
                    let text = format!(
                        "stale read of partition {partition}: got revision {revision} after {before}"
                    );
                    observed.stale.push(text);
                }
            }
            Ok(Err(error)) => observed.failed.push((now_ns, error.to_string())),
            Err(_) => {
                let text = format!("no response within {} ms", self.timing.timeout.as_millis());
                observed.failed.push((now_ns, text));
            }
        }
    }

    /// Sends one request and returns the revision in its response header.
    async fn revision(&mut self, number: u64) -> Result<i64, etcd_client::Error> {
        let header_revision =
            |header: Option<&etcd_client::ResponseHeader>| header.map_or(0, |header| header.revision());
        match self.op {
            ProbeOp::Put => {
                let put = self.kv.put(KEY, number.to_string(), None).await?;
                let revision = header_revision(put.header());
                self.newest.fetch_max(revision, Ordering::SeqCst);
                Ok(revision)
            }
            ProbeOp::Read => Ok(header_revision(self.kv.get(KEY, None).await?.header())),
        }
    }
}

/// Finds, for each partition except the meta partition, a namespace name that hashes to one of its slots.
pub fn namespace_per_partition(slots: &[SlotRange], partitions: u32) -> Vec<(u32, String)> {
    let partition_of = |name: &str| {
        let slot = u32::from(Slot::of_namespace(name).0);
        let range = slots
            .iter()
            .find(|range| (range.first..=range.last).contains(&slot));
        range.map(|range| range.partition)
    };
    let mut namespaces: Vec<(u32, String)> = Vec::new();
    for name in (0..u32::from(types::id::SLOTS)).map(|number| format!("probe-{number}")) {
        let Some(partition) = partition_of(&name) else {
            continue;
        };
        let in_range = (1..=partitions).contains(&partition);
        if in_range && !namespaces.iter().any(|(taken, _)| *taken == partition) {
            namespaces.push((partition, name));
        }
    }
    namespaces.sort_unstable();
    namespaces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partition_gets_its_own_namespace() {
        for partitions in [1, 3, 64] {
            let width = u32::from(types::id::SLOTS).div_ceil(partitions);
            let slots: Vec<SlotRange> = (0..partitions)
                .map(|at| SlotRange {
                    first: at * width,
                    last: ((at + 1) * width).min(u32::from(types::id::SLOTS)) - 1,
                    partition: at + 1,
                })
                .collect();
            let namespaces = namespace_per_partition(&slots, partitions);
            let found: Vec<u32> = namespaces.iter().map(|(partition, _)| *partition).collect();
            assert_eq!(found, (1..=partitions).collect::<Vec<u32>>());
            for (partition, name) in &namespaces {
                let slot = u32::from(Slot::of_namespace(name).0);
                assert_eq!(slot / width + 1, *partition, "{name}");
            }
        }
        assert!(namespace_per_partition(&[], 3).is_empty());
    }
}
