//! A process that stops the instances whose lease has ended, even if their agent is dead or frozen.
//!
//! ```text
//! DATA/leases/SPACE-ID  an instance's lease, which the agent replaces at each renewal
//! DATA/WATCHDOG         locked while a watchdog runs
//! ```
//!
//! It only reads the `exec` driver's records, and exits once no lease is left. Times are the host's uptime, which cannot be
//! set and includes the time that the host was suspended.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use super::record::StartRecord;
use super::{log, marker, table};
use crate::files;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LEASES: &str = "leases";
const LOCK: &str = "WATCHDOG";

/// Lets an instance run until a time of one boot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    /// The host's id.
    #[prost(uint64, tag = "1")]
    pub host: u64,
    #[prost(string, tag = "2")]
    pub boot_id: String,
    #[prost(uint64, tag = "3")]
    pub until_uptime_ms: u64,
    /// The time between the stop signal and SIGKILL.
    #[prost(uint64, tag = "4")]
    pub grace_ms: u64,
}

/// Returns the time since the host has booted. If that is unknown, every lease has ended.
pub fn uptime_ms() -> u64 {
    let text = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = text.split(' ').next().and_then(|field| field.parse::<f64>().ok());
    seconds.map_or(u64::MAX / 2, |seconds| (seconds * 1000.0) as u64)
}

/// The agent's handle on its watchdog.
pub struct Watchdog {
    data_dir: PathBuf,
    /// See [`crate::Config::watchdog`].
    command: Vec<String>,
    child: Option<Child>,
}

impl Watchdog {
    pub fn new(data_dir: PathBuf, command: Vec<String>) -> Watchdog {
        Watchdog {
            data_dir,
            command,
            child: None,
        }
    }

    fn path(&self, (space, instance): (u32, u64)) -> PathBuf {
        self.data_dir.join(LEASES).join(format!("{space}-{instance}"))
    }

    /// Stores an instance's lease, and makes sure that it is enforced.
    pub fn guard(&mut self, key: (u32, u64), lease: &Lease) -> io::Result<()> {
        fs::create_dir_all(self.data_dir.join(LEASES))?;
        files::write_unsynced(&self.path(key), lease)?;
        self.ensure_running()
    }

    /// Removes an instance's lease, if it has one.
    pub fn release(&self, key: (u32, u64)) {
        let _ = fs::remove_file(self.path(key));
    }

    /// Starts a watchdog, unless one holds the lock.
    pub fn ensure_running(&mut self) -> io::Result<()> {
        if lock(&self.data_dir)?.is_none() {
            return Ok(());
        }
        // One that has not got the lock yet is either starting, or about to exit.
        if let Some(mut earlier) = self.child.take() {
            earlier.kill().and_then(|()| earlier.wait())?;
        }
        let (program, arguments) = self
            .command
            .split_first()
            .ok_or_else(|| io::Error::other("this agent has no watchdog"))?;
        let mut command = Command::new(program);
        // Under another name, it is spared by a `pkill` that is meant for the agent.
        command
            .arg0("hf-watchdog")
            .args(arguments)
            .current_dir(&self.data_dir)
            .env_clear();
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.child = Some(command.process_group(0).spawn()?);
        Ok(())
    }
}

/// Holds the lock until it is dropped.
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough while a child that has just been forked still shares it.
        let _ = self.0.unlock();
    }
}

fn lock(data_dir: &Path) -> io::Result<Option<Lock>> {
    let file = File::options()
        .create(true)
        .append(true)
        .open(data_dir.join(LOCK))?;
    Ok(file.try_lock().is_ok().then(|| Lock(file)))
}

/// Enforces the leases in an agent's data directory until none is left. Blocks.
#[expect(
    clippy::disallowed_methods,
    reason = "a process of its own, which is never simulated"
)]
pub fn run(data_dir: &Path) -> io::Result<()> {
    let boot_id = table::boot_id();
    // The uptime at which each start that is being stopped is killed, by its instance.
    let mut stopping: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut held = None;
    loop {
        if held.is_none() {
            // The agent's check takes the lock for a moment, so only waiting tells it from another watchdog.
            let file = File::options()
                .create(true)
                .append(true)
                .open(data_dir.join(LOCK))?;
            file.lock()?;
            held = Some(Lock(file));
        }
        let leases = read_leases(data_dir);
        if leases.is_empty() {
            // The agent writes a lease before it checks the lock, so one of the two notices the other.
            held = None;
            if read_leases(data_dir).is_empty() {
                return Ok(());
            }
        }
        stopping.retain(|name, _| leases.contains_key(name));
        for (name, lease) in leases {
            let has_ended = lease.boot_id != boot_id || uptime_ms() >= lease.until_uptime_ms;
            if has_ended || stopping.contains_key(&name) {
                let record = files::read::<StartRecord>(&data_dir.join("exec/instances").join(&name));
                let running = record
                    .ok()
                    .flatten()
                    .filter(|record| record.is_running() && record.boot_id == boot_id);
                let earlier = stopping.remove(&name);
                let next = running.and_then(|record| stop(&record, &lease, has_ended, earlier));
                stopping.extend(next.map(|next| (name, next)));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn read_leases(data_dir: &Path) -> BTreeMap<String, Lease> {
    let entries = fs::read_dir(data_dir.join(LEASES))
        .into_iter()
        .flatten()
        .flatten();
    let leases = entries.filter_map(|entry| {
        let name = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|name| !name.contains('.'))?;
        // A lease that cannot be read has ended.
        Some((
            name,
            files::read(&entry.path()).unwrap_or_else(|_| Some(Lease::default()))?,
        ))
    });
    leases.collect()
}

/// Begins or continues a stop, which a renewal does not revoke. Returns the start's number and the time of its kill.
fn stop(
    record: &StartRecord,
    lease: &Lease,
    has_ended: bool,
    earlier: Option<(u64, u64)>,
) -> Option<(u64, u64)> {
    let processes = || record.processes(&marker::owner(lease.host), &record.boot_id);
    if let Some((number, kill_at_ms)) = earlier.filter(|(number, _)| *number == record.number) {
        if uptime_ms() < kill_at_ms {
            return earlier;
        }
        let remaining = processes();
        remaining.iter().for_each(|pid| table::signal(*pid, Signal::KILL));
        // Nothing of it is left to look for until the agent has recorded its end.
        return Some((
            number,
            if remaining.is_empty() {
                u64::MAX
            } else {
                kill_at_ms
            },
        ));
    }
    if !has_ended {
        return None;
    }
    if let Ok(mut log) = log::open(Path::new(&record.home)) {
        let _ = writeln!(
            log,
            "holdfast: stopping, because no controller has renewed the lease of `on_disconnect`"
        );
    }
    let processes = processes();
    match table::stop_signal(&record.stop_signal).ok().flatten() {
        Some(signal) if processes.contains(&record.pid) => table::signal(record.pid, signal),
        _ => processes
            .into_iter()
            .for_each(|pid| table::signal(pid, Signal::TERM)),
    }
    Some((
        record.number,
        lease.until_uptime_ms.saturating_add(lease.grace_ms),
    ))
}
