//! The agent's event loop. It is the only code that mutates the agent's state or starts operations.
//!
//! Each iteration applies a batch of events (`events`), then reconciles affected services (`reconcile`).
//! Driver calls run as background jobs (`job`) and report back as events, with at most one in flight per
//! instance.
//!
//! Drivers are also polled for their instances, and a poll can race with a job. Polls and jobs are therefore
//! stamped with the iteration counter, and a poll result is ignored for any instance whose job began or ended
//! after the poll was sent.

mod admission;
mod context;
mod events;
mod job;
mod leases;
mod reconcile;
mod report;
mod restarts;
mod sandboxes;
mod secrets;
mod setup;
mod shutdown;
mod volumes;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use holdfast_client::Client;
use proto::driver::{Call, Draining, ListRequest, ListResponse, Start};
use proto::v1::HostHello;
use proto::v1::to_host::What;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::{Request, Status};
use types::limits::HOST_LAUNCHES;

use crate::artifact::Artifacts;
use crate::backup::Transfer;
use crate::command_runner::CommandRunner;
use crate::config::Config;
use crate::disk::PrepareError;
use crate::drivers::{Backends, Drivers};
use crate::environment::HostEnvironment;
use crate::error::Error;
use crate::exec::table;
use crate::exec::watchdog::Watchdog;
use crate::group::GroupStatus;
use crate::links::{self, AttachedVolumes, ControllerLinks};
use crate::monitor::{Monitor, StatusReports};
use crate::probe::Readiness;
use crate::sandbox::SandboxDriver;
use crate::secrets::{SecretStore, SecretValues};
use crate::service::{Instance, Service};
use crate::start::StartId;
use crate::step::{ObservedState, Step};
use crate::store::{LoadedState, Store};
use crate::task::ScopedTask;
use crate::utilization;
use leases::Leases;
use sandboxes::SandboxState;
use setup::Setups;
use volumes::{Measurement, Target, Volumes};
use watchers::Watchers;

/// Capacity of the event queue, and the maximum number of events handled in one iteration.
const EVENT_QUEUE_SIZE: usize = 256;
/// How long shutdown waits for in-flight launches. The next agent could not tell how an interrupted launch
/// ended.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long an instance drains before it can count as idle. Load balancers learn of the drain independently
/// of the agent, and may still be sending it requests.
const MIN_DRAIN: Duration = Duration::from_secs(1);
/// The value of `HostHello.protocol`.
const PROTOCOL: u32 = 4;

/// The service's key space and the instance id.
type InstanceKey = (u32, u64);

/// An input to the event loop.
pub enum Event {
    /// A message from a controller of `cluster`.
    Controller { cluster: u64, what: What },
    /// The result of a driver poll that was sent in iteration `poll_iteration`.
    Polled {
        driver: String,
        poll_iteration: u64,
        listed: Result<ListResponse, Status>,
    },
    /// A step has finished. An error means that its outcome is unknown.
    StepFinished {
        key: InstanceKey,
        step: Step,
        outcome: Result<ObservedState, String>,
    },
    /// An instance's readiness has changed.
    ReadinessChanged {
        key: InstanceKey,
        start: StartId,
        ready: Readiness,
    },
    /// An instance's role, task or files have changed.
    GroupChanged {
        key: InstanceKey,
        start: StartId,
        status: Box<GroupStatus>,
    },
    /// A request for a start's secrets has finished.
    SecretsFetched {
        key: InstanceKey,
        start: StartId,
        outcome: Result<SecretValues, secrets::FetchError>,
    },
    /// The setup or the collection of a service's templates has finished.
    SetupFinished {
        space: u32,
        outcome: Result<(), PrepareError>,
    },
    /// An attempt to erase a directory has finished.
    ErasureFinished {
        space: u32,
        target: Target,
        is_erased: bool,
    },
    /// Data directories have been measured.
    Measured {
        space: u32,
        measurements: Vec<Measurement>,
    },
}

