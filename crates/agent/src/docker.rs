//! The `docker` driver: runs each start of an instance as one container.
//!
//! ```text
//! docker/epoch               the highest agent epoch seen
//! docker/instances/SPACE-ID  the latest start of an instance
//! docker/cursors/SPACE-ID    how much of its container's output has been copied to its log
//! ```
//!
//! Each running start has a supervisor task, which copies the container's output and records its exit. `List`
//! reads only the records, so an engine that is down does not make instances look dead. It reports the outage
//! instead (`health`).
//!
//! Invariant: a start is persisted before its container is created, and only the call that persisted it
//! starts the container. A supervisor that finds a container that never started removes it, so a start is
//! launched at most once.

mod commands;
mod container;
mod engine;
mod exit;
mod health;
mod output;
mod preflight;
mod registry;
mod volume_rule;
mod volumes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bollard::models::{ContainerState, ContainerStateStatusEnum, ImageConfig};
use env::Env;
use parking_lot::Mutex;
use proto::driver::driver_server::Driver;
use proto::driver::{
    Call, LaunchRequest, ListRequest, ListResponse, Process, Start, State, StopRequest, StopResponse,
};
use proto::v1::Prefetch;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::command;
use crate::config::Config;
use crate::exec::record::{EpochFence, StartRecord, persist_error};
use crate::exec::{LogRotation, log, marker, sockets, table};
use crate::files::{self, FileError};
use crate::task::ScopedTask;
use crate::variables::Environment;
pub(crate) use commands::RunningContainer;
use container::{Container, HostSettings};
use engine::{Engine, EngineError};
pub(crate) use volume_rule::with_volume_rule;

/// Delay before a supervisor contacts the engine again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a killed container may take to disappear before the stop fails, and the agent retries it.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `List` waits for the engine to locate a draining container.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The built-in container driver.
pub struct DockerDriver {
    shared: Arc<DockerState>,
    slots: Mutex<BTreeMap<(u32, u64), Arc<Slot>>>,
    /// Locked while the one container exists with which future starts are checked.
    preflight: tokio::sync::Mutex<()>,
    _health: ScopedTask,
}

/// State that the driver shares with its supervisors.
struct DockerState {
    dir: PathBuf,
    host: HostSettings,
    engine: Engine,
    /// Why the engine counts as down. Empty while it does not.
    engine_error: Mutex<String>,
    epoch: EpochFence,
    boot_id: String,
    env: Env,
}

/// One instance.
#[derive(Default)]
struct Slot {
    record: watch::Sender<StartRecord>,
    /// The supervisor of the latest start. Locked throughout a launch or a stop.
    supervisor: tokio::sync::Mutex<Option<ScopedTask>>,
}

