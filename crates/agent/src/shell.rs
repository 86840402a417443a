//! Shell scripts for commands that run in a container or a Pod. Closing the connection to such a command does not end it, so each
//! has a marker in its environment by which it is killed.

/// The variable that marks the processes of a command.
pub const MARKER: &str = "HOLDFAST_COMMAND";

/// Kills the processes whose marker starts with `prefix`, until two scans have found none. One scan can miss a process that is
/// forking or executing a program. `prefix` must not need quoting.
///
/// A BusyBox `grep` that has `-z` reads only the first variable without it.
pub fn kill(prefix: &str) -> String {
    kill_listed(&format!("grep -lF$zero {MARKER}={prefix} /proc/[0-9]*/environ"))
}

/// Like [`kill`], for the processes whose environment files a command lists. That command can use the option `$zero` of `grep`.
pub fn kill_listed(list: &str) -> String {
    format!(
        "command -v grep >/dev/null || {{ echo the image has no grep; exit 127; }}; clean=; \
         zero=; echo x | grep -qz x 2>/dev/null && zero=z; \
         while [ \"$clean\" != 11 ]; do clean=1$clean; \
         for file in $({list} 2>/dev/null); do \
         clean=; file=${{file#/proc/}}; kill -9 \"${{file%/environ}}\" 2>/dev/null; done; done; true"
    )
}
