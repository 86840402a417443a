//! The `exec` driver: runs each instance as a local process in its own process group and, if the host
//! allows it, its own cgroup.
//!
//! Instances are children of the agent that started them, and they outlive it. The next agent recognizes them
//! by pid and start time, and by a marker variable in their environment.
//!
//! ```text
//! exec/epoch               the highest agent epoch seen
//! exec/instances/SPACE-ID  the latest start of an instance
//! ```
//!
//! Invariant: a start is persisted before its process is spawned, so it is launched at most once. If the
//! agent dies between the two, the process is either found by its marker or treated as exited. The
//! conformance `suite` checks this.

mod access;
mod cgroup;
mod exit_status;
mod exits;
pub(crate) mod limits;
pub(crate) mod log;
pub(crate) mod marker;
pub(crate) mod record;
mod slot;
pub(crate) mod sockets;
pub(crate) mod spawn;
pub(crate) mod table;
pub(crate) mod user;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{Blocking, Env};
use parking_lot::Mutex;
use proto::driver::driver_server::Driver;
use proto::driver::{LaunchRequest, ListRequest, ListResponse, Process, Start, StopRequest, StopResponse};
use rustix::process::Signal;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::files::{self, FileError};
use exits::ExitWatcher;
pub use log::LogRotation;
use marker::ProcessMarker;
use record::{EpochFence, StartRecord, persist_error};
use slot::InstanceSlot;

/// Interval between scans for marked processes that no record accounts for.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks on a stopping instance.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A process that survives SIGKILL for this long is stuck in the kernel. The stop fails and the agent retries
/// it.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// The service's key space and the instance id.
type InstanceKey = (u32, u64);

/// The built-in process driver. Clones share their state.
#[derive(Clone)]
pub struct ExecDriver {
    shared: Arc<ExecState>,
    blocking: Blocking,
}

/// State shared by all clones of the driver.
struct ExecState {
    dir: PathBuf,
    /// Identifies this agent in process markers.
    owner: String,
    /// The kernel's boot id. Pids are meaningful only within one boot.
    boot_id: String,
    logs: LogRotation,
    /// The cgroup below which instances get theirs.
    parent_cgroup: Option<PathBuf>,
    /// Whether the configuration allows cgroups.
    has_cgroups: bool,
    epoch: EpochFence,
    /// Lock order: this map before any slot.
    slots: Mutex<BTreeMap<InstanceKey, Arc<Mutex<InstanceSlot>>>>,
    swept: Mutex<Instant>,
    exits: ExitWatcher,
}

impl ExecDriver {
    /// Opens the driver and adopts instances that are already running. `owner` must be unique among the
    /// agents on this host. With `cgroups`, instances get a cgroup if the host allows it.
    pub fn open(
        dir: &Path,
        owner: u64,
        logs: LogRotation,
        cgroups: bool,
        env: &Env,
    ) -> Result<ExecDriver, FileError> {
        let records = files::read_all::<StartRecord>(&dir.join("instances"))?;
        let slot = |record: StartRecord| {
            (
                (record.space, record.instance),
                Arc::new(Mutex::new(InstanceSlot::from(record))),
            )
        };
        let parent_cgroup = cgroup::writable_parents().into_iter().find(|_| cgroups);
        match &parent_cgroup {
            Some(parent) => tracing::info!(parent = %parent.display(), "each instance gets a cgroup"),
            None => tracing::info!("not using cgroups; instances are tracked by process group and marker"),
        }
        let shared = ExecState {
            dir: dir.to_owned(),
            owner: marker::owner(owner),
            boot_id: table::boot_id(),
            logs,
            parent_cgroup,
            has_cgroups: cgroups,
            epoch: EpochFence::open(dir),
            slots: Mutex::new(records.into_iter().map(|(_, record)| slot(record)).collect()),
            swept: Mutex::new(Instant::now()),
            exits: ExitWatcher::default(),
        };
        shared.sweep();
        shared.remove_stale_cgroups();
        Ok(ExecDriver {
            shared: Arc::new(shared),
            blocking: env.blocking,
        })
    }

    /// Returns what is notified when the main process of a listed instance exits.
    pub(crate) fn exited(&self) -> Arc<Notify> {
        self.shared.exits.exited.clone()
    }

    /// Runs blocking work: disk I/O or a scan of the process table.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ExecState) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let shared = self.shared.clone();
        let done = self.blocking.run(move || work(&shared)).await;
        done.map_err(|error| Status::internal(error.to_string()))
    }
}

#[async_trait]
impl Driver for ExecDriver {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let request = request.into_inner();
        self.run(move |shared| shared.launch(&request))
            .await?
            .map(Response::new)
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        let StopRequest {
            call,
            start,
            grace_ms,
            forget,
        } = request.into_inner();
        let start = start.ok_or_else(|| Status::invalid_argument("`start` is required"))?;
        self.run(move |shared| shared.epoch.check(call.as_ref()))
            .await??;
        let kill_at = Instant::now() + Duration::from_millis(grace_ms);
        let deadline = kill_at + KILL_TIMEOUT;
        let mut signal = Some(Signal::TERM);
        while !self
            .run(move |shared| shared.try_stop(&start, signal, deadline))
            .await?
        {
            if Instant::now() > deadline {
                return Err(Status::deadline_exceeded(
                    "instance is still running after SIGKILL",
                ));
            }
            sleep(STOP_POLL_INTERVAL).await;
            signal = (Instant::now() >= kill_at).then_some(Signal::KILL);
        }
        if forget {
            self.run(move |shared| shared.forget(&start)).await??;
        }
        Ok(Response::new(StopResponse {}))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let ListRequest { call, draining } = request.into_inner();
        let listed = self.run(move |shared| {
            shared.epoch.check(call.as_ref())?;
            let (mut processes, running) = shared.list();
            sockets::fill_idle(&mut processes, &draining);
            Ok::<_, Status>((processes, running))
        });
        let (processes, running) = listed.await??;
        self.shared.exits.update(&running);
        Ok(Response::new(ListResponse {
            processes,
            supports_options: true,
            ..ListResponse::default()
        }))
    }
}