/// The state of an instance that is kept only in memory.
#[derive(Default)]
struct RuntimeState {
    observed: ObservedState,
    /// Whether a step is in flight.
    is_busy: bool,
    /// The iteration in which the last step began or ended. Polls sent before this iteration are stale.
    changed_iteration: u64,
    /// The start that this agent process launched, as opposed to one inherited from an earlier process.
    launched: Option<StartId>,
    /// The start for which resources are reserved, until its launch has finished.
    admitted: Option<StartId>,
    watchers: Option<Watchers>,
    /// The sandbox of the latest start, once it has an address.
    sandbox: Option<SandboxState>,
    draining_since: Option<Instant>,
    /// Whether the driver has found no connections on the port that is being drained.
    is_idle: bool,
    /// Set after a failed step. No step is attempted before this time.
    retry_at: Option<Instant>,
    /// The end of the backoff before the agent's next attempt.
    restart_at: Option<Instant>,
    ready_since: Option<Instant>,
}

/// Why an agent stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Only the agent stops. Its instances keep running.
    Agent,
    /// The host shuts down, so the instances are drained and stopped first.
    Host,
}

struct Agent {
    config: Config,
    env: Env,
    store: Store,
    host_environment: HostEnvironment,
    /// The host's id.
    uid: u64,
    monitor: Monitor,
    /// Fencing token for drivers, incremented at each agent startup. Drivers reject calls with a lower epoch.
    epoch: u64,
    drivers: Drivers,
    /// For each driver whose first poll has finished, its `supports_options` once a poll has succeeded.
    driver_options: BTreeMap<String, Option<bool>>,
    /// The drivers that may serve `Sandboxes`, and the names of those that are known to.
    extensions: BTreeMap<String, Arc<dyn SandboxDriver>>,
    sandboxed: BTreeSet<String>,
    runner: Arc<dyn CommandRunner>,
    transfer: Transfer,
    secrets: SecretStore,
    /// Instances with a request for their secrets in flight.
    fetching: BTreeSet<InstanceKey>,
    setups: Setups,
    artifacts: Artifacts,
    volumes: Volumes,
    attached_volumes: AttachedVolumes,
    services: BTreeMap<u32, Service>,
    runtime: BTreeMap<InstanceKey, RuntimeState>,
    /// Services that need a reconcile pass.
    dirty: BTreeSet<u32>,
    /// Services with changes that are not yet persisted.
    unsaved: BTreeSet<u32>,
    /// Services that have instances here but no assignments. Those keep running until a controller says what they are.
    orphaned: BTreeSet<u32>,
    /// Services whose assignments this process has received.
    confirmed: BTreeSet<u32>,
    leases: Leases,
    boot_id: String,
    started_at: Instant,
    /// Since when the host has been shutting down.
    shutdown: Option<Instant>,
    /// When the agent began to wait for a change of primary before its exit.
    exit_requested: Option<Instant>,
    /// See [`Backends::exited`].
    exited: Arc<Notify>,
    /// Drivers with a poll in flight.
    polling: BTreeSet<String>,
    iteration: u64,
    /// The last iteration in which an instance or a volume was removed. Earlier polls may still list it.
    removed_iteration: u64,
    launches: Arc<Semaphore>,
    jobs: JoinSet<()>,
    events: mpsc::Sender<Event>,
    reports: watch::Sender<StatusReports>,
}

