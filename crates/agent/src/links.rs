//! Streams to the controllers. The agent keeps one to each, because any controller may become the leader for
//! a service with instances on this host.
//!
//! A controller's advertised address may be unreachable from here, for example from outside a container
//! network. The agent then falls back to the configured endpoint that leads to the same node. It never has
//! two streams to one controller, because the second would close the first.
//!
//! Each stream carries a heartbeat. A controller tells the agent of a deleted service in response to a report
//! about it, so reports that would otherwise never change are repeated.

mod dialer;
mod partials;
mod queries;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use futures::future::BoxFuture;
use holdfast_client::{Backoff, Client, ErrorKind, v1};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use proto::v1::from_host::What as Outbound;
use proto::v1::to_host::What as Inbound;
use proto::v1::{FromHost, HostFacts, HostHello, ProcessState};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use types::limits::HOST_HEARTBEAT_MS;

pub use self::dialer::client;
use self::partials::Partials;
pub use self::queries::{Queries, RunningInstance, Selection};
use crate::exec::log::read_chunk;
use crate::monitor::{Monitor, StatusReports};
use crate::secrets::SecretStore;
use crate::store::home;
use crate::task::ScopedTask;

/// Bounds of the exponential backoff between reconnection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Upper bound of the backoff while a controller denies the agent. Each denial takes space in the audit log.
const DENIED_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Time limit for checking which node a fallback endpoint leads to.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the report of a service without running instances is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of pending log reads per controller, and the maximum size of each.
const MAX_PENDING_LOG_READS: usize = 64;
const LOG_CHUNK_BYTES: u64 = 256 * 1024;

/// Maximum number of queries that are being answered per controller.
const MAX_PENDING_QUERIES: usize = 64;

/// The last report sent on a stream, by key space. `None` if it must be sent again.
type SentReports = BTreeMap<u32, Option<Arc<HostFacts>>>;

/// The directory of each instance that does not use its own, by key space and instance id.
pub type AttachedVolumes = Arc<Mutex<BTreeMap<(u32, u64), u64>>>;

/// Takes a cluster's id and a message from one of its controllers. Waits while the agent is busy.
pub type MessageHandler = Arc<dyn Fn(u64, Inbound) -> BoxFuture<'static, ()> + Send + Sync>;

/// State shared by all controller streams.
#[derive(Clone)]
pub struct ControllerLinks {
    /// Supplies the configured addresses and the credentials. It sends no request itself.
    pub client: Client,
    pub hello: HostHello,
    /// Changes only when the hello is worth sending again.
    pub utilization: watch::Receiver<Option<v1::Utilization>>,
    pub driver_errors: watch::Receiver<BTreeMap<String, String>>,
    pub queries: Queries,
    pub reports: watch::Receiver<StatusReports>,
    pub on_message: MessageHandler,
    /// The agent's data directory, which holds the instances' logs.
    pub data_dir: PathBuf,
    pub attached_volumes: AttachedVolumes,
    pub secrets: SecretStore,
    pub env: Env,
    pub monitor: Monitor,
    /// For an advertised address, the node's id and a configured endpoint that leads to it.
    pub fallbacks: Arc<Mutex<BTreeMap<String, (u64, String)>>>,
}

/// Counts a stream as attached until dropped.
struct Attachment(Gauge);

