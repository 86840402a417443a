//! Locates the binary under test, and allocates ports and log directories for clusters.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;

/// Counter that selects the next range of 100 ports to try.
static NEXT_PORT_RANGE: AtomicU16 = AtomicU16::new(0);

/// One port of each allocated range, held until this process exits. A controller's ports are free while it
/// restarts, and another test process would otherwise take them.
static RESERVED_PORTS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

/// The ports that [`free_port`] has reserved and not yet handed out.
static SPARE_PORTS: Mutex<Range<u16>> = Mutex::new(0..0);

/// The number of clusters that each test has started.
static CLUSTERS_STARTED: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());

/// The binary under test: `HOLDFAST_BIN` if set, otherwise the one in this test's target directory.
pub fn binary() -> Result<PathBuf> {
    if let Some(named) = std::env::var_os("HOLDFAST_BIN") {
        let path = PathBuf::from(named);
        ensure!(path.exists(), "HOLDFAST_BIN: {} is missing", path.display());
        return Ok(path);
    }
    let exe = std::env::current_exe()?;
    let dir = exe
        .parent()
        .and_then(Path::parent)
        .context("test executable has no target directory")?;
    let path = dir.join("holdfast");
    ensure!(path.exists(), "{} is missing: run `make dev`", path.display());
    Ok(path)
}

/// Creates an empty log directory for the calling test's cluster, next to the binary. It is kept until the
/// test runs again, because the test's result is not yet known when the cluster is dropped.
pub(super) fn log_dir() -> Result<PathBuf> {
    // The harness names the thread of each test.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test").replace("::", "-");
    let mut started = CLUSTERS_STARTED.lock();
    let count = started.entry(test.clone()).or_default();
    *count += 1;
    let binary = binary()?;
    let target = binary.parent().context("the binary has no directory")?;
    let dir = target.join("test-logs").join(format!("{test}-{count}"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    std::fs::create_dir_all(&dir)?;
    // Shown if the test fails.
    eprintln!("logs: {}", dir.display());
    Ok(dir)
}

/// Reserves a range with enough free ports for ten nodes and returns its first port. Other test processes
/// will not use the range.
pub fn free_base_port() -> Result<u16> {
    for _ in 0..200 {
        let step = NEXT_PORT_RANGE.fetch_add(1, Ordering::Relaxed);
        let process = (std::process::id() % 97) as u16;
        // Agents give their instances ports from 20,000 up, so those ranges are tried last.
        let first = if step % 200 < 100 { 10_000 } else { 20_000 };
        let base = first + ((process * 3 + step) % 100) * 100;
        let Ok(reservation) = TcpListener::bind(("127.0.0.1", base + 99)) else {
            continue;
        };
        let free =
            (0..10).all(|n| (0..3).all(|p| TcpListener::bind(("127.0.0.1", base + n * 10 + p)).is_ok()));
        if free {
            RESERVED_PORTS.lock().push(reservation);
            return Ok(base);
        }
    }
    bail!("no free port range")
}

/// Reserves one port for a process that binds it later. A port found by binding port 0 would not do, because
/// the kernel may give it to any other socket as soon as it is released.
pub fn free_port() -> Result<u16> {
    let mut spare = SPARE_PORTS.lock();
    loop {
        if let Some(port) = spare.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
            return Ok(port);
        }
        let base = free_base_port()?;
        *spare = base..base + 99;
    }
}
