//! One controller: the real `holdfast` process on its own host, which can be killed, paused and restarted.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use anyhow::{Context, Result};
use testkit::launch::{self, Process, Serve, Signal};
use workload::balancer;

use crate::clock::WallClock;
use crate::crash_window::CrashWindow;
use crate::disk::Disk;
use crate::hosts::Hosts;
use crate::shape::ClusterShape;
use crate::system;

/// Every controller listens on the same ports, because each has its own host. Only a successor may
/// have another peer port.
pub const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const HTTP_PORT: u16 = 2381;
/// Free space below which a controller rejects writes. It is low because the test disks are small.
pub const RESERVE_BYTES: u64 = 64 << 20;

/// Exit code of a controller that has hit a fatal error. It never results from a requested shutdown.
const FATAL_EXIT_CODE: i32 = 70;

/// The exit of a process that the harness did not kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessExit {
    /// The exit status.
    pub status: ExitStatus,
    /// Whether the process was asked to stop and exited without crashing.
    pub planned: bool,
}

impl ProcessExit {
    fn new(status: ExitStatus, stopping: bool) -> ProcessExit {
        let graceful = match status.code() {
            Some(code) => code != FATAL_EXIT_CODE,
            // SIGTERM may arrive before the process has installed its signal handler.
            None => status.signal() == Some(libc::SIGTERM),
        };
        ProcessExit {
            status,
            planned: stopping && graceful,
        }
    }
}

/// A controller process with its disk, clock and fault state.
pub struct Controller {
    /// Host number, starting at 1.
    pub id: u64,
    /// Node id. It starts out equal to `id` and changes with each wipe.
    pub node: u64,
    /// The destroyed node that it names with `--replaces`.
    pub replaces: Option<u64>,
    /// The port for peers.
    pub peer_port: u16,
    /// The peer addresses of the other controllers.
    pub join: Vec<String>,
    /// Declared before the disk, so that the process is killed before its disk is dropped.
    child: Option<Process>,
    /// The fault-injecting disk that holds the data directory.
    pub disk: Disk,
    /// The adjustable wall clock.
    pub clock: WallClock,
    /// File that receives stdout and stderr.
    pub log: PathBuf,
    /// URL of the snapshot repository, or empty for none.
    pub repository: String,
    /// Additional environment variables.
    pub variables: Vec<(&'static str, String)>,
    /// Settings shared by the whole cluster.
    pub shape: ClusterShape,
    /// Whether the process is stopped by SIGSTOP.
    pub paused: bool,
    /// Number of active faults that keep the process down.
    pub held_down: u32,
    /// Whether the process was sent SIGTERM.
    pub stopping: bool,
    /// Tracks when a crash of the process is expected.
    pub crash_window: CrashWindow,
    /// Whether a disk fault is active.
    pub disk_faulty: bool,
    binary: PathBuf,
    address: String,
    /// Exits not yet returned by [`Controller::take_exits`].
    exits: Vec<ProcessExit>,
}

impl Controller {
    /// Creates the controller at `position`, given the addresses of all hosts. Does not start it.
    pub fn new(
        position: usize,
        addresses: &[String],
        binary: &Path,
        logs: &Path,
        disk: Disk,
        clock: WallClock,
        shape: ClusterShape,
    ) -> Self {
        let join = addresses.iter().enumerate().filter(|(at, _)| *at != position);
        let join = join.map(|(_, address)| format!("{address}:{PEER_PORT}"));
        Controller {
            id: position as u64 + 1,
            node: position as u64 + 1,
            replaces: None,
            peer_port: PEER_PORT,
            disk,
            clock,
            log: logs.join(format!("node-{}.log", position + 1)),
            repository: String::new(),
            variables: Vec::new(),
            shape,
            paused: false,
            held_down: 0,
            stopping: false,
            crash_window: CrashWindow::default(),
            disk_faulty: false,
            binary: binary.to_owned(),
            join: join.collect(),
            address: addresses[position].clone(),
            child: None,
            exits: Vec::new(),
        }
    }

    /// Client address (`host:port`).
    pub fn endpoint(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.address)
    }

    /// Peer address (`host:port`).
    pub fn peer_address(&self) -> String {
        format!("{}:{}", self.address, self.peer_port)
    }

    /// Whether there is a process.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Whether there is a process that is not paused.
    pub fn is_active(&self) -> bool {
        self.is_running() && !self.paused
    }

    /// Initializes the data directory as the first node of a new cluster.
    pub fn init_cluster(&self, partitions: u32) -> Result<()> {
        Ok(launch::init(&self.binary, self.disk.data(), partitions)?)
    }