impl Attachment {
    fn begin(attached: &Gauge) -> Attachment {
        attached.inc();
        Attachment(attached.clone())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl ControllerLinks {
    /// Maintains a stream to every controller in the cluster map. Uses the configured addresses until a map
    /// is available.
    pub async fn run(self) {
        let mut last_denial = String::new();
        let mut denials = Backoff::new(BACKOFF_MAX, DENIED_BACKOFF_MAX);
        let mut links = BTreeMap::new();
        loop {
            let controllers = self.client.endpoints();
            let followed = self.follow_map(&controllers, &mut links).await;
            let delay = self.delay_if_denied(&followed, &mut denials);
            match followed {
                Err(error) if error.kind == ErrorKind::Denied && error.message != last_denial => {
                    tracing::warn!(%error, "denied access to the cluster map; cannot discover controllers");
                    last_denial = error.message;
                }
                Err(error) => tracing::debug!(%error, "failed to watch the cluster map"),
                Ok(()) => {}
            }
            if links.is_empty() {
                self.sync_links(&mut links, controllers.iter().cloned().collect());
            }
            sleep(delay.unwrap_or(BACKOFF_MAX)).await;
        }
    }

    /// Returns the delay before the next attempt if a controller denied the last one.
    fn delay_if_denied(
        &self,
        outcome: &Result<(), holdfast_client::Error>,
        denials: &mut Backoff,
    ) -> Option<Duration> {
        match outcome {
            Err(error) if error.kind == ErrorKind::Denied && error.endpoint.is_some() => {
                Some(denials.next_delay_with(self.env.rng.next_u64()))
            }
            _ => {
                denials.reset();
                None
            }
        }
    }

    /// Keeps `links` in sync with the cluster map until the watch fails.
    async fn follow_map(
        &self,
        controllers: &[String],
        links: &mut BTreeMap<String, ScopedTask>,
    ) -> Result<(), holdfast_client::Error> {
        let mut map = self.client(controllers)?.watch_map().nodes_only();
        let mut nodes = BTreeMap::new();
        let mut lookups = Vec::new();
        loop {
            let latest = advertised_addresses(&map.next().await?);
            if latest == nodes {
                continue;
            }
            nodes = latest;
            self.sync_links(links, nodes.values().cloned().collect());
            self.fallbacks
                .lock()
                .retain(|address, (id, _)| nodes.get(id) == Some(address));
            let others = controllers
                .iter()
                .filter(|given| !nodes.values().any(|address| address == *given));
            let look_up =
                |given: &String| ScopedTask::spawn(self.clone().add_fallback(given.clone(), nodes.clone()));
            lookups.clear();
            lookups.extend(others.map(look_up));
        }
    }

    /// Finds out which of `nodes` a configured endpoint leads to, and records it as that node's fallback.
    async fn add_fallback(self, endpoint: String, nodes: BTreeMap<u64, String>) {
        let Ok(client) = self.client(&[&endpoint]) else {
            return;
        };
        let id = loop {
            match client.status().await {
                Ok(status) => break status.node_id,
                Err(_) => sleep(BACKOFF_MAX).await,
            }
        };
        if let Some(address) = nodes.get(&id) {
            self.fallbacks.lock().insert(address.clone(), (id, endpoint));
        }
    }

    fn sync_links(&self, links: &mut BTreeMap<String, ScopedTask>, controllers: BTreeSet<String>) {
        self.monitor.controllers.set(controllers.len() as i64);
        self.secrets.set_controllers(&controllers);
        links.retain(|address, _| controllers.contains(address));
        for address in controllers {
            let link = || ScopedTask::spawn(self.clone().run_link(address.clone()));
            links.entry(address.clone()).or_insert_with(link);
        }
    }

    /// Creates a new client for each attempt. A client pins the first cluster that responds, but the agent
    /// must be able to switch to a cluster restored from it. Fencing tokens decide which cluster's
    /// assignments are newer.
    fn client<E: AsRef<str>>(&self, controllers: &[E]) -> Result<Client, holdfast_client::Error> {
        self.client.with_endpoints(controllers)
    }

    async fn run_link(self, address: String) {
        let unreachable_kinds = [ErrorKind::Unavailable, ErrorKind::Unknown, ErrorKind::Retry];
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut denials = Backoff::new(BACKOFF_MIN, DENIED_BACKOFF_MAX);
        let mut last_error = String::new();
        loop {
            let started = Instant::now();
            let served = match self.client(&[&address]) {
                Ok(client) => self.serve_stream(&client, &address).await,
                Err(error) => Err(error),
            };
            if started.elapsed() > BACKOFF_MAX {
                last_error.clear();
                denials.reset();
            }
            let delay = self.delay_if_denied(&served, &mut denials);
            match served {
                Ok(()) => tracing::info!(controller = address, "controller closed the stream"),
                Err(error) if unreachable_kinds.contains(&error.kind) => {
                    if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                        tracing::warn!(
                            controller = address,
                            %error,
                            "cannot reach a controller; if it has another address from here, add that to --endpoints"
                        );
                    }
                    self.serve_fallback(&address).await;
                }
                Err(error) if error.kind == ErrorKind::Denied || error.endpoint.is_none() => {
                    if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                        tracing::warn!(
                            controller = address,
                            %error,
                            "cannot attach with this agent's credentials; retrying, and instances keep running"
                        );
                    }
                    // No request was sent. The certificate may be valid for the configured address.
                    if error.endpoint.is_none() {
                        self.serve_fallback(&address).await;
                    }
                }
                Err(error) => {
                    if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                        tracing::warn!(
                            controller = address,
                            %error,
                            "controller rejected this host; retrying, and instances keep running"
                        );
                    }
                }
            }
            if started.elapsed() > BACKOFF_MAX {
                backoff.reset();
            }
            sleep(delay.unwrap_or_else(|| backoff.next_delay_with(self.env.rng.next_u64()))).await;
        }
    }

    /// Serves one stream through the fallback for an advertised address, if there is one.
    async fn serve_fallback(&self, advertised: &str) {
        let Some((id, endpoint)) = self.fallbacks.lock().get(advertised).cloned() else {
            return;
        };
        let Ok(client) = self.client(&[&endpoint]) else {
            return;
        };
        // The endpoint may be a proxy for several controllers, so check where this connection leads.
        let status = timeout(IDENTIFY_TIMEOUT, client.status()).await;
        if matches!(status, Ok(Ok(status)) if status.node_id == id)
            && let Err(error) = self.serve_stream(&client, &endpoint).await
        {
            tracing::warn!(controller = endpoint, advertised, %error, "stream to a controller failed");
        }
    }

    /// Serves one stream until it ends. A status report is picked only when the stream has capacity, so a
    /// slow controller receives fewer reports and never a backlog of stale ones.
    async fn serve_stream(&self, client: &Client, address: &str) -> Result<(), holdfast_client::Error> {
        let (sender, receiver) = mpsc::channel(1);
        let message = |what| FromHost { what: Some(what) };
        let mut announced = self.changing_hello();
        // Cannot fail: the channel is empty.
        let _ = sender.try_send(message(self.hello(&announced)));
        let mut stream = client.attach_host(ReceiverStream::new(receiver)).await?;
        let _attachment = Attachment::begin(&self.monitor.controllers_attached);
        let mut reports = self.reports.clone();
        let mut sent = SentReports::new();
        let [mut heartbeats, mut repeats] =
            [Duration::from_millis(HOST_HEARTBEAT_MS), REPEAT_INTERVAL].map(interval);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        repeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        repeats.reset();
        let mut cluster = 0;
        let mut partials = Partials::default();
        let mut log_reads: VecDeque<v1::ReadLog> = VecDeque::new();
        let mut queries = JoinSet::new();
        let mut answer = None;
        loop {
            let update = next_report(&reports.borrow_and_update(), &sent);
            // A change is noticed with the next heartbeat.
            let changing = self.changing_hello();
            tokio::select! {
                received = stream.next() => match received?.map(|received| received.what) {
                    None => return Ok(()),
                    Some(Some(Inbound::Welcome(welcome))) => {
                        cluster = welcome.cluster_id;
                        partials = Partials::new(cluster);
                        tracing::info!(controller = address, host = welcome.host, "attached");
                    }
                    // Protocol violation: the first message must be the welcome.
                    Some(Some(_)) if cluster == 0 => return Ok(()),
                    Some(Some(Inbound::Log(request))) if log_reads.len() < MAX_PENDING_LOG_READS => {
                        log_reads.push_back(request);
                    }
                    Some(Some(Inbound::Query(query))) if queries.len() < MAX_PENDING_QUERIES => {
                        queries.spawn(self.queries.clone().answer(cluster, query, client.clone()));
                    }
                    // Too many are pending. The requester times out.
                    Some(Some(Inbound::Log(_) | Inbound::Query(_))) => {}
                    Some(Some(what)) => {
                        // Protocol violation, if there is nothing to complete.
                        let Some(what) = partials.complete(what) else { return Ok(()) };
                        (self.on_message)(cluster, what).await;
                    }
                    // A message type from a newer version.
                    Some(None) => {}
                },
                permit = sender.reserve(), if update.is_some() => {
                    let (Ok(permit), Some(update)) = (permit, update) else { return Ok(()) };
                    permit.send(message(Outbound::Facts(partials.shorten(&update))));
                    sent.insert(update.space, Some(update));
                }
                permit = sender.reserve(), if update.is_none() && !log_reads.is_empty() => {
                    let (Ok(permit), Some(request)) = (permit, log_reads.pop_front()) else { return Ok(()) };
                    permit.send(message(Outbound::Log(self.read_log(request).await)));
                }
                permit = sender.reserve(), if changing != announced => {
                    let Ok(permit) = permit else { return Ok(()) };
                    announced = changing;
                    permit.send(message(self.hello(&announced)));
                }
                Some(done) = queries.join_next(), if answer.is_none() => answer = done.ok(),
                permit = sender.reserve(), if answer.is_some() => {
                    let (Ok(permit), Some(answer)) = (permit, answer.take()) else { return Ok(()) };
                    permit.send(message(Outbound::Answer(answer)));
                }
                Ok(()) = reports.changed(), if update.is_none() => {}
                // If the channel is full, the message in it serves as the heartbeat.
                _ = heartbeats.tick() => drop(sender.try_send(FromHost::default())),
                _ = repeats.tick() => {
                    repeat_idle_reports(&reports.borrow(), &mut sent);
                    partials.forget_reports();
                }
            }
        }
    }

    /// Returns the fields of the hello that change.
    fn changing_hello(&self) -> HostHello {
        HostHello {
            utilization: *self.utilization.borrow(),
            driver_errors: self.driver_errors.borrow().clone(),
            ..HostHello::default()
        }
    }

    fn hello(&self, changing: &HostHello) -> Outbound {
        Outbound::Hello(HostHello {
            utilization: changing.utilization,
            driver_errors: changing.driver_errors.clone(),
            ..self.hello.clone()
        })
    }

    async fn read_log(&self, request: v1::ReadLog) -> v1::LogPiece {
        let volume = self
            .attached_volumes
            .lock()
            .get(&(request.space, request.instance))
            .copied();
        let home = home(&self.data_dir, request.space, volume.unwrap_or(request.instance));
        let redactor = self.secrets.get((request.space, request.instance)).redactor;
        let read = move || {
            read_chunk(&home, request.from, LOG_CHUNK_BYTES).map(|(from, text)| (from, redactor.bytes(&text)))
        };
        let (from, text) = match self.env.blocking.run(read).await.flatten() {
            Ok(read) => read,
            Err(error) => (
                0,
                format!("the agent cannot read the instance's log: {error}\n").into_bytes(),
            ),
        };
        v1::LogPiece {
            from,
            text,
            ask: request.ask,
        }
    }
}

