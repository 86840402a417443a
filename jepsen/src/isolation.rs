//! Isolation from the machine. The harness re-executes itself in new network, mount and PID namespaces, so
//! that everything it creates disappears when it exits, even on a crash, and the machine's traffic is
//! unaffected.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::system;

/// Environment variable that marks the re-executed process.
const MARKER_ENV: &str = "JEPSEN_INSIDE";

/// Re-executes this program in new namespaces. Returns only in the re-executed process, or on error.
pub fn enter() -> Result<()> {
    if std::env::var_os(MARKER_ENV).is_some() {
        return mount_private_run();
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "root is required to create private network namespaces, packet filters and mounts; try sudo"
    );
    let program = std::env::current_exe().context("cannot locate the current executable")?;
    let error = Command::new("unshare")
        .args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "--",
        ])
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(MARKER_ENV, "1")
        .exec();
    Err(error).context("cannot run unshare (util-linux)")
}

/// Mounts a private tmpfs over `/run`, where `ip netns` would otherwise create entries on the real machine.
fn mount_private_run() -> Result<()> {
    system::run("mount", &["-t", "tmpfs", "-o", "mode=0755", "tmpfs", "/run"]).map(drop)
}
