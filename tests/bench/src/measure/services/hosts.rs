//! Simulated hosts. They speak the agent protocol to every controller and report each assigned instance as
//! running and ready, without running anything. An instance with a role takes it immediately.
//! [`Hosts::set_start_time`] delays both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::{StreamExt, TryStreamExt};
use holdfast_client::Client;
use holdfast_client::v1::from_host::What as Outbound;
use holdfast_client::v1::to_host::What as Inbound;
use holdfast_client::v1::{FromHost, GroupAssignment, HostFacts, HostHello, HostOrders, InstanceFact};
use holdfast_client::v1::{InstancePosition, ProcessState, RoleAction, RoleStatus};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::measure::wait_until;

const HEARTBEAT_PERIOD: Duration = Duration::from_millis(types::limits::HOST_HEARTBEAT_MS);

const CONCURRENT_ATTACHMENTS: usize = 8;

/// Identifies an instance by service number and ordinal.
type InstanceKey = (u32, u64);

/// A set of simulated hosts. Dropping it disconnects them.
pub struct Hosts {
    hosts: Vec<Arc<Host>>,
    streams: JoinSet<()>,
    ready: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Host {
    number: u64,
    labels: BTreeMap<String, String>,
    table: Mutex<HostState>,
}

#[derive(Default)]
struct HostState {
    /// Status reports by service number.
    statuses: BTreeMap<u32, HostFacts>,
    /// The status reports as they were last sent, and the full assignments.
    sent: BTreeMap<u32, HostFacts>,
    assigned: BTreeMap<u32, HostOrders>,
    /// Newest fencing token of each service: owner epoch and generation.
    fences: BTreeMap<u32, (u64, u64)>,
    /// Instances that have exited: the incarnation, and when a restart was assigned.
    exited: BTreeMap<InstanceKey, (u64, Option<Instant>)>,
    controllers: Vec<UnboundedSender<FromHost>>,
    /// The instances that all hosts have reported as ready.
    ready: Arc<AtomicUsize>,
    /// Whether running instances are reported as not ready.
    unready: bool,
    /// While positions do not advance, that of each new report. A replica would never reach a later one of its primary.
    idle_position: Option<u64>,
    /// How long a new incarnation needs to become ready.
    start_time: Duration,
    /// The incarnations that are not ready yet, each with the status that it will report.
    starting: BTreeMap<InstanceKey, InstanceFact>,
}

impl Hosts {
    /// Starts `count` hosts, each with a stream to every controller.
    pub async fn start(endpoints: &[String], count: u64) -> anyhow::Result<Hosts> {
        Hosts::start_labelled(endpoints, count, |_| BTreeMap::new()).await
    }

    /// Like [`Hosts::start`], with the labels for each host number.
    pub async fn start_labelled(
        endpoints: &[String],
        count: u64,
        labels: impl Fn(u64) -> BTreeMap<String, String>,
    ) -> anyhow::Result<Hosts> {
        let ready = Arc::new(AtomicUsize::new(0));
        let mut all = Hosts {
            hosts: Vec::new(),
            streams: JoinSet::new(),
            ready: ready.clone(),
        };
        let attach = async |number: u64| {
            let host = Arc::new(Host {
                number,
                labels: labels(number),
                table: Mutex::new(HostState {
                    ready: ready.clone(),
                    ..HostState::default()
                }),
            });
            let mut streams = Vec::new();
            for endpoint in endpoints {
                let client = Client::new([endpoint], holdfast_client::Options::default())?;
                let (sender, receiver) = unbounded();
                host.attach(sender)?;
                streams.push(client.attach_host(receiver).await?);
            }
            anyhow::Ok((host, streams))
        };
        let origin = Instant::now();
        let mut attached = futures::stream::iter(1..=count)
            .map(attach)
            .buffer_unordered(CONCURRENT_ATTACHMENTS);
        while let Some((host, streams)) = attached.try_next().await? {
            for stream in streams {
                all.streams.spawn(host.clone().listen(stream));
            }
            let first = origin + HEARTBEAT_PERIOD.mul_f64(host.number as f64 / count as f64);
            all.streams.spawn(host.clone().send_heartbeats(first));
            all.hosts.push(host);
        }
        Ok(all)
    }

    /// Number of ready instances.
    pub fn ready(&self) -> usize {
        self.ready.load(Ordering::Relaxed)
    }