/// Returns the next report to send: one that differs from the last sent, or an empty one for a service that
/// has left this host.
fn next_report(reports: &StatusReports, sent: &SentReports) -> Option<Arc<HostFacts>> {
    let changed = reports
        .iter()
        .find(|(space, report)| sent.get(space).and_then(Option::as_ref) != Some(*report));
    if let Some((_, report)) = changed {
        return Some(report.clone());
    }
    let mut removed = sent.iter().filter(|(space, _)| !reports.contains_key(space));
    removed.find_map(|(space, previous)| {
        let empty = HostFacts {
            space: *space,
            ..HostFacts::default()
        };
        (previous.as_deref() != Some(&empty)).then(|| Arc::new(empty))
    })
}

/// Marks the reports without a running instance as unsent. Their services may have been deleted since.
fn repeat_idle_reports(reports: &StatusReports, sent: &mut SentReports) {
    for (space, report) in reports {
        if report
            .instances
            .iter()
            .all(|instance| instance.state() != ProcessState::ProcessRunning)
        {
            sent.insert(*space, None);
        }
    }
}

/// Returns the controllers' client addresses by node id.
fn advertised_addresses(map: &v1::Map) -> BTreeMap<u64, String> {
    let nodes = map.nodes.iter().filter(|node| node.state != "removed");
    let addresses = nodes.map(|node| (node.id, node.client_address.clone()));
    addresses.filter(|(_, address)| !address.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of directories in each report that a stream sends now.
    fn drain(reports: &StatusReports, sent: &mut SentReports) -> Vec<usize> {
        let send = || {
            let report = next_report(reports, sent)?;
            sent.insert(report.space, Some(report.clone()));
            Some(report.directories.len())
        };
        std::iter::from_fn(send).collect()
    }

    #[test]
    fn report_of_directories_is_repeated_and_ends_with_an_empty_one() {
        let report = HostFacts {
            space: 7,
            directories: vec![v1::DirectoryStatus::default()],
            ..HostFacts::default()
        };
        let mut reports = StatusReports::from([(7, Arc::new(report))]);
        let mut sent = SentReports::new();
        assert_eq!(drain(&reports, &mut sent), [1]);
        repeat_idle_reports(&reports, &mut sent);
        assert_eq!(drain(&reports, &mut sent), [1]);
        reports.clear();
        assert_eq!(drain(&reports, &mut sent), [0]);
        repeat_idle_reports(&reports, &mut sent);
        assert_eq!(drain(&reports, &mut sent), [0; 0]);
    }
}