impl DockerDriver {
    /// Opens the driver and adopts the containers that are already running. `owner` must be unique among the
    /// agents that use the engine. The engine at `socket` need not be running yet.
    pub fn open(
        dir: &Path,
        socket: &str,
        owner: u64,
        config: &Config,
        env: &Env,
    ) -> Result<DockerDriver, FileError> {
        let records = files::read_all::<StartRecord>(&dir.join("instances"))?;
        let cursors = dir.join("cursors");
        std::fs::create_dir_all(&cursors).map_err(files::io_error("create", &cursors))?;
        let inherited = config.inherit.iter();
        let inherited = inherited.filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)));
        let shared = Arc::new(DockerState {
            dir: dir.to_owned(),
            host: HostSettings {
                owner: marker::owner(owner),
                address: config.address.clone(),
                allowed_mounts: config.allowed_mounts.clone(),
                inherited: inherited.collect::<Environment>(),
                logs: LogRotation {
                    bytes: config.log_bytes,
                    kept: config.rotated_logs,
                },
            },
            engine: Engine::new(socket),
            engine_error: Mutex::default(),
            epoch: EpochFence::open(dir),
            boot_id: table::boot_id(),
            env: env.clone(),
        });
        let slots = records.into_iter().map(|(_, record)| {
            let key = (record.space, record.instance);
            let is_running = record.is_running();
            let record = watch::Sender::new(record);
            let supervisor = is_running.then(|| shared.supervise(&record)).into();
            (key, Arc::new(Slot { record, supervisor }))
        });
        let slots = Mutex::new(slots.collect());
        let _health = ScopedTask::spawn(health::watch(shared.clone()));
        Ok(DockerDriver {
            shared,
            slots,
            preflight: Default::default(),
            _health,
        })
    }

    /// Pulls the image of a future start, and has the engine check its container. `secret` has the registry's credentials, if any.
    pub(crate) async fn prefetch(&self, next: &Prefetch, secret: &[u8]) -> Result<(), String> {
        let body = preflight::describe(next, &self.shared.dir, &self.shared.host)?;
        let image = body.image.as_deref().unwrap_or_default();
        let declared = self.shared.ensure_image(image, secret).await?.volumes;
        let settings = with_volume_rule(next.container_settings.clone(), next.refuses_volumes);
        let mounts = next.container.iter().flat_map(|options| &options.mounts);
        volume_rule::check(
            &settings,
            &declared.unwrap_or_default(),
            mounts.map(|mount| &mount.path),
        )?;
        let _turn = self.preflight.lock().await;
        let name = format!("holdfast-{}-check", self.shared.host.owner);
        let checked = self.shared.engine.check(&name, body).await;
        checked.map_err(|error| format!("cannot create the container: {error}"))
    }

    /// Returns the digest that an image has in its registry, or nothing if it was built on this host.
    pub(crate) async fn resolve(&self, image: &str, secret: &[u8]) -> Result<String, String> {
        container::check_settings(&BTreeMap::from([("image".to_owned(), image.to_owned())]), |_| {
            false
        })?;
        let credentials = registry::credentials(image, secret)?;
        let digest = self.shared.engine.digest(image, credentials).await;
        digest.map_err(|error| error.to_string())
    }

    async fn admit(&self, call: Option<Call>, start: Option<Start>) -> Result<(Start, Arc<Slot>), Status> {
        self.shared.check_epoch(call).await?;
        let start = start.ok_or_else(|| Status::invalid_argument("`start` is required"))?;
        let slot = self
            .slots
            .lock()
            .entry((start.space, start.instance))
            .or_default()
            .clone();
        Ok((start, slot))
    }
}

#[async_trait]
impl Driver for DockerDriver {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let request = request.into_inner();
        let (start, slot) = self.admit(request.call.clone(), request.start).await?;
        let mut supervisor = slot.supervisor.lock().await;
        let is_repeated = slot.record.borrow().is_repeated_by(&start)?;
        let mut launched = Ok(());
        if !is_repeated {
            *supervisor = None;
            launched = self.shared.launch(&start, &request, &slot.record).await;
        }
        let record = slot.record.borrow().clone();
        if record.is_running() {
            supervisor.get_or_insert_with(|| self.shared.supervise(&slot.record));
        }
        launched.map(|()| Response::new(record.process()))
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        let request = request.into_inner();
        let (start, slot) = self.admit(request.call, request.start).await?;
        let mut supervisor = slot.supervisor.lock().await;
        let record = slot.record.borrow().clone();
        if record.number > start.number {
            return Ok(Response::new(StopResponse {}));
        }
        if record.is_running() {
            supervisor.get_or_insert_with(|| self.shared.supervise(&slot.record));
            let grace = Duration::from_millis(request.grace_ms);
            self.shared.terminate(&slot.record, grace).await?;
        }
        if request.forget && record.number != 0 {
            self.shared.forget(&record).await?;
            slot.record.send_replace(StartRecord::default());
        }
        Ok(Response::new(StopResponse {}))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let ListRequest { call, draining } = request.into_inner();
        self.shared.check_epoch(call).await?;
        let records: Vec<StartRecord> = {
            let mut slots = self.slots.lock();
            // Drop empty slots that no call is using.
            slots.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.record.borrow().number != 0);
            slots.values().map(|slot| slot.record.borrow().clone()).collect()
        };
        let processes = records
            .iter()
            .filter(|record| record.number != 0)
            .map(|record| async {
                let mut process = record.process();
                if let Some(draining) = draining.iter().find(|draining| draining.start == process.start) {
                    let idle = timeout(IDLE_TIMEOUT, self.shared.is_idle(record, draining.port)).await;
                    process.idle = Some(idle == Ok(Some(true)));
                }
                process
            });
        Ok(Response::new(ListResponse {
            processes: futures::future::join_all(processes.collect::<Vec<_>>()).await,
            supports_options: true,
            error: self.shared.engine_error.lock().clone(),
            ..ListResponse::default()
        }))
    }
}