    /// Starts the process unless it is already running.
    pub fn start(&mut self) -> Result<()> {
        self.reap()?;
        if self.is_running() {
            return Ok(());
        }
        let [program, net] = Hosts::enter(self.id as usize - 1);
        let serve = Serve {
            wrapper: vec![program, net, "--".to_owned()],
            binary: self.binary.clone(),
            data_dir: self.disk.data().to_owned(),
            client: self.endpoint(),
            peer: Some(self.peer_address()),
            http: Some(format!("{}:{HTTP_PORT}", self.address)),
            join: self.join.clone(),
        };
        let mut command = serve.command();
        if let Some(zone) = self.shape.zone(self.id as usize - 1) {
            command.args(["--zone", &zone]);
        }
        if let Some(node) = self.replaces {
            command.args(["--replaces", &node.to_string()]);
        }
        let settings = [
            ("NODE_NAME", format!("node-{}", self.id)),
            ("NODE_ID", self.node.to_string()),
            ("DISK_RESERVE_BYTES", RESERVE_BYTES.to_string()),
            ("RAFT_LOG_ENTRIES", self.shape.log_entries.to_string()),
            ("RAFT_LOG_ENTRIES_KEPT", self.shape.log_entries_kept.to_string()),
            ("SNAPSHOTS_REPOSITORY", self.repository.clone()),
            (
                "SNAPSHOTS_FETCH_BYTES_MIN",
                self.shape.fetch_bytes_min.to_string(),
            ),
            ("SNAPSHOTS_ARCHIVE", self.shape.archive.to_string()),
            ("SNAPSHOTS_ARCHIVE_INTERVAL_MS", "500".to_owned()),
            // An outage of the repository of some seconds leaves a gap.
            ("SNAPSHOTS_ARCHIVE_BACKLOG_BYTES", "10000".to_owned()),
            ("LOG_FORMAT", "json".to_owned()),
            ("LOG_LEVEL", "info,openraft=warn,node::request=debug".to_owned()),
        ];
        let thresholds = [
            ("BALANCER_SPLIT_BYTES", balancer::SPLIT_BYTES.to_string()),
            ("BALANCER_SPLIT_AFTER_MS", balancer::SPLIT_AFTER_MS.to_string()),
            ("BALANCER_MERGE_AFTER_MS", balancer::MERGE_AFTER_MS.to_string()),
        ];
        let thresholds = thresholds.into_iter().filter(|_| self.shape.balancer);
        for (name, value) in settings.into_iter().chain(thresholds) {
            command.env(format!("HOLDFAST_{name}"), value);
        }
        command.envs(self.clock.env_vars()).envs(self.variables.clone());
        let child = Process::start_logged(&mut command, &self.log).context("cannot start a controller")?;
        self.paused = false;
        self.stopping = false;
        self.child = Some(child);
        Ok(())
    }

    /// Sends SIGKILL and returns the exit status, or `None` if there was no process or it had already exited.
    pub fn kill(&mut self) -> Result<Option<ExitStatus>> {
        let Some(mut child) = self.child.take() else {
            return Ok(None);
        };
        self.paused = false;
        let status = child.kill().context("cannot kill a controller")?;
        if status.signal() == Some(libc::SIGKILL) {
            return Ok(Some(status));
        }
        self.exits.push(ProcessExit::new(status, self.stopping));
        Ok(None)
    }

    /// Sends a signal, if there is a process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        match &self.child {
            Some(child) => Ok(child.signal(signal)?),
            None => Ok(()),
        }
    }

    /// Reaps the process if it has exited. Returns the exit status only from the call that reaps it.
    pub fn reap(&mut self) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else {
            return Ok(None);
        };
        let status = child.try_wait().context("cannot poll a controller process")?;
        if let Some(status) = status {
            self.child = None;
            self.paused = false;
            self.exits.push(ProcessExit::new(status, self.stopping));
        }
        Ok(status)
    }

    /// Returns all exits since the last call, including those that other methods reaped.
    pub fn take_exits(&mut self) -> Result<Vec<ProcessExit>> {
        self.reap()?;
        Ok(std::mem::take(&mut self.exits))
    }

    /// The process state from `/proc`: `T` if it is stopped.
    pub fn state(&self) -> Option<char> {
        system::process_state(self.child.as_ref()?.id())
    }

    /// Like [`Controller::kill`], and keeps the process down until [`Controller::release`].
    pub fn hold_down(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.kill()?;
        self.held_down += 1;
        Ok(status)
    }

    /// Starts the process again, unless another fault keeps it down.
    pub fn release(&mut self) -> Result<()> {
        self.held_down = self.held_down.saturating_sub(1);
        match self.held_down {
            0 => self.start(),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requested_exits_are_planned() {
        let exited = |code: i32| ExitStatus::from_raw(code << 8);
        for (status, planned) in [
            (exited(0), true),
            // The shutdown timed out, or was requested during startup.
            (exited(1), true),
            (exited(FATAL_EXIT_CODE), false),
            (ExitStatus::from_raw(libc::SIGTERM), true),
            (ExitStatus::from_raw(libc::SIGSEGV), false),
        ] {
            assert_eq!(ProcessExit::new(status, true).planned, planned, "{status}");
            assert!(!ProcessExit::new(status, false).planned, "{status}");
        }
    }
}
