//! Supervision of one instance: its latest start and the resulting processes.

use std::path::Path;
use std::process::Child;

use proto::driver::{LaunchRequest, Start, State};
use rustix::process::Signal;
use tokio::time::Instant;

use super::marker::ProcessMarker;
use super::record::StartRecord;
use super::table::{self, ProcessStat};
use super::{ExecState, cgroup, exit_status, limits, log, spawn};
use crate::files::{self, FileError};

/// An instance's persisted record and its in-memory process state.
#[derive(Default)]
pub struct InstanceSlot {
    pub record: StartRecord,
    /// Set if this agent process spawned the instance. Only the parent can collect the exit status.
    child: Option<Child>,
    /// Set while a stop is in progress. Until this deadline, polling leaves the remaining processes alone.
    stop_deadline: Option<Instant>,
    /// Whether the main process exited successfully while others were running, as a daemon's parent does.
    has_daemonized: bool,
    /// Whether only the main process has been signalled. The others get SIGTERM once it has exited.
    is_sigterm_pending: bool,
}

/// Whether a process belongs to a job of `holdfast job work`. The worker lets its job finish when it gets SIGTERM.
fn runs_job(pid: i32) -> bool {
    table::variable(pid, "HOLDFAST_JOB").is_some()
}

impl From<StartRecord> for InstanceSlot {
    fn from(record: StartRecord) -> InstanceSlot {
        InstanceSlot {
            record,
            ..InstanceSlot::default()
        }
    }
}

impl InstanceSlot {
    /// Persists the start, then spawns its process. An error means that nothing was spawned.
    pub fn launch(
        &mut self,
        shared: &ExecState,
        start: &Start,
        request: &LaunchRequest,
    ) -> Result<(), FileError> {
        let mark = ProcessMarker::from(start);
        let limits = table::stop_signal(&request.stop_signal)
            .and_then(|_| limits::plan(request, &shared.cgroup_name(&mark), shared.has_cgroups));
        let limit_cgroups = limits
            .iter()
            .flatten()
            .map(|limit| limit.cgroup.to_string_lossy());
        let record = StartRecord {
            boot_id: shared.boot_id.clone(),
            cgroup: shared.cgroup(&mark),
            limit_cgroups: limit_cgroups.map(String::from).collect(),
            log_offset: log::end(Path::new(&request.home)),
            ..StartRecord::new(start, request)
        };
        files::write(&shared.path((start.space, start.instance)), &record)?;
        *self = InstanceSlot::from(record);
        let cgroup = self.record.cgroup();
        match limits.and_then(|limits| spawn::spawn(request, &mark, &shared.owner, cgroup, &limits)) {
            Ok(child) => {
                self.record.pid = child.id() as i32;
                self.record.start_time = table::get(self.record.pid).map_or(0, |stat| stat.start_time);
                self.child = Some(child);
                self.save(shared);
            }
            Err(text) => self.finish(shared, State::NotStarted, text),
        }
        Ok(())
    }

    /// Detects an exit, or rotates the log if the instance is running. When the main process exits, its
    /// remaining processes are killed, and the start finishes only once they are gone. The same happens
    /// when the kernel has killed any of them for exceeding the memory limit.
    pub fn poll(&mut self, shared: &ExecState) {
        if !self.record.is_running() || self.stop_deadline.is_some_and(|until| until > Instant::now()) {
            return;
        }
        // In this order, because the kernel counts a kill before the process exits.
        let exit = self.exit_reason(shared);
        let out_of_memory = self.out_of_memory();
        if let Some(mut exit) = out_of_memory.clone().or(exit) {
            let remaining = self.record.processes(&shared.owner, &shared.boot_id);
            if !remaining.is_empty() {
                let status = self.child.as_mut().and_then(|child| child.try_wait().ok()?);
                self.has_daemonized |= status.is_some_and(|status| status.success());
                return remaining
                    .into_iter()
                    .for_each(|pid| table::signal(pid, Signal::KILL));
            }
            if self.exit_reason(shared).is_none() {
                // The main process is still exiting, and has yet to be reaped.
                return;
            }
            if self.has_daemonized && out_of_memory.is_none() {
                exit.push_str("; killed its background processes (run the program in the foreground)");
            }
            let text = log::with_last_line(exit, Path::new(&self.record.home), self.record.log_offset);
            self.finish(shared, State::Ended, text);
        } else if !self.record.home.is_empty()
            && let Err(error) = shared.logs.rotate(Path::new(&self.record.home))
        {
            tracing::warn!(home = self.record.home, %error, "failed to rotate instance log");
        }
    }