/// Runs an agent with the drivers that `backends` opens, until `stop` completes.
pub async fn run(
    config: Config,
    env: Env,
    monitor: Monitor,
    backends: impl FnOnce(&Config, &Store, u64, &Env) -> Result<Backends, Error>,
    stop: impl Future<Output = Stop>,
) -> Result<(), Error> {
    let errors = config.validate();
    if !errors.is_empty() {
        return Err(Error::Config(errors));
    }
    let config = config.with_detected_capacity();
    let client = links::client(&config, &env).map_err(Error::Controllers)?;
    let (store, loaded) = Store::open(&config.data_dir, &env)?;
    let (events, incoming) = mpsc::channel(EVENT_QUEUE_SIZE);
    let (facts, reports_rx) = watch::channel(StatusReports::new());
    monitor.reports.get_or_init(|| reports_rx.clone());
    let backends = backends(&config, &store, loaded.host.uid, &env)?;
    let (measured, utilization) = watch::channel(None);
    let measure = || utilization::measure(config.data_dir.clone(), env.blocking, measured);
    let _sampler = backends.is_local.then(measure).map(ScopedTask::spawn);
    let agent = Agent::new(
        config,
        env,
        store,
        loaded,
        backends,
        client.clone(),
        Outputs {
            monitor,
            events,
            reports: facts,
        },
    );
    let events = agent.events.clone();
    let links = ControllerLinks {
        client,
        hello: agent.hello(),
        utilization,
        reports: reports_rx,
        on_message: Arc::new(move |cluster, what| {
            let events = events.clone();
            Box::pin(async move { drop(events.send(Event::Controller { cluster, what }).await) })
        }),
        data_dir: agent.config.data_dir.clone(),
        secrets: agent.secrets.clone(),
        attached_volumes: agent.attached_volumes.clone(),
        env: agent.env.clone(),
        monitor: agent.monitor.clone(),
        fallbacks: Arc::default(),
    };
    let _links = ScopedTask::spawn(links.run());
    agent.event_loop(incoming, stop).await;
    Ok(())
}

/// Where the agent and its jobs publish what they observe.
struct Outputs {
    monitor: Monitor,
    events: mpsc::Sender<Event>,
    reports: watch::Sender<StatusReports>,
}

impl Agent {
    fn new(
        config: Config,
        env: Env,
        store: Store,
        loaded: LoadedState,
        backends: Backends,
        client: Client,
        outputs: Outputs,
    ) -> Agent {
        let orphaned = loaded
            .services
            .iter()
            .filter(|(_, service)| !service.is_assigned());
        let orphaned = orphaned.map(|(space, _)| *space).collect();
        let services = loaded.services.iter();
        let instances =
            services.flat_map(|(space, service)| service.instances.keys().map(|id| (*space, *id)));
        Agent {
            secrets: SecretStore::open(client.clone(), loaded.host.uid, &config, instances),
            leases: Leases::new(Watchdog::new(store.root().to_owned(), config.watchdog.clone())),
            confirmed: BTreeSet::new(),
            boot_id: table::boot_id(),
            started_at: Instant::now(),
            shutdown: None,
            exit_requested: None,
            fetching: BTreeSet::new(),
            host_environment: HostEnvironment::new(&config),
            artifacts: Artifacts::new(config.download_stall_timeout, env.blocking),
            transfer: Transfer::new(client, env.clone()),
            config,
            env,
            store,
            uid: loaded.host.uid,
            monitor: outputs.monitor,
            epoch: loaded.host.starts,
            drivers: backends.drivers,
            driver_options: BTreeMap::new(),
            extensions: backends.extensions,
            sandboxed: backends.sandboxed,
            runner: backends.runner,
            setups: Setups::new(loaded.templates),
            volumes: Volumes::default(),
            attached_volumes: AttachedVolumes::default(),
            services: loaded.services,
            runtime: BTreeMap::new(),
            dirty: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            orphaned,
            exited: backends.exited,
            polling: BTreeSet::new(),
            iteration: 0,
            removed_iteration: 0,
            launches: Arc::new(Semaphore::new(HOST_LAUNCHES)),
            jobs: JoinSet::new(),
            events: outputs.events,
            reports: outputs.reports,
        }
    }

