//! The load generator. Clients share a pool of connections and send requests in a closed loop or on a
//! schedule. Connections are assigned to endpoints round-robin, starting with the first, in the same way for
//! all systems.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use hdrhistogram::Histogram;
use holdfast_tls::Tls;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::LocalSet;
use tokio::time::{Instant, Interval, interval_at, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::kv::{Connection, KeepAliveStream, WatchStream};

/// Connections that the clients share.
pub const CONNECTIONS: usize = 16;
/// Default value size.
pub const VALUE_BYTES: usize = 256;
/// Default number of distinct keys.
pub const KEYS: u64 = 10_000;
/// Keys per range read, and per transaction when filling.
const RANGE: u64 = 100;
/// Number of leases in the keep-alive load.
const LEASES: i64 = 10_000;
const LEASE_SECONDS: i64 = 3600;
/// How long a load runs before measuring starts.
pub const WARM_UP: Duration = Duration::from_millis(700);
/// Clients in a steady load. There are enough that no request has to wait for its client's previous one.
const STEADY_CLIENTS: usize = 256;
/// Maximum number of watch streams per connection.
const STREAMS_PER_CONNECTION: usize = 500;
/// How long to wait for the next successful response after a load ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than any measurement.
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// What each client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Operation {
    /// Write one key.
    Put,
    /// Read one key, linearizably.
    Get,
    /// Read one key from the local replica.
    GetSerializable,
    /// 90 % linearizable reads and 10 % writes.
    Mixed,
    /// Compare-and-swap on a key that only this client writes.
    Swap,
    /// Write eight keys in one transaction.
    PutEight,
    /// Read a hundred consecutive keys.
    Range,
    /// Keep one of many leases alive.
    KeepAlive,
}

/// The definition of a load.
#[derive(Debug, Clone)]
pub struct Load {
    /// What each client does.
    pub operation: Operation,
    /// Number of clients.
    pub clients: usize,
    /// Number of watchers that watch all keys during the load.
    pub watchers: usize,
    /// Namespaces over which the clients are spread. Empty means the default namespace.
    pub namespaces: Vec<String>,
    /// Number of distinct keys per namespace.
    pub keys: u64,
    /// Value size.
    pub value_bytes: usize,
    /// When requests are sent.
    pub timing: Timing,
    /// The clients' certificate, if the system uses TLS.
    pub tls: Option<Tls>,
    /// See [`Connection::with_tonic`].
    pub uses_tonic: bool,
}

/// When clients send their requests. In an open loop, latency counts from the scheduled time, which avoids
/// coordinated omission.
#[derive(Debug, Clone, Copy)]
pub enum Timing {
    /// Closed loop: each client sends a request when its previous one completes.
    Closed,
    /// Open loop at this total rate per second, with evenly staggered clients.
    Steady(f64),
    /// Open loop at this total rate per second, with all clients sending simultaneously.
    Bursts(f64),
}

impl Load {
    /// A closed-loop load on the default namespace.
    pub fn closed_loop(operation: Operation, clients: usize) -> Load {
        Load {
            operation,
            clients,
            watchers: 0,
            namespaces: Vec::new(),
            keys: KEYS,
            value_bytes: VALUE_BYTES,
            timing: Timing::Closed,
            tls: None,
            uses_tonic: false,
        }
    }

    /// Spreads the load over several namespaces and divides its keys among them.
    pub fn over(self, namespaces: Vec<String>) -> Load {
        Load {
            keys: self.keys.div_ceil(namespaces.len().max(1) as u64),
            namespaces,
            ..self
        }
    }

    /// The request schedule of one client, or `None` in a closed loop.
    fn schedule(&self, client: usize, start: Instant) -> Option<Interval> {
        let (rate, offset) = match self.timing {
            Timing::Closed => return None,
            Timing::Steady(rate) => (rate, client),
            Timing::Bursts(rate) => (rate, 0),
        };
        let time_of = |requests: usize| Duration::from_secs_f64(requests as f64 / rate);
        Some(interval_at(start + time_of(offset), time_of(self.clients)))
    }
}

/// The result of a load.
#[derive(Debug, Clone, Copy)]
pub struct LoadResult {
    /// Successful requests per second.
    pub rate: f64,
    /// Median latency, milliseconds.
    pub p50_ms: f64,
    /// 99th percentile of the latency, milliseconds.
    pub p99_ms: f64,
    /// Requests that were rejected or failed.
    pub errors: u64,
    /// Total successful requests, including those of the warm-up.
    pub responses: u64,
}

struct Recorder {
    latency_us: Histogram<u64>,
    errors: u64,
    responses: u64,
    counts_from: Instant,
    ends: Instant,
}

impl Recorder {
    /// Creates a recorder that starts measuring after the warm-up.
    fn new() -> anyhow::Result<Rc<RefCell<Recorder>>> {
        let counts_from = Instant::now() + WARM_UP;
        Ok(Rc::new(RefCell::new(Recorder {
            latency_us: histogram()?,
            errors: 0,
            responses: 0,
            counts_from,
            ends: counts_from + NEVER,
        })))
    }