    /// Returns true once none of the instance's processes is running. Otherwise sends `signal`. A configured
    /// stop signal replaces SIGTERM and goes to the main process alone, because it may mean something else to
    /// the others: SIGINT makes a PostgreSQL backend stop waiting for its standby.
    pub fn try_stop(&mut self, shared: &ExecState, signal: Option<Signal>, deadline: Instant) -> bool {
        if !self.record.is_running() {
            return true;
        }
        self.stop_deadline = Some(deadline);
        if self.exit_reason(shared).is_none() {
            let configured = table::stop_signal(&self.record.stop_signal).ok().flatten();
            if let Some(configured) = configured.filter(|_| signal == Some(Signal::TERM)) {
                table::signal(self.record.pid, configured);
                self.is_sigterm_pending = true;
            } else if let Some(signal) = signal {
                let group = self.record.pid;
                // Many programs treat a second SIGTERM as a request to exit immediately.
                let mut others = self.record.processes(&shared.owner, &shared.boot_id);
                others.retain(|pid| table::get(*pid).is_some_and(|stat| stat.group != group));
                others.retain(|pid| signal != Signal::TERM || !runs_job(*pid));
                table::signal_group(group, signal);
                others.into_iter().for_each(|pid| table::signal(pid, signal));
            }
            return false;
        }
        let remaining = self.record.processes(&shared.owner, &shared.boot_id);
        if remaining.is_empty() {
            self.finish(shared, State::Ended, "stopped by the agent".to_owned());
            return true;
        }
        let signal = signal.or(std::mem::take(&mut self.is_sigterm_pending).then_some(Signal::TERM));
        for pid in remaining {
            signal.into_iter().for_each(|signal| table::signal(pid, signal));
        }
        false
    }

    /// Handles a process with this instance's marker: adopts it if its pid was never recorded, and kills it
    /// if it belongs to a finished start.
    pub fn adopt_or_kill(&mut self, shared: &ExecState, mark: &ProcessMarker, stat: &ProcessStat) {
        let is_alive =
            table::get(stat.pid).is_some_and(|now| now.start_time == stat.start_time && !now.is_zombie);
        let is_this = self.record.is_running() && self.record.number == mark.number;
        if !is_alive || (is_this && self.record.pid != 0) {
            return;
        }
        if stat.is_group_leader() && (is_this || self.record.number == 0) {
            tracing::info!(%mark, pid = stat.pid, "adopting instance whose pid was not recorded");
            self.record = StartRecord {
                space: mark.space,
                instance: mark.instance,
                number: mark.number,
                state: State::Running.into(),
                pid: stat.pid,
                start_time: stat.start_time,
                boot_id: shared.boot_id.clone(),
                cgroup: self
                    .record
                    .cgroup()
                    .map_or_else(|| shared.cgroup(mark), |_| self.record.cgroup.clone()),
                ..self.record.clone()
            };
            return self.save(shared);
        }
        tracing::warn!(%mark, pid = stat.pid, "killing leftover process of a finished start");
        table::signal(stat.pid, Signal::KILL);
    }

    /// Describes the kill, if the kernel has killed one of the processes for lack of memory.
    fn out_of_memory(&self) -> Option<String> {
        let limit = self.record.memory_limit;
        (limit > 0 && self.record.cgroups().any(limits::has_oom_kill)).then(|| limits::out_of_memory(limit))
    }

    /// Describes how the main process exited, or returns `None` if it is still running.
    fn exit_reason(&mut self, shared: &ExecState) -> Option<String> {
        if let Some(child) = &mut self.child {
            return child.try_wait().ok().flatten().map(|status| status.to_string());
        }
        let StartRecord {
            pid,
            start_time: started_at,
            number,
            ..
        } = self.record;
        if pid == 0 {
            return Some("the agent died while starting the instance".to_owned());
        }
        let is_same_process = |stat: ProcessStat| stat.start_time == started_at && !stat.is_zombie;
        let is_ours = |mark: ProcessMarker| mark.number == number;
        let runs = self.record.boot_id == shared.boot_id
            && table::get(pid).is_some_and(is_same_process)
            && ProcessMarker::of_process(pid, &shared.owner).is_none_or(is_ours);
        if runs {
            return None;
        }
        let marker = self.record.marker().text(&shared.owner);
        Some(match exit_status::read(Path::new(&self.record.home), &marker) {
            Some(status) => format!("exit status: {status}"),
            None => "exit status unknown: started by an earlier agent process".to_owned(),
        })
    }

    fn finish(&mut self, shared: &ExecState, state: State, text: String) {
        self.record.state = state.into();
        self.record.text = text;
        self.child = None;
        self.stop_deadline = None;
        // Saved first, because a cgroup holds the evidence of an out-of-memory kill.
        self.save(shared);
        for path in self.record.cgroups() {
            if let Err(error) = cgroup::remove(path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove a cgroup");
            }
        }
    }

    /// Persists the record on a best-effort basis. The start itself is already on disk, and the next agent
    /// can rediscover the rest.
    fn save(&self, shared: &ExecState) {
        let path = shared.path((self.record.space, self.record.instance));
        if let Err(error) = files::write(&path, &self.record) {
            tracing::warn!(
                error = holdfast_client::chain(&error),
                "failed to persist instance state"
            );
        }
    }
}
