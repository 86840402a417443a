//! The records that the built-in drivers persist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use proto::driver::{Call, LaunchRequest, Process, Start, State};
use tonic::Status;

use super::marker::ProcessMarker;
use super::{cgroup, table};
use crate::files::{self, FileError};

/// The latest start of an instance, stored as one file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StartRecord {
    #[prost(uint32, tag = "1")]
    pub space: u32,
    #[prost(uint64, tag = "2")]
    pub instance: u64,
    /// The start id, or 0 if the instance has never been started.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    /// A [`State`] value.
    #[prost(int32, tag = "4")]
    pub state: i32,
    /// The main process's pid, or 0 while it is being spawned.
    #[prost(int32, tag = "5")]
    pub pid: i32,
    /// The process's start time in clock ticks since boot. Guards against pid reuse.
    #[prost(uint64, tag = "6")]
    pub start_time: u64,
    /// The kernel's boot id at the time of the start.
    #[prost(string, tag = "7")]
    pub boot_id: String,
    /// How the process exited, or why it could not be started.
    #[prost(string, tag = "8")]
    pub text: String,
    /// The instance's directory.
    #[prost(string, tag = "9")]
    pub home: String,
    /// The directory of the start's cgroup. Empty if it has none.
    #[prost(string, tag = "10")]
    pub cgroup: String,
    /// The directories of the cgroups that enforce its limits.
    #[prost(string, repeated, tag = "11")]
    pub limit_cgroups: Vec<String>,
    /// The memory limit in bytes, or 0.
    #[prost(uint64, tag = "12")]
    pub memory_limit: u64,
    /// The configured stop signal. Empty for the default.
    #[prost(string, tag = "13")]
    pub stop_signal: String,
    /// For a container, the port inside it for each port on the host.
    #[prost(btree_map = "uint32, uint32", tag = "14")]
    pub container_ports: BTreeMap<u32, u32>,
    /// The offset in the log at which the start's output begins.
    #[prost(uint64, tag = "15")]
    pub log_offset: u64,
    /// Its ports by name, in case the agent loses its own record.
    #[prost(btree_map = "string, uint32", tag = "16")]
    pub ports: BTreeMap<String, u32>,
    /// The name of its container. Empty if an agent before protocol 5 has created that.
    #[prost(string, tag = "17")]
    pub container_name: String,
    /// Where its container has the data directory, if the service has chosen that.
    #[prost(string, tag = "18")]
    pub container_data: String,
}

impl StartRecord {
    /// Returns the record of a start that is about to be launched.
    pub fn new(start: &Start, request: &LaunchRequest) -> StartRecord {
        StartRecord {
            space: start.space,
            instance: start.instance,
            number: start.number,
            state: State::Running.into(),
            home: request.home.clone(),
            memory_limit: request.memory_limit_bytes,
            stop_signal: request.stop_signal.clone(),
            ports: request.ports.clone().into_iter().collect(),
            ..StartRecord::default()
        }
    }

    /// Returns true if `start` is the recorded one, and false if it may be launched after it.
    pub fn is_repeated_by(&self, start: &Start) -> Result<bool, Status> {
        let last = self.number;
        if last == start.number || (last < start.number && !self.is_running()) {
            return Ok(last == start.number);
        }
        let state = if self.is_running() {
            "is still running"
        } else {
            "is newer"
        };
        let text = format!("cannot launch start {}: start {last} {state}", start.number);
        Err(Status::failed_precondition(text))
    }

    /// Returns the marker of the start's processes.
    pub fn marker(&self) -> ProcessMarker {
        ProcessMarker {
            space: self.space,
            instance: self.instance,
            number: self.number,
        }
    }

    /// Returns all of the start's cgroups.
    pub fn cgroups(&self) -> impl Iterator<Item = &Path> {
        self.limit_cgroups.iter().map(Path::new).chain(self.cgroup())
    }

    /// Returns true unless the start is known to have finished.
    pub fn is_running(&self) -> bool {
        self.number != 0 && self.state == State::Running as i32
    }

    /// Returns the start's cgroup, if it has one.
    pub fn cgroup(&self) -> Option<&Path> {
        (!self.cgroup.is_empty()).then(|| Path::new(&self.cgroup))
    }

    /// Returns the live processes that are in the instance's cgroup or process group, or have its marker or
    /// one of its tags.
    pub fn processes(&self, owner: &str, boot_id: &str) -> BTreeSet<i32> {
        let StartRecord {
            pid,
            start_time: started_at,
            ..
        } = *self;
        let mark = self.marker();
        let tags = [
            mark.tag(owner),
            mark.probe_tag(owner),
            mark.hook_tag(owner),
            mark.role_probe_tag(owner),
        ];
        // A process group id cannot be reused until the entire group has exited.
        let is_group = pid != 0
            && self.boot_id == boot_id
            && table::get(pid).is_none_or(|stat| stat.start_time == started_at);
        let all = table::all().into_iter();
        let remaining = all.filter(|stat| {
            (is_group && stat.group == pid)
                || table::tag(stat.pid).is_some_and(|tag| tags.contains(&tag))
                || ProcessMarker::of_process(stat.pid, owner).as_ref() == Some(&mark)
        });
        let in_cgroup = self.cgroups().flat_map(cgroup::members);
        remaining.map(|stat| stat.pid).chain(in_cgroup).collect()
    }

    /// Converts the record to its driver protocol form.
    pub fn process(&self) -> Process {
        Process {
            start: Some(Start {
                space: self.space,
                instance: self.instance,
                number: self.number,
            }),
            state: self.state,
            text: self.text.clone(),
            idle: None,
            sandbox: None,
        }
    }
}

/// The highest agent epoch seen.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Epoch {
    #[prost(uint64, tag = "1")]
    epoch: u64,
}

/// Fences off calls from an earlier agent process.
pub struct EpochFence {
    path: PathBuf,
    epoch: Mutex<u64>,
}

impl EpochFence {
    /// Reads the epoch from a driver's directory.
    pub fn open(dir: &Path) -> EpochFence {
        let path = dir.join("epoch");
        let epoch = Mutex::new(files::read_or_set_aside::<Epoch>(&path).unwrap_or_default().epoch);
        EpochFence { path, epoch }
    }

    /// Rejects a stale epoch, and persists a newer one.
    pub fn check(&self, call: Option<&Call>) -> Result<(), Status> {
        let call_epoch = call.map_or(0, |call| call.epoch);
        let mut epoch = self.epoch.lock();
        if call_epoch < *epoch {
            return Err(Status::failed_precondition(format!(
                "stale agent epoch {call_epoch}; the current epoch is {epoch}"
            )));
        }
        if call_epoch > *epoch {
            files::write(&self.path, &Epoch { epoch: call_epoch }).map_err(persist_error)?;
            *epoch = call_epoch;
        }
        Ok(())
    }
}

/// Converts a failure to write a record into an error that the agent retries.
pub fn persist_error(error: FileError) -> Status {
    Status::unavailable(holdfast_client::chain(&error))
}