impl ExecState {
    fn path(&self, (space, instance): InstanceKey) -> PathBuf {
        self.dir.join("instances").join(format!("{space}-{instance}"))
    }

    fn cgroup_name(&self, mark: &ProcessMarker) -> String {
        format!("holdfast-{}-{mark}", self.owner)
    }

    /// Removes this agent's empty cgroups that no running start uses.
    fn remove_stale_cgroups(&self) {
        let slots = self.slots.lock();
        let records = slots.values().map(|slot| slot.lock().record.clone());
        let running = records.filter(StartRecord::is_running);
        let used: Vec<String> = running.map(|record| self.cgroup_name(&record.marker())).collect();
        let prefix = format!("holdfast-{}-", self.owner);
        let parents = limits::CONTROLLERS.into_iter().filter_map(cgroup::own);
        let parents = parents.chain(self.parent_cgroup.clone());
        for path in parents.flat_map(|parent| cgroup::children(&parent)) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(&prefix) && !used.iter().any(|used| *used == name) {
                // Fails if the cgroup still has processes.
                let _ = cgroup::remove(&path);
            }
        }
    }

    /// Returns the directory for a start's cgroup, or an empty string if cgroups are not used.
    fn cgroup(&self, mark: &ProcessMarker) -> String {
        let name = self.cgroup_name(mark);
        let path = self.parent_cgroup.as_ref().map(|parent| parent.join(name));
        path.unwrap_or_default().to_string_lossy().into_owned()
    }

    fn slot(&self, key: InstanceKey) -> Arc<Mutex<InstanceSlot>> {
        self.slots.lock().entry(key).or_default().clone()
    }

    fn launch(&self, request: &LaunchRequest) -> Result<Process, Status> {
        self.epoch.check(request.call.as_ref())?;
        let start = request
            .start
            .ok_or_else(|| Status::invalid_argument("`start` is required"))?;
        let slot = self.slot((start.space, start.instance));
        let mut slot = slot.lock();
        slot.poll(self);
        if !slot.record.is_repeated_by(&start)? {
            slot.launch(self, &start, request).map_err(persist_error)?;
        }
        Ok(slot.record.process())
    }

    /// Returns true once nothing of this start or an earlier one is running. Otherwise sends `signal`.
    fn try_stop(&self, start: &Start, signal: Option<Signal>, deadline: Instant) -> bool {
        let slot = self.slot((start.space, start.instance));
        let mut slot = slot.lock();
        slot.record.number > start.number || slot.try_stop(self, signal, deadline)
    }

    fn forget(&self, start: &Start) -> Result<(), Status> {
        let key = (start.space, start.instance);
        let slot = self.slot(key);
        let mut slot = slot.lock();
        if slot.record.number <= start.number {
            files::remove(&self.path(key)).map_err(persist_error)?;
            *slot = InstanceSlot::default();
        }
        Ok(())
    }

    /// Returns all starts, and the pids of those that are running.
    fn list(&self) -> (Vec<Process>, BTreeSet<i32>) {
        let is_due = self.swept.lock().elapsed() > SWEEP_INTERVAL;
        if is_due {
            self.sweep();
        }
        let slots: Vec<Arc<Mutex<InstanceSlot>>> = {
            let mut slots = self.slots.lock();
            // Drop empty slots that no call is using.
            slots.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.lock().record.number != 0);
            slots.values().cloned().collect()
        };
        let mut processes = Vec::new();
        let mut running = BTreeSet::new();
        for slot in slots {
            let mut slot = slot.lock();
            slot.poll(self);
            if slot.record.number != 0 {
                processes.push(slot.record.process());
            }
            if slot.record.is_running() {
                running.insert(slot.record.pid);
            }
        }
        (processes, running)
    }

    /// Scans for processes that have our marker but are not a recorded running start. Adopts those spawned
    /// just before an agent died, and kills leftovers of finished starts.
    fn sweep(&self) {
        let mut marked: Vec<(ProcessMarker, table::ProcessStat)> = table::all()
            .into_iter()
            .filter_map(|stat| Some((ProcessMarker::of_process(stat.pid, &self.owner)?, stat)))
            .collect();
        // Visit group leaders first: the leader is the instance's main process.
        marked.sort_by_key(|(_, stat)| (!stat.is_group_leader(), stat.start_time));
        for (mark, stat) in marked {
            let slot = self.slot((mark.space, mark.instance));
            slot.lock().adopt_or_kill(self, &mark, &stat);
        }
        *self.swept.lock() = Instant::now();
    }
}