    async fn event_loop(mut self, mut incoming: mpsc::Receiver<Event>, stop: impl Future<Output = Stop>) {
        let mut polls = interval(self.config.poll_interval);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::new();
        let exited = self.exited.clone();
        tokio::pin!(stop);
        while !self.may_exit() {
            tokio::select! {
                biased;
                reason = &mut stop, if self.shutdown.is_none() && self.exit_requested.is_none() => match reason {
                    Stop::Agent if self.awaits_role_change() => self.exit_requested = Some(Instant::now()),
                    Stop::Agent => break,
                    Stop::Host => {
                        tracing::info!("the host is shutting down; stopping its instances");
                        self.shutdown = Some(Instant::now());
                        polls.reset_immediately();
                    }
                },
                _ = polls.tick() => self.poll_drivers(),
                () = exited.notified() => self.poll_drivers(),
                _ = incoming.recv_many(&mut batch, EVENT_QUEUE_SIZE) => {
                    self.iteration += 1;
                    batch.drain(..).for_each(|event| self.handle_event(event));
                    self.reconcile().await;
                }
            }
        }
        if self.shutdown.is_some() || self.exit_requested.is_some() {
            // The last reports let controllers finish a change of primary, or replace one that could not hand over.
            sleep(self.config.poll_interval).await;
        }
        let in_flight = self.launches.acquire_many(HOST_LAUNCHES as u32);
        if timeout(SHUTDOWN_TIMEOUT, in_flight).await.is_err() {
            tracing::warn!("shutting down with launches still in flight");
        }
    }

    /// Polls each driver for its instances, unless its previous poll is still in flight.
    fn poll_drivers(&mut self) {
        self.iteration += 1;
        while let Some(finished) = self.jobs.try_join_next() {
            // After a panic, the job's instance would stay busy forever.
            finished.expect("a driver job panicked");
        }
        let mut draining = self.draining();
        for (name, driver) in self.drivers.clone() {
            if !self.polling.insert(name.clone()) {
                continue;
            }
            let poll_iteration = self.iteration;
            let request = ListRequest {
                call: Some(Call {
                    operation: format!("look-{poll_iteration}"),
                    epoch: self.epoch,
                }),
                draining: draining.remove(&name).unwrap_or_default(),
            };
            self.spawn_job(async move {
                let response = driver.list(Request::new(request)).await;
                Event::Polled {
                    driver: name,
                    poll_iteration,
                    listed: response.map(tonic::Response::into_inner),
                }
            });
        }
    }

    /// Returns the starts that have been draining for long enough to be idle, by driver.
    fn draining(&mut self) -> BTreeMap<String, Vec<Draining>> {
        let mut all: BTreeMap<String, Vec<Draining>> = BTreeMap::new();
        for ((space, id), live) in &mut self.runtime {
            let service = self.services.get(space);
            let instance = service.and_then(|service| service.instances.get(id));
            let leaving = service.zip(instance).filter(|_| self.shutdown.is_some());
            let port = instance.and_then(Instance::drain_port);
            let port = port
                .or_else(|| leaving.and_then(|(service, instance)| shutdown::drain_port(service, instance)));
            let (Some(instance), Some(port), ObservedState::Running(start)) =
                (instance, port, &live.observed)
            else {
                live.draining_since = None;
                continue;
            };
            if live.draining_since.get_or_insert_with(Instant::now).elapsed() >= MIN_DRAIN {
                let start = Some(Start {
                    space: *space,
                    instance: *id,
                    number: start.0,
                });
                all.entry(instance.driver.clone())
                    .or_default()
                    .push(Draining { start, port });
            }
        }
        all
    }

    /// Runs `job` in the background, and passes its result to the event loop.
    fn spawn_job(&mut self, job: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        self.jobs.spawn(async move {
            // Fails only if the agent has stopped.
            let _ = events.send(job.await).await;
        });
    }

    fn instance(&self, (space, id): InstanceKey) -> Option<&Instance> {
        self.services.get(&space)?.instances.get(&id)
    }

    fn instance_mut(&mut self, (space, id): InstanceKey) -> Option<&mut Instance> {
        self.services.get_mut(&space)?.instances.get_mut(&id)
    }

    fn hello(&self) -> HostHello {
        HostHello {
            name: self.config.name.clone(),
            uid: self.uid,
            labels: self.config.labels.clone(),
            cpu_milli: self.config.cpu_milli,
            memory_bytes: self.config.memory_bytes,
            protocol: PROTOCOL,
            devices: self.config.devices.clone(),
            drivers: self.drivers.keys().cloned().collect(),
            utilization: None,
            accepts_partial: true,
        }
    }
}