    fn measured(&self) -> LoadResult {
        let ms = |quantile: f64| self.latency_us.value_at_quantile(quantile) as f64 / 1000.0;
        let length = self.ends.duration_since(self.counts_from);
        LoadResult {
            rate: self.latency_us.len() as f64 / length.as_secs_f64(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            errors: self.errors,
            responses: self.responses,
        }
    }

    /// Records the outcome of one request.
    fn record(&mut self, from: Instant, now: Instant, ok: bool) {
        self.responses += u64::from(ok);
        self.errors += u64::from(!ok);
        if ok && from >= self.counts_from {
            self.latency_us
                .saturating_record(now.saturating_duration_since(from).as_micros() as u64);
        }
    }
}

/// A new histogram of microseconds.
pub fn histogram() -> anyhow::Result<Histogram<u64>> {
    Histogram::new_with_bounds(1, 120_000_000, 3).context("create a histogram")
}

/// The key with this number.
pub fn key(number: u64) -> Vec<u8> {
    format!("bench/{number:012}").into_bytes()
}

/// A random, incompressible value.
pub fn value(random: &mut SmallRng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random.fill(&mut bytes[..]);
    bytes
}

/// Opens `count` connections, round-robin over `endpoints`.
pub async fn connect(endpoints: &[String], count: usize) -> anyhow::Result<Vec<Connection>> {
    connect_with(endpoints, count, None).await
}

async fn connect_with(
    endpoints: &[String],
    count: usize,
    tls: Option<&Tls>,
) -> anyhow::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for index in 0..count {
        connections.push(Connection::open_with(&endpoints[index % endpoints.len()], tls).await?);
    }
    Ok(connections)
}

/// Writes each of the first `keys` keys once.
pub async fn fill(endpoints: &[String], keys: u64) -> anyhow::Result<()> {
    fill_with(endpoints, keys, None).await
}

/// Like [`fill`], with TLS if it is given.
pub async fn fill_with(endpoints: &[String], keys: u64, tls: Option<&Tls>) -> anyhow::Result<()> {
    let connections = connect_with(endpoints, CONNECTIONS, tls).await?;
    let mut tasks = Vec::new();
    for (part, mut connection) in connections.into_iter().enumerate() {
        tasks.push(async move {
            let mut random = SmallRng::seed_from_u64(part as u64);
            for first in (0..keys).step_by(RANGE as usize).skip(part).step_by(CONNECTIONS) {
                let pairs = (first..keys.min(first + RANGE))
                    .map(|number| (key(number), value(&mut random, VALUE_BYTES)));
                connection.put_all(pairs.collect()).await.context("fill keys")?;
            }
            anyhow::Ok(())
        });
    }
    futures::future::try_join_all(tasks).await?;
    Ok(())
}

/// Grants the leases of the keep-alive load.
pub async fn grant(endpoints: &[String]) -> anyhow::Result<()> {
    let connections = connect(endpoints, CONNECTIONS).await?;
    let tasks = connections
        .into_iter()
        .enumerate()
        .map(async |(part, mut connection)| {
            for id in (1 + part as i64..=LEASES).step_by(CONNECTIONS) {
                connection
                    .grant(id, LEASE_SECONDS)
                    .await
                    .context("grant leases")?;
            }
            anyhow::Ok(())
        });
    futures::future::try_join_all(tasks).await.map(drop)
}

/// Runs one load.
pub async fn run(endpoints: &[String], load: &Load, length: Duration) -> anyhow::Result<LoadResult> {
    Ok(run_during(endpoints, load, async { sleep(length).await })
        .await?
        .1)
}

/// Sends `rate` puts per second for as long as `work` runs.
pub async fn run_steady_puts<T>(
    endpoints: &[String],
    rate: f64,
    work: impl Future<Output = T>,
) -> anyhow::Result<(T, LoadResult)> {
    let load = Load {
        timing: Timing::Steady(rate),
        ..Load::closed_loop(Operation::Put, STEADY_CLIENTS)
    };
    run_during(endpoints, &load, work).await
}

/// Runs a load for as long as `work` runs. `work` starts after the warm-up.
pub async fn run_during<T>(
    endpoints: &[String],
    load: &Load,
    work: impl Future<Output = T>,
) -> anyhow::Result<(T, LoadResult)> {
    let mut connections = connect_with(endpoints, CONNECTIONS.min(load.clients), load.tls.as_ref()).await?;
    if load.uses_tonic {
        connections =
            futures::future::try_join_all(connections.into_iter().map(Connection::with_tonic)).await?;
    }
    let local = LocalSet::new();
    let watches = watch(endpoints, load.watchers).await?;
    let recorder = Recorder::new()?;
    let start = Instant::now();
    let receive = |changes| AbortOnDropHandle::new(local.spawn_local(receive_events(changes)));
    let watches: Vec<_> = watches.into_iter().map(receive).collect();
    for number in 0..load.clients {
        let connection = &connections[number % connections.len()];
        let client = Client {
            connection: match load.namespaces.get(number % load.namespaces.len().max(1)) {
                Some(name) => connection.in_namespace(name)?,
                None => connection.clone(),
            },
            load: load.clone(),
            random: SmallRng::from_os_rng(),
            own_key: key(load.keys + number as u64),
            revision: None,
            keep_alive_stream: None,
        };
        local.spawn_local(client.run(load.schedule(number, start), recorder.clone()));
    }
    let counts_from = recorder.borrow().counts_from;
    local.run_until(sleep_until(counts_from)).await;
    let output = local.run_until(work).await;
    recorder.borrow_mut().ends = Instant::now();
    drop(watches);
    drain(local, || recorder.borrow().responses).await?;
    let measured = recorder.borrow().measured();
    Ok((output, measured))
}

