//! The agent's event loop. It is the only code that mutates the agent's state or starts operations.
//!
//! Each iteration applies a batch of events, then reconciles the affected services (`reconcile`):
//!
//! ```text
//! events -> decide and reserve -> save the record -> start steps and tasks -> report
//! ```
//!
//! Driver calls run as background jobs and report back as events, with at most one in flight per instance.
//!
//! [`Agent`] only routes events and orders the work of its parts. Each part keeps its own state private, and reads
//! the [`HostState`]. The persisted records in that belong to [`Services`], which notices every change to them.

mod admission;
mod assignments;
mod context;
mod driver_set;
mod events;
mod host;
mod job;
mod leases;
mod observations;
mod reconcile;
mod report;
mod reserve;
mod restarts;
mod sandboxes;
mod secrets;
mod services;
mod setup;
mod shutdown;
mod state;
mod volumes;
mod watchers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use proto::driver::ListResponse;
use proto::v1::HostHello;
use proto::v1::to_host::What;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::access::UserCommand;
use crate::backup::Transfer;
use crate::config::Config;
use crate::drivers::Backends;
use crate::environment::HostEnvironment;
use crate::error::Error;
use crate::exec::table;
use crate::links::{self, AttachedVolumes, ControllerLinks, Queries, RunningInstance, Selection};
use crate::monitor::{Monitor, StatusReports};
use crate::probe::Readiness;
use crate::secrets::SecretStore;
use crate::start::StartId;
use crate::step::ObservedState;
use crate::store::{LoadedState, Store};
use crate::task::ScopedTask;
use crate::utilization;
use assignments::Assignments;
use context::ContextBuilder;
use driver_set::DriverSet;
use events::{Event, EventSender, Jobs};
use host::LocalHost;
use job::StepRunner;
use leases::Leases;
use observations::Observations;
use report::Reporter;
use restarts::Restarts;
use sandboxes::Sandboxes;
use secrets::Secrets;
use services::Services;
use setup::Setups;
use shutdown::Shutdown;
use state::HostState;
use volumes::Volumes;
use watchers::Watchers;

/// Capacity of the event queue, and the maximum number of events handled in one iteration.
const EVENT_QUEUE_SIZE: usize = 256;
/// How long shutdown waits for in-flight launches. The next agent could not tell how an interrupted launch
/// ended.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The value of `HostHello.protocol`.
const PROTOCOL: u32 = 5;

/// The service's key space and the instance id.
type InstanceKey = (u32, u64);

/// Why an agent stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Only the agent stops. Its instances keep running.
    Agent,
    /// The host shuts down, so the instances are drained and stopped first.
    Host,
}

struct Agent {
    host: Arc<LocalHost>,
    state: HostState,
    /// Services that need a reconcile pass.
    dirty: BTreeSet<u32>,
    assignments: Assignments,
    steps: StepRunner,
    restarts: Restarts,
    leases: Leases,
    secrets: Secrets,
    setups: Setups,
    volumes: Volumes,
    watchers: Watchers,
    sandboxes: Sandboxes,
    shutdown: Shutdown,
    jobs: Jobs,
    reporter: Reporter,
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
    let (mut store, loaded) = Store::open(&config.data_dir, &env)?;
    let (events, incoming) = EventSender::channel(EVENT_QUEUE_SIZE);
    let (reports, reports_rx) = watch::channel(StatusReports::new());
    monitor.reports.get_or_init(|| reports_rx.clone());
    let backends = backends(&config, &store, loaded.host.uid, &env)?;
    store.shared_records.clone_from(&backends.shared_records);
    let (measured, utilization) = watch::channel(None);
    let measure = || utilization::measure(config.data_dir.clone(), env.blocking, measured);
    let _sampler = backends.is_local.then(measure).map(ScopedTask::spawn);
    let services = loaded.services.iter();
    let instances = services.flat_map(|(space, service)| service.instances.keys().map(|id| (*space, *id)));
    let secrets = SecretStore::open(client.clone(), loaded.host.uid, &config, instances);
    let host = LocalHost {
        uid: loaded.host.uid,
        agent_epoch: backends.shared_records.as_ref().map_or(0, |_| loaded.host.starts),
        listeners: backends.listeners.clone(),
        boot_id: table::boot_id(),
        environment: HostEnvironment::new(&config),
        runner: backends.runner.clone(),
        docker: backends.docker.clone(),
        transfer: Transfer::new(client.clone(), env.clone()),
        config,
        env,
        store,
        monitor,
    };
    let attached_volumes = AttachedVolumes::default();
    let reporter = Reporter::new(reports, attached_volumes.clone());
    let agent = Agent::new(host, loaded, backends, secrets.clone(), reporter, events.clone());
    let queries = Queries {
        host: agent.host.config.name.clone(),
        allows_exec: agent.host.config.allows_exec,
        docker: agent.host.docker.clone(),
        find: Arc::new({
            let events = events.clone();
            move |selection| Box::pin(events.find_running(selection))
        }),
    };
    let links = ControllerLinks {
        queries,
        driver_errors: agent.state.drivers.errors(),
        client,
        hello: agent.hello(),
        utilization,
        reports: reports_rx,
        on_message: Arc::new(move |cluster, what| Box::pin(events.send(Event::Controller { cluster, what }))),
        data_dir: agent.host.config.data_dir.clone(),
        secrets,
        attached_volumes,
        env: agent.host.env.clone(),
        monitor: agent.host.monitor.clone(),
        fallbacks: Arc::default(),
    };
    let _links = ScopedTask::spawn(links.run());
    agent.event_loop(incoming, stop).await;
    Ok(())
}

