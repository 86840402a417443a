//! Background clients that write and read while a test injects faults. They record acknowledged writes, so
//! that the test can check for lost ones, and failed requests, for tests in which none may fail.
//!
//! Each key has a single writer and holds an increasing number. A read during the load must return exactly
//! the last acknowledged number, and the final check must find at least that number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etcd_client::proto::{PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeResponse};
use futures::future::join_all;
use holdfast_client::{NewNamespace, Options};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::Status;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::raw::{RawClient, never_sent};

/// The namespaces that the load writes to. With 2, 4 or 6 partitions, each partition holds at least one.
pub const NAMESPACES: [&str; 6] = ["default", "alpha", "north", "gamma", "omega", "south"];

/// Timeout for one request. The outcome of a write that times out is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a node may take to start serving, before and after the load.
const SERVING_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum interval between a client's connection attempts, so that it does not starve restarting nodes.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between the writes of one client of a light load.
const LIGHT_PAUSE: Duration = Duration::from_millis(50);
/// The number of keys that a client cycles through in one round.
const KEYS: u64 = 50;
/// The number of writes per read.
const READ_EVERY: u64 = 4;

/// The last acknowledged number, by namespace and key.
pub type Acknowledged = BTreeMap<(&'static str, String), u64>;

/// A running workload. Each client has its own keys and moves to the next endpoint after a failure.
pub struct Load {
    shared: Arc<Shared>,
    running: JoinHandle<Result<Acknowledged>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    /// The clients do not pause until this many writes are acknowledged.
    goal: AtomicU64,
    failed: Mutex<Vec<String>>,
    stale_reads: Mutex<Vec<String>>,
}

impl Load {
    /// Starts `clients` clients, spread across the endpoints, that write as fast as they can.
    pub fn start(endpoints: Vec<String>, clients: usize) -> Load {
        Load::start_with_goal(endpoints, clients, u64::MAX)
    }

    /// Like [`Load::start`], but the clients pause between writes, except during [`Load::progress`]. A test that
    /// waits for timers then leaves the CPUs to others.
    pub fn start_light(endpoints: Vec<String>, clients: usize) -> Load {
        Load::start_with_goal(endpoints, clients, 0)
    }

    fn start_with_goal(endpoints: Vec<String>, clients: usize, goal: u64) -> Load {
        let shared = Arc::new(Shared {
            goal: AtomicU64::new(goal),
            ..Shared::default()
        });
        let load = run(endpoints, clients, shared.clone());
        let running = shared.clone();
        let running = tokio::spawn(async move {
            let result = load.await;
            if let Err(error) = &result {
                running.failed.lock().push(format!("{error:#}"));
            }
            result
        });
        Load { shared, running }
    }

    /// The number of writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn progress(&self, more: u64, limit: Duration) -> Result<()> {
        let goal = self.acknowledged() + more;
        self.shared.goal.fetch_max(goal, Ordering::SeqCst);
        crate::until("more writes are acknowledged", limit, || async {
            ensure!(
                !self.running.is_finished(),
                "the load stopped unexpectedly: {:?}",
                self.failed().last()
            );
            Ok((self.acknowledged() >= goal).then_some(()))
        })
        .await
    }

    /// The errors of requests that were sent and did not succeed. A refused connection does not count.
    pub fn failed(&self) -> Vec<String> {
        self.shared.failed.lock().clone()
    }

    /// Stops the clients and returns the acknowledged writes. Panics if any read was stale.
    pub async fn finish(self) -> Result<Acknowledged> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let acknowledged = self.running.await??;
        let stale = self.shared.stale_reads.lock();
        assert!(stale.is_empty(), "stale reads: {stale:?}");
        Ok(acknowledged)
    }
}

async fn run(endpoints: Vec<String>, clients: usize, shared: Arc<Shared>) -> Result<Acknowledged> {
    create_namespaces(&endpoints)
        .await
        .context("failed to create the namespaces")?;
    let clients = (0..clients).map(|n| tokio::spawn(run_worker(n, endpoints.clone(), shared.clone())));
    let mut all = Acknowledged::new();
    for result in join_all(clients).await {
        all.extend(result?);
    }
    Ok(all)
}

/// Creates the namespaces and waits until every node serves them.
async fn create_namespaces(endpoints: &[String]) -> Result<()> {
    let options = Options {
        timeout: SERVING_TIMEOUT,
        ..Options::default()
    };
    let cluster = holdfast_client::Client::new(endpoints, options)?;
    for name in NAMESPACES.into_iter().filter(|name| *name != "default") {
        cluster.put_namespace(NewNamespace::named(name)).await?;
    }
    for endpoint in endpoints {
        let raw = connect(endpoint).await?;
        for name in NAMESPACES {
            crate::until("the namespace is served", SERVING_TIMEOUT, || {
                let mut raw = raw.clone();
                async move { Ok(Some(get(&mut raw, name, "load/").await?)) }
            })
            .await?;
        }
    }
    Ok(())
}

/// Connects to a node, which may still be starting.
async fn connect(endpoint: &str) -> Result<RawClient> {
    crate::until("the node accepts connections", SERVING_TIMEOUT, || async {
        Ok(Some(RawClient::connect(endpoint).await?))
    })
    .await
}