/// Waits for the clients while their `responses` increase. In an open loop, a slow system leaves them a long backlog.
async fn drain(clients: impl Future<Output = ()>, responses: impl Fn() -> u64) -> anyhow::Result<()> {
    let mut clients = std::pin::pin!(clients);
    loop {
        let before = responses();
        if timeout(DRAIN_TIMEOUT, &mut clients).await.is_ok() {
            return Ok(());
        }
        anyhow::ensure!(
            responses() > before,
            "no outstanding request succeeded for {DRAIN_TIMEOUT:?}"
        );
    }
}

/// Opens `watchers` watch streams on all keys. Dropping them ends the watches.
async fn watch(endpoints: &[String], watchers: usize) -> anyhow::Result<Vec<WatchStream>> {
    let count = CONNECTIONS
        .max(watchers.div_ceil(STREAMS_PER_CONNECTION))
        .min(watchers);
    let connections = connect(endpoints, count).await?;
    let mut watches = Vec::new();
    for mut connection in connections.into_iter().cycle().take(watchers) {
        watches.push(connection.watch(key(0), b"bench0".to_vec()).await?);
    }
    Ok(watches)
}

async fn receive_events(mut changes: WatchStream) {
    while let Ok(Some(_)) = changes.message().await {}
}

/// One client of a load.
struct Client {
    connection: Connection,
    load: Load,
    random: SmallRng,
    /// A key that no other client writes.
    own_key: Vec<u8>,
    /// The `mod_revision` of that key, if known.
    revision: Option<i64>,
    keep_alive_stream: Option<KeepAliveStream>,
}

impl Client {
    async fn run(mut self, mut schedule: Option<Interval>, recorder: Rc<RefCell<Recorder>>) {
        loop {
            let from = match &mut schedule {
                Some(schedule) => schedule.tick().await,
                None => Instant::now(),
            };
            if from >= recorder.borrow().ends {
                return;
            }
            let ok = self.send_request().await.is_ok();
            recorder.borrow_mut().record(from, Instant::now(), ok);
        }
    }

    async fn send_request(&mut self) -> Result<(), Status> {
        let number = self.random.random_range(0..self.load.keys);
        let writes = match self.load.operation {
            Operation::Mixed => self.random.random_range(0..10) == 0,
            operation => operation == Operation::Put,
        };
        match self.load.operation {
            _ if writes => {
                let value = self.value();
                self.connection.put(key(number), value).await.map(drop)
            }
            Operation::Put | Operation::Mixed | Operation::Get => {
                self.connection.get(key(number), false).await.map(drop)
            }
            Operation::GetSerializable => self.connection.get(key(number), true).await.map(drop),
            Operation::Swap => self.swap().await,
            Operation::PutEight => {
                let mut pairs = Vec::new();
                for next in 0..8 {
                    pairs.push((key((number + next) % self.load.keys), self.value()));
                }
                self.connection.put_all(pairs).await.map(drop)
            }
            Operation::Range => {
                let from = number.min(self.load.keys - RANGE);
                self.connection
                    .range(key(from), key(from + RANGE))
                    .await
                    .map(drop)
            }
            Operation::KeepAlive => self.keep_alive(1 + number as i64 % LEASES).await,
        }
    }

    fn value(&mut self) -> Vec<u8> {
        value(&mut self.random, self.load.value_bytes)
    }

    async fn swap(&mut self) -> Result<(), Status> {
        let revision = match self.revision.take() {
            Some(known) => known,
            None => {
                let found = self.connection.get(self.own_key.clone(), false).await?;
                found.kvs.first().map_or(0, |pair| pair.mod_revision)
            }
        };
        let value = self.value();
        let (swapped, revision) = self
            .connection
            .swap(self.own_key.clone(), revision, value)
            .await?;
        self.revision = swapped.then_some(revision);
        Ok(())
    }

    async fn keep_alive(&mut self, lease: i64) -> Result<(), Status> {
        match &mut self.keep_alive_stream {
            Some(keeping) => keeping.renew(lease).await,
            None => {
                self.keep_alive_stream = Some(self.connection.keep_alive(lease).await?);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backlog_times_out_only_without_progress() {
        let responses = std::cell::Cell::new(0);
        let backlog = async {
            let mut schedule = tokio::time::interval(DRAIN_TIMEOUT / 2);
            for count in 1..=6 {
                schedule.tick().await;
                responses.set(count);
            }
        };
        assert!(drain(backlog, || responses.get()).await.is_ok());
        assert!(drain(std::future::pending(), || 7).await.is_err());
    }
}