    /// Waits until at least `count` instances are ready.
    pub async fn wait_ready(&self, count: usize) -> anyhow::Result<()> {
        wait_until(&format!("{count} instances are ready"), || self.ready() >= count).await
    }

    /// Sets the time from each future start until the instance is ready and has a role.
    pub fn set_start_time(&self, start_time: Duration) {
        for host in &self.hosts {
            host.table.lock().start_time = start_time;
        }
    }

    /// Sets whether positions advance with each heartbeat.
    pub fn set_advancing(&self, is_advancing: bool) {
        let idle_position = (!is_advancing).then(position);
        for host in &self.hosts {
            host.table.lock().idle_position = idle_position;
        }
    }

    /// Makes [`Hosts::restart_times`] ignore the failures so far.
    pub fn forget_failures(&self) {
        for host in &self.hosts {
            host.table.lock().exited.clear();
        }
    }

    /// The incarnation of each instance, by instance id. The hosts must run a single service.
    pub fn incarnations(&self) -> BTreeMap<u64, u64> {
        let mut incarnations = BTreeMap::new();
        for host in &self.hosts {
            let table = host.table.lock();
            let facts = table.statuses.values().flat_map(|facts| &facts.instances);
            incarnations.extend(facts.map(|fact| (fact.instance, fact.incarnation)));
        }
        incarnations
    }

    /// Sets the readiness of all current and future running instances.
    pub fn set_ready(&self, ready: bool) {
        for host in &self.hosts {
            let mut table = host.table.lock();
            table.unready = !ready;
            let running = |fact: &&mut InstanceFact| fact.state() == ProcessState::ProcessRunning;
            for facts in table.statuses.values_mut() {
                let facts = facts.instances.iter_mut().filter(running);
                facts.for_each(|fact| fact.ready = ready);
            }
            let spaces: Vec<u32> = table.statuses.keys().copied().collect();
            spaces.into_iter().for_each(|space| table.report(space));
        }
    }

    /// Reports one instance of each service as exited.
    pub fn fail_one_per_service(&self) {
        let mut covered = BTreeSet::new();
        for host in &self.hosts {
            let mut table = host.table.lock();
            table.exited.clear();
            let spaces: Vec<u32> = table.statuses.keys().copied().collect();
            for space in spaces {
                if !covered.contains(&space) && table.fail(space, |fact| fact.ready) {
                    covered.insert(space);
                }
            }
        }
    }

    /// Reports an instance as exited. Returns false if no host has it.
    pub fn fail_instance(&self, space: u32, instance: u64) -> bool {
        let fail = |host: &Arc<Host>| host.table.lock().fail(space, |fact| fact.instance == instance);
        self.hosts.iter().any(fail)
    }

    /// When each exited instance was assigned a restart, or `None` while any is still waiting.
    pub fn restart_times(&self) -> Option<Vec<Instant>> {
        let per_host = |host: &Arc<Host>| {
            let table = host.table.lock();
            let restarted_at: Vec<Option<Instant>> = table
                .exited
                .values()
                .map(|(_, restarted_at)| *restarted_at)
                .collect();
            restarted_at
        };
        self.hosts.iter().flat_map(per_host).collect()
    }
}

impl Host {
    /// Sends the hello message and the current status to a controller, and registers it for updates.
    fn attach(&self, sender: UnboundedSender<FromHost>) -> anyhow::Result<()> {
        let hello = HostHello {
            name: format!("bench-{}", self.number),
            uid: self.number,
            labels: self.labels.clone().into_iter().collect(),
            cpu_milli: 1_000_000,
            memory_bytes: 1 << 40,
            protocol: 5,
            accepts_partial: true,
            ..HostHello::default()
        };
        let mut table = self.table.lock();
        let facts = table.statuses.values().cloned().map(Outbound::Facts);
        for outbound in std::iter::once(Outbound::Hello(hello)).chain(facts) {
            sender
                .unbounded_send(FromHost { what: Some(outbound) })
                .context("send to a controller")?;
        }
        table.controllers.push(sender);
        Ok(())
    }

    /// Sends heartbeats, and reports the advancing positions of instances with roles.
    async fn send_heartbeats(self: Arc<Host>, first: Instant) {
        let mut ticks = tokio::time::interval_at(first, HEARTBEAT_PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let mut table = self.table.lock();
            if table.idle_position.is_none() {
                table.advance_positions();
            }
            table.send(None);
        }
    }