impl Agent {
    fn new(
        host: LocalHost,
        loaded: LoadedState,
        backends: Backends,
        secrets: SecretStore,
        reporter: Reporter,
        events: EventSender,
    ) -> Agent {
        let host = Arc::new(host);
        let state = HostState {
            services: Services::new(loaded.services),
            observations: Observations::default(),
            drivers: DriverSet::new(backends, loaded.host.starts),
        };
        Agent {
            dirty: BTreeSet::new(),
            assignments: Assignments::new(&state.services),
            steps: StepRunner::new(host.clone()),
            restarts: Restarts::new(host.clone()),
            leases: Leases::new(host.clone()),
            secrets: Secrets::new(host.clone(), secrets.clone()),
            setups: Setups::new(host.clone(), loaded.templates, secrets.clone(), events.clone()),
            volumes: Volumes::new(host.clone()),
            watchers: Watchers::new(host.clone(), events.clone()),
            sandboxes: Sandboxes::new(host.clone(), secrets),
            shutdown: Shutdown::new(host.clone()),
            jobs: Jobs::new(events),
            reporter,
            state,
            host,
        }
    }

    async fn event_loop(mut self, mut incoming: mpsc::Receiver<Event>, stop: impl Future<Output = Stop>) {
        let mut polls = interval(self.host.config.poll_interval);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::new();
        let exited = self.state.drivers.exited();
        tokio::pin!(stop);
        while !self.shutdown.may_exit(&self.state, &self.watchers) {
            tokio::select! {
                biased;
                reason = &mut stop, if !self.shutdown.has_begun() => match reason {
                    Stop::Agent => {
                        if !self.shutdown.await_role_change(&self.state, &self.watchers) {
                            break;
                        }
                    }
                    Stop::Host => {
                        tracing::info!("the host is shutting down; stopping its instances");
                        self.shutdown.stop_host();
                        polls.reset_immediately();
                    }
                },
                _ = polls.tick() => self.poll_drivers(),
                () = exited.notified() => self.poll_drivers(),
                _ = incoming.recv_many(&mut batch, EVENT_QUEUE_SIZE) => {
                    self.state.observations.next_iteration();
                    batch.drain(..).for_each(|event| self.handle_event(event));
                    self.reconcile().await;
                }
            }
        }
        if self.shutdown.has_begun() {
            // The last reports let controllers finish a change of primary, or replace one that could not hand over.
            sleep(self.host.config.poll_interval).await;
        }
        if timeout(SHUTDOWN_TIMEOUT, self.steps.wait_for_launches())
            .await
            .is_err()
        {
            tracing::warn!("shutting down with launches still in flight");
        }
    }

    fn poll_drivers(&mut self) {
        let iteration = self.state.observations.next_iteration();
        self.jobs.reap();
        let draining = self.state.track_drains(self.shutdown.is_host_stopping());
        self.state.drivers.poll(iteration, draining, &mut self.jobs);
    }

