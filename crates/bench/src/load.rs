//! So many clients over so many connections, each sending its next request when the last is answered, or when it is
//! due. The connections go round the endpoints, the leader's first, on both systems alike.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::LocalSet;
use tokio::time::{Instant, Interval, interval_at, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::kv::{Connection, KeepingAlive, Watching};

/// Connections that the clients share.
pub const CONNECTIONS: usize = 16;
/// Bytes of a value.
pub const VALUE_BYTES: usize = 256;
/// Keys that the loads go over.
pub const KEYS: u64 = 10_000;
/// Keys of one range.
const RANGE: u64 = 100;
/// Leases that are kept alive, and for how long they live otherwise.
const LEASES: i64 = 10_000;
const LEASE_SECONDS: i64 = 3600;
/// Runs before the count begins.
pub const WARM_UP: Duration = Duration::from_millis(700);
/// Who shares a steady load: enough that none of them waits for its own last answer.
const STEADY_CLIENTS: usize = 256;
/// Most watchers of one connection.
const STREAMS: usize = 500;
/// After the end of a load.
const LAST_ANSWER: Duration = Duration::from_secs(120);
/// Longer than any measurement.
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// What each client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Operation {
    /// Write one key.
    Put,
    /// Read one key, linearizably.
    Get,
    /// Read one key from whoever is asked.
    GetSerializable,
    /// Nine of ten read one key, linearizably; one writes one.
    Mixed,
    /// Write a key of its own if nobody else has since.
    Swap,
    /// Write eight keys in one transaction.
    PutEight,
    /// Read a hundred keys that follow each other.
    Range,
    /// Keep one of many leases alive.
    KeepAlive,
}

/// Who does what, and where.
#[derive(Debug, Clone)]
pub struct Load {
    /// What each client does.
    pub operation: Operation,
    /// How many there are.
    pub clients: usize,
    /// Who watches all keys meanwhile.
    pub watchers: usize,
    /// The key spaces that clients are spread over; none: the one that is meant if none is named.
    pub namespaces: Vec<String>,
    /// Keys that they go over.
    pub keys: u64,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// When they ask.
    pub timing: Timing,
}

/// When clients send their requests. Where these are due at certain times, a latency counts from then: what waits for the one
/// before it is late too.
#[derive(Debug, Clone, Copy)]
pub enum Timing {
    /// Each when its last one is answered.
    Closed,
    /// So many a second, one client after the other.
    Steady(f64),
    /// So many a second, all clients at once.
    Bursts(f64),
}

impl Load {
    /// Clients that do one thing, all in one key space.
    pub fn of(operation: Operation, clients: usize) -> Load {
        Load {
            operation,
            clients,
            watchers: 0,
            namespaces: Vec::new(),
            keys: KEYS,
            value_bytes: VALUE_BYTES,
            timing: Timing::Closed,
        }
    }

    /// The same over several key spaces, which share its keys out among them.
    pub fn over(self, namespaces: Vec<String>) -> Load {
        Load {
            keys: self.keys.div_ceil(namespaces.len().max(1) as u64),
            namespaces,
            ..self
        }
    }

    /// When the requests of one client are due.
    fn due(&self, client: usize, begins: Instant) -> Option<Interval> {
        let (rate, place) = match self.timing {
            Timing::Closed => return None,
            Timing::Steady(rate) => (rate, client),
            Timing::Bursts(rate) => (rate, 0),
        };
        let time_of = |requests: usize| Duration::from_secs_f64(requests as f64 / rate);
        Some(interval_at(begins + time_of(place), time_of(self.clients)))
    }
}

/// What was seen.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    /// Answers a second.
    pub rate: f64,
    /// Median latency, milliseconds.
    pub p50_ms: f64,
    /// Latency that one in a hundred exceeded, milliseconds.
    pub p99_ms: f64,
    /// Requests that were refused or failed.
    pub errors: u64,
    /// All answers, those of the time before it counted included.
    pub answers: u64,
    /// All that watchers were told until the end, together.
    pub events: u64,
}

struct Seen {
    latency_us: Histogram<u64>,
    errors: u64,
    answers: u64,
    events: u64,
    counts_from: Instant,
    ends: Instant,
}

impl Seen {
    /// Counts after the warm-up.
    fn new() -> anyhow::Result<Rc<RefCell<Seen>>> {
        let counts_from = Instant::now() + WARM_UP;
        Ok(Rc::new(RefCell::new(Seen {
            latency_us: histogram()?,
            errors: 0,
            answers: 0,
            events: 0,
            counts_from,
            ends: counts_from + NEVER,
        })))
    }

    fn measured(&self) -> Measured {
        let ms = |quantile: f64| self.latency_us.value_at_quantile(quantile) as f64 / 1000.0;
        let length = self.ends.duration_since(self.counts_from);
        Measured {
            rate: self.latency_us.len() as f64 / length.as_secs_f64(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            errors: self.errors,
            answers: self.answers,
            events: self.events,
        }
    }

    /// Takes what came of a request.
    fn note(&mut self, from: Instant, now: Instant, ok: bool) {
        self.answers += u64::from(ok);
        self.errors += u64::from(!ok);
        if ok && from >= self.counts_from {
            self.latency_us
                .saturating_record(now.saturating_duration_since(from).as_micros() as u64);
        }
    }
}

/// A new histogram of microseconds.
pub fn histogram() -> anyhow::Result<Histogram<u64>> {
    Histogram::new_with_bounds(1, 120_000_000, 3).context("make a histogram")
}

/// The key of a number.
pub fn key(number: u64) -> Vec<u8> {
    format!("bench/{number:012}").into_bytes()
}

/// A value that does not compress to nothing.
pub fn value(random: &mut SmallRng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random.fill(&mut bytes[..]);
    bytes
}

/// Opens `count` connections round `endpoints`.
pub async fn connect(endpoints: &[String], count: usize) -> anyhow::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for index in 0..count {
        connections.push(Connection::open(&endpoints[index % endpoints.len()]).await?);
    }
    Ok(connections)
}

