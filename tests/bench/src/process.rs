//! Inspects processes through `/proc` and sends them signals.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use testkit::Wait;
pub use testkit::launch::{Signal, send_signal as signal};

/// Clock ticks per second, the unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU time of the whole machine since boot, in ticks.
#[derive(Debug, Clone, Copy)]
pub struct MachineTime {
    all: u64,
    /// Steal time: the virtual machine was runnable while the hypervisor ran something else.
    stolen: u64,
}

impl MachineTime {
    /// Reads the current counters.
    pub fn now() -> anyhow::Result<MachineTime> {
        let stat = std::fs::read_to_string("/proc/stat").context("read /proc/stat")?;
        // The guest columns that follow steal time are already included in user and nice time.
        let numbers = stat.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = numbers.collect::<Result<_, _>>().context("read /proc/stat")?;
        Ok(MachineTime {
            all: ticks.iter().sum(),
            stolen: *ticks.last().context("/proc/stat is empty")?,
        })
    }

    /// Steal time as a percentage of all CPU time since `earlier`.
    pub fn stolen_percent(self, earlier: MachineTime) -> f64 {
        (self.stolen - earlier.stolen) as f64 * 100.0 / (self.all - earlier.all).max(1) as f64
    }
}

/// Whether the process is running. A zombie counts as running until its last thread exits, because it holds
/// its files and locks until then.
pub fn is_running(pid: u32) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return false;
    };
    let state = stat
        .rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next());
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    !matches!(state, None | Some('Z' | 'X')) || threads > 1
}

/// Waits until the process has exited.
pub async fn wait_exited(pid: u32, limit: Duration) -> anyhow::Result<()> {
    let check = async || if is_running(pid) { Err(()) } else { Ok(()) };
    if Wait::up_to(limit)
        .every(Duration::from_millis(5))
        .retry(check)
        .await
        .is_err()
    {
        bail!("process {pid} is still running after {limit:?}");
    }
    Ok(())
}

/// Kills the processes together, and returns what restarts them once all have exited.
pub async fn kill_all(pids: &[u32]) -> anyhow::Result<Vec<LaunchCommand>> {
    let launches = pids.iter().map(|pid| LaunchCommand::from_pid(*pid));
    let launches = launches.collect::<anyhow::Result<_>>()?;
    for pid in pids {
        signal(*pid, Signal::KILL)?;
    }
    for pid in pids {
        wait_exited(*pid, Duration::from_secs(10)).await?;
    }
    Ok(launches)
}

/// CPU time used so far, in seconds.
pub fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).context("read /proc/PID/stat")?;
    // The command name, in parentheses, may contain spaces.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|text| text.parse::<f64>().ok());
    let (user, system) = ticks(11).zip(ticks(12)).context("parse /proc/PID/stat")?;
    Ok((user + system) / TICKS_PER_SECOND)
}

/// Resident memory, in bytes.
pub fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmRSS:")
}

/// Anonymous resident memory, in bytes.
pub fn anonymous_bytes(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "RssAnon:")
}

/// Bytes written to disk so far, excluding writes that were cancelled by a truncation or deletion.
pub fn written_bytes(pid: u32) -> anyhow::Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).context("read /proc/PID/io")?;
    let bytes = |name: &str| {
        let line = io.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|rest| rest.trim().parse::<u64>().ok());
        number.with_context(|| format!("no {name} in /proc/PID/io"))
    };
    Ok(bytes("write_bytes:")?.saturating_sub(bytes("cancelled_write_bytes:")?))
}

/// Peak resident memory since the process started or since [`reset_peak`], in bytes.
pub fn peak_bytes(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmHWM:")
}

/// Resets the peak to the current resident size.
pub fn reset_peak(pid: u32) -> anyhow::Result<()> {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").context("write /proc/PID/clear_refs")
}

fn memory(pid: u32, name: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context("read /proc/PID/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kilobytes = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    let kilobytes = kilobytes.with_context(|| format!("no {name} in /proc/PID/status"))?;
    Ok(kilobytes * 1024)
}

/// The command line, environment and working directory of a process, for restarting it identically.
#[derive(Debug, Clone)]
pub struct LaunchCommand {
    args: Vec<String>,
    variables: Vec<(String, String)>,
    working_dir: std::path::PathBuf,
}

impl LaunchCommand {
    /// Reads it from a running process.
    pub fn from_pid(pid: u32) -> anyhow::Result<LaunchCommand> {
        let read = |name: &str| -> anyhow::Result<Vec<String>> {
            let bytes =
                std::fs::read(format!("/proc/{pid}/{name}")).with_context(|| format!("read {name}"))?;
            let text = String::from_utf8_lossy(&bytes);
            Ok(text
                .split('\0')
                .filter(|part| !part.is_empty())
                .map(str::to_string)
                .collect())
        };
        let variables = read("environ")?;
        let pair = |text: &String| {
            text.split_once('=')
                .map(|(name, value)| (name.to_string(), value.to_string()))
        };
        let dir =
            std::fs::read_link(Path::new("/proc").join(pid.to_string()).join("cwd")).context("read cwd")?;
        Ok(LaunchCommand {
            args: read("cmdline")?,
            variables: variables.iter().filter_map(pair).collect(),
            working_dir: dir,
        })
    }

    /// Starts the process with its output in `log`. Dropping the child kills it.
    pub fn start(&self, log: &Path) -> anyhow::Result<tokio::process::Child> {
        let output = std::fs::File::create(log).with_context(|| format!("create {}", log.display()))?;
        let (program, arguments) = self.args.split_first().context("empty command line")?;
        tokio::process::Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(self.variables.iter().cloned())
            .current_dir(&self.working_dir)
            .stdin(std::process::Stdio::null())
            .stdout(output.try_clone().context("duplicate the log handle")?)
            .stderr(output)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {program}"))
    }
}