    /// Applies an event to the agent's state. Acting on the new state is left to the reconcile pass.
    fn handle_event(&mut self, event: Event) {
        let state = &mut self.state;
        match event {
            Event::Controller { cluster, what } => self.handle_message(cluster, what),
            Event::Polled {
                driver,
                poll_iteration,
                listed,
            } => {
                state.drivers.finish_poll(&driver, &listed);
                if let Ok(listed) = listed {
                    self.handle_poll(&driver, poll_iteration, listed);
                }
                // Reconcile every service, which also retries failed steps.
                self.dirty
                    .extend(self.state.services.iter().map(|(space, _)| space));
            }
            Event::StepFinished { key, step, outcome } => {
                self.steps.finish(&mut state.observations, key, step, outcome);
                self.dirty.insert(key.0);
            }
            Event::ReadinessChanged { key, start, ready } => self.handle_readiness(key, start, ready),
            Event::GroupChanged { key, start, status } => {
                if self.watchers.set_group_status(key, start, *status) {
                    self.dirty.insert(key.0);
                }
            }
            Event::SecretsFetched { key, start, outcome } => {
                self.secrets.finish_fetch(state, key, start, outcome);
                self.dirty.insert(key.0);
            }
            Event::SetupFinished { space, outcome } => {
                self.setups.finish(state, space, outcome);
                self.dirty.insert(space);
            }
            Event::ErasureFinished {
                space,
                target,
                is_erased,
            } => {
                self.volumes.finish_erasure(state, space, target, is_erased);
                self.dirty.insert(space);
            }
            // The query may have been given up.
            Event::FindRunning { selection, found } => drop(found.send(self.find_running(&selection))),
            Event::Measured { space, measurements } => {
                self.volumes
                    .finish_measurement(&mut state.services, space, measurements);
                self.dirty.insert(space);
            }
        }
    }

    fn handle_message(&mut self, cluster: u64, message: What) {
        let state = &mut self.state;
        match message {
            // Handled by the controller stream itself.
            What::Welcome(_) | What::Log(_) | What::Query(_) => {}
            What::Orders(orders) => self.dirty.extend(self.assignments.apply(state, cluster, orders)),
            What::Forget(deleted) => {
                let affected = self.assignments.delete(&mut state.services, cluster, deleted);
                self.dirty.extend(affected);
            }
            What::Lease(lease) => self.dirty.extend(self.leases.receive(state, cluster, &lease)),
            What::Release(request) => {
                let released = self
                    .assignments
                    .release_orphan(&mut state.services, cluster, &request);
                self.dirty.extend(released);
            }
        }
    }

    fn handle_poll(&mut self, driver: &str, poll_iteration: u64, listed: ListResponse) {
        let state = &mut self.state;
        if listed.has_sandboxes
            && let Some(extension) = state.drivers.sandbox_driver(driver)
        {
            self.volumes
                .apply_poll(state, driver, poll_iteration, &listed.volumes);
            self.sandboxes
                .apply_poll(state, &extension, &listed.processes, &mut self.jobs);
        }
        let store = &self.host.store;
        for (key, observed) in state.apply_poll(driver, poll_iteration, listed.processes, store) {
            self.assignments
                .record_orphan(state, driver, key, observed, store);
        }
    }

    fn handle_readiness(&mut self, key: InstanceKey, start: StartId, ready: Readiness) {
        let is_ready = ready.is_ok();
        let is_current = self.watchers.set_readiness(key, start, ready);
        let has_passed = is_current && is_ready;
        self.restarts.set_ready(key, has_passed);
        if has_passed {
            self.state.services.mark_template_ready(key);
        }
        if is_current {
            self.dirty.insert(key.0);
        }
    }

    fn find_running(&self, selection: &Selection) -> Vec<RunningInstance> {
        let contexts = ContextBuilder::new(&self.host, &self.secrets, &self.sandboxes);
        let selected = self.state.instances(selection.space).filter(|instance| {
            instance.service.cluster == selection.cluster
                && selection.instance.is_none_or(|id| id == instance.key.1)
                && instance.record.assignment.is_some()
                && *instance.observed() == ObservedState::Running(instance.start())
        });
        let found = selected.map(|instance| {
            let context = contexts.build(instance, self.setups.directory(instance));
            RunningInstance {
                access: self.state.drivers.access(&instance.record.driver),
                command: UserCommand {
                    start: instance.driver_start(),
                    arguments: Vec::new(),
                    environment: context.environment,
                    directory: context.directory,
                    user: context.user,
                    id: 0,
                },
            }
        });
        found.collect()
    }

    fn hello(&self) -> HostHello {
        let config = &self.host.config;
        HostHello {
            name: config.name.clone(),
            uid: self.host.uid,
            labels: config.labels.clone(),
            cpu_milli: config.cpu_milli,
            memory_bytes: config.memory_bytes,
            protocol: PROTOCOL,
            devices: config.devices.clone(),
            drivers: self.state.drivers.names().cloned().collect(),
            utilization: None,
            accepts_partial: true,
            renews_certificates: true,
            backs_up_volumes: true,
            driver_errors: Default::default(),
            agent_epoch: self.host.agent_epoch,
        }
    }
}