/// Writes so many keys, each once.
pub async fn fill(endpoints: &[String], keys: u64) -> anyhow::Result<()> {
    let connections = connect(endpoints, CONNECTIONS).await?;
    let mut tasks = Vec::new();
    for (part, mut connection) in connections.into_iter().enumerate() {
        tasks.push(async move {
            let mut random = SmallRng::seed_from_u64(part as u64);
            for first in (0..keys).step_by(RANGE as usize).skip(part).step_by(CONNECTIONS) {
                let pairs = (first..keys.min(first + RANGE))
                    .map(|number| (key(number), value(&mut random, VALUE_BYTES)));
                connection.put_all(pairs.collect()).await.context("fill")?;
            }
            anyhow::Ok(())
        });
    }
    futures::future::try_join_all(tasks).await?;
    Ok(())
}

/// Makes the leases that are kept alive.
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
pub async fn run(endpoints: &[String], load: &Load, length: Duration) -> anyhow::Result<Measured> {
    Ok(beside(endpoints, load, async { sleep(length).await }).await?.1)
}

/// Puts at a steady rate, each second so many, for as long as `work` goes on.
pub async fn steadily<T>(
    endpoints: &[String],
    rate: f64,
    work: impl Future<Output = T>,
) -> anyhow::Result<(T, Measured)> {
    let load = Load {
        timing: Timing::Steady(rate),
        ..Load::of(Operation::Put, STEADY_CLIENTS)
    };
    beside(endpoints, &load, work).await
}

/// Runs one load for as long as `work` goes on, which begins after the warm-up.
pub async fn beside<T>(
    endpoints: &[String],
    load: &Load,
    work: impl Future<Output = T>,
) -> anyhow::Result<(T, Measured)> {
    let connections = connect(endpoints, CONNECTIONS.min(load.clients)).await?;
    let local = LocalSet::new();
    let watching = watch(endpoints, load.watchers).await?;
    let (seen, begins) = (Seen::new()?, Instant::now());
    let count = |changes| AbortOnDropHandle::new(local.spawn_local(count_events(changes, seen.clone())));
    let watching: Vec<_> = watching.into_iter().map(count).collect();
    for number in 0..load.clients {
        let connection = &connections[number % connections.len()];
        let client = Client {
            connection: match load.namespaces.get(number % load.namespaces.len().max(1)) {
                Some(name) => connection.in_namespace(name)?,
                None => connection.clone(),
            },
            load: load.clone(),
            random: SmallRng::from_os_rng(),
            own: key(load.keys + number as u64),
            revision: None,
            keeping: None,
        };
        local.spawn_local(client.run(load.due(number, begins), seen.clone()));
    }
    let counts_from = seen.borrow().counts_from;
    local.run_until(sleep_until(counts_from)).await;
    let done = local.run_until(work).await;
    seen.borrow_mut().ends = Instant::now();
    drop(watching);
    timeout(LAST_ANSWER, local)
        .await
        .context("wait for the last answers")?;
    let measured = seen.borrow().measured();
    Ok((done, measured))
}

/// Has so many watch all keys, each on a stream of its own, until they are dropped.
async fn watch(endpoints: &[String], watchers: usize) -> anyhow::Result<Vec<Watching>> {
    let count = CONNECTIONS.max(watchers.div_ceil(STREAMS)).min(watchers);
    let connections = connect(endpoints, count).await?;
    let mut watching = Vec::new();
    for mut connection in connections.into_iter().cycle().take(watchers) {
        watching.push(connection.watch(key(0), b"bench0".to_vec()).await?);
    }
    Ok(watching)
}

async fn count_events(mut changes: Watching, seen: Rc<RefCell<Seen>>) {
    while let Ok(Some(events)) = changes.message().await {
        seen.borrow_mut().events += events.marks.len() as u64;
    }
}

/// One of those who make a load.
struct Client {
    connection: Connection,
    load: Load,
    random: SmallRng,
    /// A key that no other client writes.
    own: Vec<u8>,
    /// At which that was written last, if this client knows.
    revision: Option<i64>,
    keeping: Option<KeepingAlive>,
}

impl Client {
    async fn run(mut self, mut due: Option<Interval>, seen: Rc<RefCell<Seen>>) {
        loop {
            let from = match &mut due {
                Some(due) => due.tick().await,
                None => Instant::now(),
            };
            if from >= seen.borrow().ends {
                return;
            }
            let ok = self.once().await.is_ok();
            seen.borrow_mut().note(from, Instant::now(), ok);
        }
    }

    async fn once(&mut self) -> Result<(), Status> {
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
                let found = self.connection.get(self.own.clone(), false).await?;
                found.kvs.first().map_or(0, |pair| pair.mod_revision)
            }
        };
        let value = self.value();
        let (done, revision) = self.connection.swap(self.own.clone(), revision, value).await?;
        self.revision = done.then_some(revision);
        Ok(())
    }

    async fn keep_alive(&mut self, lease: i64) -> Result<(), Status> {
        match &mut self.keeping {
            Some(keeping) => keeping.keep(lease).await,
            None => {
                self.keeping = Some(self.connection.keep_alive(lease).await?);
                Ok(())
            }
        }
    }
}