async fn put(raw: &mut RawClient, namespace: &'static str, key: &str, number: u64) -> Result<(), Status> {
    let message = PbPutRequest {
        key: key.into(),
        value: number.to_string().into(),
        ..PbPutRequest::default()
    };
    let _: PbPutResponse = raw
        .call_in(Some(namespace), "/etcdserverpb.KV/Put", message)
        .await?;
    Ok(())
}

/// The number stored under `key`, or 0 if the key does not exist.
async fn get(raw: &mut RawClient, namespace: &'static str, key: &str) -> Result<u64, Status> {
    let message = PbRangeRequest {
        key: key.into(),
        ..PbRangeRequest::default()
    };
    let found: PbRangeResponse = raw
        .call_in(Some(namespace), "/etcdserverpb.KV/Range", message)
        .await?;
    let value = found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value));
    Ok(value.and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// The state of one client: the keys that only it writes, and their last acknowledged numbers.
struct Worker {
    n: usize,
    number: u64,
    /// Part of every key, incremented after a failure. A failed write may still be applied later, so its key
    /// is not reused.
    round: u64,
    last: Acknowledged,
    shared: Arc<Shared>,
}

async fn run_worker(n: usize, endpoints: Vec<String>, shared: Arc<Shared>) -> Acknowledged {
    let mut worker = Worker {
        n,
        number: 0,
        round: 0,
        last: Acknowledged::new(),
        shared,
    };
    let mut at = n;
    let mut attempts = interval(RECONNECT_INTERVAL);
    attempts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !worker.is_stopped() {
        attempts.tick().await;
        let endpoint = &endpoints[at % endpoints.len()];
        at += 1;
        let Ok(Ok(mut raw)) = timeout(REQUEST_TIMEOUT, RawClient::connect(endpoint)).await else {
            continue;
        };
        while !worker.is_stopped() {
            match timeout(REQUEST_TIMEOUT, worker.step(&mut raw)).await {
                Ok(Ok(())) if worker.has_reached_goal() => sleep(LIGHT_PAUSE).await,
                Ok(Ok(())) => {}
                Ok(Err(status)) if never_sent(&status) => break,
                Ok(Err(status)) => {
                    worker.fail(format!("{endpoint}: {status:?}"));
                    break;
                }
                Err(_) => {
                    worker.fail(format!("{endpoint}: no response within {REQUEST_TIMEOUT:?}"));
                    break;
                }
            }
        }
    }
    worker.last
}

impl Worker {
    fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::SeqCst)
    }

    fn has_reached_goal(&self) -> bool {
        self.shared.acknowledged.load(Ordering::SeqCst) >= self.shared.goal.load(Ordering::SeqCst)
    }

    fn fail(&mut self, text: String) {
        self.round += 1;
        self.shared.failed.lock().push(text);
    }

    /// Performs one write and, every few writes, reads it back.
    async fn step(&mut self, raw: &mut RawClient) -> Result<(), Status> {
        self.number += 1;
        let number = self.number;
        let namespace = NAMESPACES[number as usize % NAMESPACES.len()];
        let key = format!("load/{}/{}/{}", self.n, self.round, number % KEYS);
        put(raw, namespace, &key, number).await?;
        self.last.insert((namespace, key.clone()), number);
        self.shared.acknowledged.fetch_add(1, Ordering::SeqCst);
        if number.is_multiple_of(READ_EVERY) {
            let found = get(raw, namespace, &key).await?;
            if found != number {
                let text = format!("{namespace} {key}: wrote {number}, read {found}");
                self.shared.stale_reads.lock().push(text);
            }
        }
        Ok(())
    }
}

/// Asserts that one node has every acknowledged write, or a later unacknowledged write to the same key.
pub async fn assert_present(endpoint: &str, acknowledged: &Acknowledged) -> Result<()> {
    let mut found = Acknowledged::new();
    let raw = connect(endpoint).await?;
    for namespace in NAMESPACES {
        let message = PbRangeRequest {
            key: "load/".into(),
            range_end: "load0".into(),
            ..PbRangeRequest::default()
        };
        // The node may still be catching up. Only errors are retried; the first response is checked.
        let all: PbRangeResponse = crate::until("the node serves the keys", SERVING_TIMEOUT, || {
            let mut raw = raw.clone();
            let message = message.clone();
            async move {
                let path = "/etcdserverpb.KV/Range";
                Ok(Some(
                    raw.call_in::<_, PbRangeResponse>(Some(namespace), path, message)
                        .await?,
                ))
            }
        })
        .await?;
        for kv in all.kvs {
            let number = String::from_utf8_lossy(&kv.value).parse()?;
            found.insert((namespace, String::from_utf8(kv.key)?), number);
        }
    }
    for ((namespace, key), number) in acknowledged {
        let actual = found.get(&(*namespace, key.clone())).copied().unwrap_or(0);
        let text = format_args!("{namespace} {key}: acknowledged {number}, found {actual} at {endpoint}");
        assert!(actual >= *number, "{text}");
    }
    Ok(())
}

/// Incompressible bytes, determined by the seed.
pub fn random_bytes(seed: u64, bytes: usize) -> Vec<u8> {
    // This crate is not optimised, so each step yields as many bytes as it can.
    let mut random = Vec::with_capacity(bytes + size_of::<u128>());
    let seed = xxh3_64(&seed.to_le_bytes());
    while random.len() < bytes {
        let block = xxh3_128_with_seed(&random.len().to_le_bytes(), seed);
        random.extend_from_slice(&block.to_le_bytes());
    }
    random.truncate(bytes);
    random
}