impl DockerState {
    async fn check_epoch(self: &Arc<Self>, call: Option<Call>) -> Result<(), Status> {
        let shared = self.clone();
        self.env
            .blocking
            .run(move || shared.epoch.check(call.as_ref()))
            .await?
    }

    fn path(&self, kind: &str, record: &StartRecord) -> PathBuf {
        self.dir
            .join(kind)
            .join(format!("{}-{}", record.space, record.instance))
    }

    async fn save(&self, record: &StartRecord) -> Result<(), Status> {
        let path = self.path("instances", record);
        let record = record.clone();
        let written = self.env.blocking.run(move || files::write(&path, &record));
        written.await?.map_err(persist_error)
    }

    /// Performs a new start. After an error, the supervisor determines the outcome if the start was recorded.
    async fn launch(
        &self,
        start: &Start,
        request: &LaunchRequest,
        slot: &watch::Sender<StartRecord>,
    ) -> Result<(), Status> {
        let mut record = StartRecord::new(start, request);
        record.boot_id.clone_from(&self.boot_id);
        record.container_name = self.host.new_name(request, &record);
        record.container_data = request.settings.get("data").cloned().unwrap_or_default();
        let home = record.home.clone();
        record.log_offset = self.env.blocking.run(move || log::end(home.as_ref())).await?;
        let name = self.host.name(&record);
        let failure = match self.prepare(request, &record).await {
            Err(reason) => reason,
            Ok(container) => {
                record.container_ports = container.ports.clone();
                self.save(&record).await?;
                slot.send_replace(record.clone());
                match self.engine.run(&name, container.body, request).await {
                    Ok(()) => return Ok(()),
                    Err(EngineError::Rejected(reason)) => {
                        self.engine.remove(&name).await?;
                        format!("cannot start the container: {reason}")
                    }
                    Err(unknown) => return Err(unknown.into()),
                }
            }
        };
        record.state = State::NotStarted.into();
        record.text = failure;
        self.save(&record).await?;
        slot.send_replace(record);
        Ok(())
    }

    /// Does what can be repeated safely: pulls the image, fills its volumes, and describes the container.
    async fn prepare(&self, request: &LaunchRequest, record: &StartRecord) -> Result<Container, String> {
        let mut container = Container::new(request, record, &self.host)?;
        let image = container.body.image.clone().unwrap_or_default();
        let secret = request
            .container
            .as_ref()
            .map(|options| &options.registry_credentials[..]);
        let defaults = self.ensure_image(&image, secret.unwrap_or_default()).await?;
        container.choose_directory(request, &defaults.working_dir.unwrap_or_default());
        let declared = defaults.volumes.unwrap_or_default();
        let mounts = request.container.iter().flat_map(|options| &options.mounts);
        volume_rule::check(&request.settings, &declared, mounts.map(|mount| &mount.path))?;
        let cleared = self.remove_leftovers(record).await;
        cleared.map_err(|error| format!("cannot remove an earlier container: {error}"))?;
        volumes::mount(
            &self.engine,
            self.env.blocking,
            &self.host.name(record),
            &mut container.body,
            request,
            &declared,
        )
        .await
        .map_err(|error| error.to_string())?;
        Ok(container)
    }

    async fn ensure_image(&self, image: &str, secret: &[u8]) -> Result<ImageConfig, String> {
        let pulled = self
            .engine
            .ensure_image(image, registry::credentials(image, secret)?)
            .await;
        pulled.map_err(|error| format!("cannot get image {image}: {error}"))
    }

    async fn terminate(&self, slot: &watch::Sender<StartRecord>, grace: Duration) -> Result<(), Status> {
        let name = self.host.name(&slot.borrow());
        // The engine has combined the service's stop signal with the image's.
        let container = self.engine.inspect(&name).await?;
        let signal = container.and_then(|container| container.config?.stop_signal);
        let signal = signal.filter(|signal| !signal.is_empty());
        let mut updates = slot.subscribe();
        for (signal, limit) in [
            (signal.as_deref().unwrap_or("SIGTERM"), grace),
            ("SIGKILL", KILL_TIMEOUT),
        ] {
            self.engine.signal(&name, signal).await?;
            if timeout(limit, updates.wait_for(|record| !record.is_running()))
                .await
                .is_ok()
            {
                return Ok(());
            }
        }
        Err(Status::deadline_exceeded(
            "container is still running after SIGKILL",
        ))
    }