    /// Reports an incarnation as ready after the start time, unless it has been stopped by then.
    async fn finish_start(self: Arc<Host>, (key, incarnation): (InstanceKey, u64)) {
        let start_time = self.table.lock().start_time;
        tokio::time::sleep(start_time).await;
        let mut table = self.table.lock();
        let mut started = table
            .starting
            .extract_if(key..=key, |_, fact| fact.incarnation == incarnation);
        let Some((_, mut ready)) = started.next() else {
            return;
        };
        drop(started);
        if let Some(role) = &mut ready.role {
            role.position = table.idle_position.unwrap_or_else(position);
        }
        let (space, instance) = key;
        let mut facts = table
            .statuses
            .get_mut(&space)
            .into_iter()
            .flat_map(|facts| &mut facts.instances);
        if let Some(fact) = facts.find(|fact| fact.instance == instance) {
            *fact = ready;
            table.report(space);
        }
    }

    /// Handles a controller's messages until its stream ends.
    async fn listen(self: Arc<Host>, mut stream: holdfast_client::HostStream) {
        while let Ok(Some(message)) = stream.next().await {
            match message.what {
                Some(Inbound::Orders(orders)) => {
                    for start in self.table.lock().apply_assignments(orders) {
                        tokio::spawn(self.clone().finish_start(start));
                    }
                }
                Some(Inbound::Forget(forget)) => {
                    let mut table = self.table.lock();
                    forget
                        .spaces
                        .iter()
                        .for_each(|space| table.remove_service(*space));
                }
                Some(
                    Inbound::Welcome(_)
                    | Inbound::Log(_)
                    | Inbound::Lease(_)
                    | Inbound::Release(_)
                    | Inbound::Query(_),
                )
                | None => {}
            }
        }
    }
}

impl HostState {
    /// Returns the incarnations that have started but are not ready yet.
    fn apply_assignments(&mut self, orders: HostOrders) -> Vec<(InstanceKey, u64)> {
        let space = orders.space;
        let fence = orders.fence.unwrap_or_default();
        let fence = (fence.owner_epoch, fence.generation);
        let newest = self.fences.entry(space).or_default();
        if *newest > fence {
            return Vec::new();
        }
        *newest = fence;
        let mut facts = HostFacts {
            space,
            ..HostFacts::default()
        };
        let assigned = self.assigned.entry(space).or_default();
        assigned.update(orders);
        for order in &assigned.orders {
            let instance_key = (space, order.instance);
            if let Some((incarnation, restarted_at)) = self.exited.get_mut(&instance_key)
                && *incarnation < order.incarnation
            {
                restarted_at.get_or_insert_with(Instant::now);
            }
            let has_ended = self
                .exited
                .get(&instance_key)
                .is_some_and(|(ended, _)| *ended == order.incarnation);
            let launch = order.launch.clone().unwrap_or_default();
            if order.runs {
                facts.cpu_milli += launch.cpu_milli;
                facts.memory_bytes += launch.memory_bytes;
            }
            let state = match order.runs {
                true if has_ended => ProcessState::ProcessEnded,
                true => ProcessState::ProcessRunning,
                false => ProcessState::ProcessStopped,
            };
            let port = |port: holdfast_client::v1::Port| (port.name, format!("127.0.0.1:{}", port.port));
            facts.instances.push(InstanceFact {
                instance: order.instance,
                incarnation: order.incarnation,
                state: state as i32,
                ready: state == ProcessState::ProcessRunning && !self.unready,
                addresses: launch.ports.into_iter().map(port).collect(),
                role: (order.group.as_ref())
                    .filter(|_| state == ProcessState::ProcessRunning)
                    .map(|group| role_status(group, self.idle_position.unwrap_or_else(position))),
                ..InstanceFact::default()
            });
        }
        let started = self.delay_starts(&mut facts);
        if self.statuses.get(&space) != Some(&facts) {
            self.statuses.insert(space, facts);
            self.report(space);
        }
        started
    }

