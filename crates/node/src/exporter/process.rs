//! Prometheus's standard `process_*` metrics, from `/proc`. A metric whose source cannot be read is omitted.

use std::fs;

use super::MetricsPage;
use crate::fd_limit;

/// The unit of times in `/proc`, which is the same on every architecture that Holdfast supports.
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn collect(page: &mut MetricsPage) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Numbered as in proc_pid_stat(5). The second field is the program's name, which may contain spaces.
    let field = |number: usize| -> Option<f64> {
        stat.rsplit_once(')')?
            .1
            .split_whitespace()
            .nth(number - 3)?
            .parse()
            .ok()
    };
    if let Some((user, system)) = field(14).zip(field(15)) {
        let help = "Total user and system CPU time of the process, in seconds";
        page.counter("process_cpu_seconds", help, (user + system) / TICKS_PER_SECOND);
    }
    let started = boot_time().zip(field(22));
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory of the process, in bytes",
            Some(resident_bytes() as f64).filter(|bytes| *bytes > 0.0),
        ),
        (
            "process_virtual_memory_bytes",
            "Virtual memory of the process, in bytes",
            field(23),
        ),
        ("process_threads", "Number of threads", field(20)),
        (
            "process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch",
            started.map(|(boot, ticks)| boot + ticks / TICKS_PER_SECOND),
        ),
        (
            "process_open_fds",
            "Number of open file descriptors",
            open_descriptors(),
        ),
        (
            "process_max_fds",
            "Limit on open file descriptors",
            Some(fd_limit::current() as f64),
        ),
    ] {
        if let Some(value) = value {
            page.gauge(name, help, value);
        }
    }
}

fn boot_time() -> Option<f64> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .parse()
        .ok()
}

fn open_descriptors() -> Option<f64> {
    // Since Linux 6.2 the directory's size is the count, which saves listing it.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as f64),
        count => Some(count as f64),
    }
}

/// Resident memory of this process, or 0 if `/proc` is unavailable.
pub(super) fn resident_bytes() -> u64 {
    let text = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