    async fn forget(&self, record: &StartRecord) -> Result<(), Status> {
        let paths = ["cursors", "instances"].map(|kind| self.path(kind, record));
        // An agent that died may have left a stopped container. A start that failed because the engine is
        // unreachable must not wait for it.
        match self.remove_leftovers(record).await {
            Err(EngineError::Rejected(error)) => {
                tracing::warn!(start = %record.marker(), error, "left a stopped container behind, with its volumes");
            }
            Err(error) if record.state != State::NotStarted as i32 => return Err(error.into()),
            _ => {}
        }
        let removed = self
            .env
            .blocking
            .run(move || paths.iter().try_for_each(|path| files::remove(path)));
        removed.await?.map_err(persist_error)
    }

    /// Removes the containers of an instance that is not running.
    async fn remove_leftovers(&self, record: &StartRecord) -> Result<(), EngineError> {
        for id in self.engine.labelled(&self.host.label(record)).await? {
            volumes::save_and_remove(&self.engine, self.env.blocking, &id, &record.home).await?;
        }
        Ok(())
    }

    /// Looks for connections inside the container, because forwarded ones do not appear on the host.
    async fn is_idle(&self, record: &StartRecord, host_port: u32) -> Option<bool> {
        let port = *record.container_ports.get(&host_port)?;
        let container = self.engine.inspect(&self.host.name(record)).await.ok()??;
        let id = container.id?;
        let pid = container.state?.pid?;
        let look = move || {
            // The pid names another process if the agent and the engine are in different pid namespaces.
            let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
            Some(cgroups.contains(&id) && !sockets::busy_ports(&pid.to_string())?.contains(&port))
        };
        self.env.blocking.run(look).await.ok()?
    }

    fn supervise(self: &Arc<Self>, slot: &watch::Sender<StartRecord>) -> ScopedTask {
        let shared = self.clone();
        let slot = slot.clone();
        ScopedTask::spawn(async move {
            let mut record = slot.borrow().clone();
            let mut last_error = String::new();
            while let Err(error) = shared.await_exit(&mut record).await {
                if last_error != error.message() {
                    last_error = error.message().to_owned();
                    tracing::warn!(start = %record.marker(), error = last_error, "cannot watch container");
                }
                sleep(RETRY_DELAY).await;
            }
            slot.send_replace(record);
        })
    }

    /// Copies the container's output until it exits, records the exit and removes the container.
    async fn await_exit(&self, record: &mut StartRecord) -> Result<(), Status> {
        let name = self.host.name(record);
        let mut has_followed = false;
        while record.is_running() {
            let state = self
                .engine
                .inspect(&name)
                .await?
                .and_then(|container| container.state);
            let has_started =
                |state: &ContainerState| state.status != Some(ContainerStateStatusEnum::CREATED);
            let unseen = if state.is_some() {
                "the container's start was interrupted"
            } else {
                "exit status unknown: the container was removed, or its start was interrupted"
            };
            let Some(state) = state.filter(has_started) else {
                // Removed first, in case a request to start it is still in flight.
                self.engine.remove(&name).await?;
                record.text = unseen.to_owned();
                break;
            };
            let is_running = state.running == Some(true);
            if is_running && std::mem::replace(&mut has_followed, true) {
                sleep(RETRY_DELAY).await;
            }
            let cursor = self.path("cursors", record);
            let stream = self.engine.output(&name, is_running).await?;
            output::copy(stream, record, cursor, self.host.logs, self.env.blocking).await?;
            if !is_running {
                let exit = exit::describe(&state, record, &self.boot_id);
                let home = record.home.clone();
                let offset = record.log_offset;
                record.text = self
                    .env
                    .blocking
                    .run(move || log::with_last_line(exit, home.as_ref(), offset))
                    .await?;
                break;
            }
        }
        record.state = State::Ended.into();
        self.save(record).await?;
        let mark = record.marker();
        let owner = &self.host.owner;
        for tag in [
            mark.probe_tag(owner),
            mark.hook_tag(owner),
            mark.role_probe_tag(owner),
        ] {
            command::kill_tagged(&self.env, tag).await;
        }
        // The container has stopped, so a failure must not delay the report. The next start and `forget` try again.
        if let Err(error) =
            volumes::save_and_remove(&self.engine, self.env.blocking, &name, &record.home).await
        {
            tracing::warn!(container = name, %error, "failed to remove a stopped container");
        }
        Ok(())
    }
}