    /// Withholds the readiness and role of the incarnations that are starting. Returns the new ones.
    fn delay_starts(&mut self, facts: &mut HostFacts) -> Vec<(InstanceKey, u64)> {
        let mut started = Vec::new();
        if self.start_time.is_zero() {
            return started;
        }
        let is_running = |fact: &&InstanceFact| fact.state() == ProcessState::ProcessRunning;
        let previous = self
            .statuses
            .get(&facts.space)
            .into_iter()
            .flat_map(|facts| &facts.instances);
        let running: BTreeSet<(u64, u64)> = previous
            .filter(is_running)
            .map(|fact| (fact.instance, fact.incarnation))
            .collect();
        for fact in &mut facts.instances {
            let key = (facts.space, fact.instance);
            let was_starting = self.starting.remove(&key).is_some();
            let is_new = !running.contains(&(fact.instance, fact.incarnation));
            if fact.ready && (is_new || was_starting) {
                started.extend(is_new.then_some((key, fact.incarnation)));
                self.starting.insert(key, fact.clone());
                fact.ready = false;
                fact.role = None;
            }
        }
        started
    }

    fn remove_service(&mut self, space: u32) {
        self.statuses.remove(&space);
        self.report(space);
    }

    /// Reports the status of a service's instances on this host to every controller.
    fn report(&mut self, space: u32) {
        let none = || HostFacts {
            space,
            ..HostFacts::default()
        };
        let facts = self.statuses.get(&space).cloned().unwrap_or_else(none);
        let changes = self.sent.get(&space).and_then(|sent| facts.changes_since(sent));
        let message = changes.unwrap_or_else(|| facts.clone());
        let count = |facts: &HostFacts| facts.instances.iter().filter(|fact| fact.ready).count();
        self.ready.fetch_add(count(&facts), Ordering::Relaxed);
        let before = self.sent.insert(space, facts);
        self.ready
            .fetch_sub(before.as_ref().map_or(0, count), Ordering::Relaxed);
        self.send(Some(Outbound::Facts(message)));
    }

    /// Sends what [`HostState::report`] would. That copies and compares whole reports, which for thousands of hosts would
    /// take the CPU time that the controllers need.
    fn advance_positions(&mut self) {
        let position = position();
        let advance = |fact: &mut InstanceFact| {
            fact.role.as_mut()?.position = position;
            Some(InstancePosition {
                instance: fact.instance,
                position,
                applied: None,
            })
        };
        for facts in self.sent.values_mut() {
            facts.instances.iter_mut().filter_map(advance).for_each(drop);
        }
        let reports = self.statuses.iter_mut().map(|(space, facts)| HostFacts {
            space: *space,
            partial: true,
            positions: facts.instances.iter_mut().filter_map(advance).collect(),
            ..HostFacts::default()
        });
        let reports: Vec<HostFacts> = reports.filter(|report| !report.positions.is_empty()).collect();
        for report in reports {
            self.send(Some(Outbound::Facts(report)));
        }
    }

    /// Sends a message to every controller. A heartbeat has no content.
    fn send(&mut self, what: Option<Outbound>) {
        self.controllers
            .retain(|sender| sender.unbounded_send(FromHost { what: what.clone() }).is_ok());
    }

    /// Reports the service's first matching instance as exited. Returns false if this host has none.
    fn fail(&mut self, space: u32, matches: impl Fn(&InstanceFact) -> bool) -> bool {
        let facts = self.statuses.get_mut(&space);
        let Some(fact) = facts.and_then(|facts| facts.instances.iter_mut().find(|fact| matches(fact))) else {
            return false;
        };
        fact.state = ProcessState::ProcessEnded as i32;
        fact.ready = false;
        fact.role = None;
        self.exited
            .insert((space, fact.instance), (fact.incarnation, None));
        self.report(space);
        true
    }
}

/// The replication position of every instance, which advances once a second.
fn position() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// The probe result of an instance that has carried out its assignment.
fn role_status(group: &GroupAssignment, position: u64) -> RoleStatus {
    let (role, action) = match group.action() {
        RoleAction::RolePromote => ("primary", group.action()),
        RoleAction::RoleFollow => ("replica", group.action()),
        RoleAction::RoleFence | RoleAction::RoleDemote => ("none", group.action()),
        RoleAction::RoleObserve | RoleAction::RoleWatch => ("none", RoleAction::RoleObserve),
    };
    RoleStatus {
        role: role.to_owned(),
        action: action as i32,
        term: group.term,
        round: group.round,
        position,
        linked: true,
        ..RoleStatus::default()
    }
}
