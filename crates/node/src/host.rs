//! A controller's dependencies on its machine: the environment, the disk, and process termination.

use std::sync::Arc;

use env::{Env, Resources};
use storage::rocks::{DirDisk, Options};
use storage::{Disk, FatalHandler};

use crate::config::{Config, Sizing};

/// Exit code for an unrecoverable error, such as a failed fsync or a violated invariant. The cause is on
/// stderr.
pub const EXIT_FATAL: i32 = 70;

/// The real or simulated machine on which a controller runs.
#[derive(Clone)]
pub struct Host {
    /// The clock, randomness, the network and threads for blocking work.
    pub env: Env,
    /// Persistent storage.
    pub disk: Arc<dyn Disk>,
    /// Reports an unrecoverable error and terminates the process immediately.
    pub fatal: FatalHandler,
    /// Like `fatal`, for a condition that the next start repairs. It may start the controller again.
    pub restart: FatalHandler,
}

impl Host {
    /// Creates a host that uses the configured data directory and exits this process on a fatal error.
    pub fn production(config: &Config, env: Env) -> Host {
        let sizing = Sizing::new(config, Resources::detect());
        let options = Options {
            cache_bytes: sizing.cache_bytes,
            record_cache_bytes: sizing.record_cache_bytes,
            state_buffers_bytes: sizing.write_buffers_bytes,
            background_threads: sizing.compaction_threads as i32,
            ..Options::default()
        };
        Host {
            env,
            disk: Arc::new(DirDisk::new(&config.node.data_dir, options)),
            fatal: Arc::new(|text: &str| exit(text)),
            restart: Arc::new(|text: &str| exit(text)),
        }
    }
}

/// Reports the error and exits, even if stderr is stalled.
///
/// `std::process::exit` would run the C++ exit handlers. RocksDB's handler waits for compactions, and the
/// node would keep responding to its peers during that time.
#[expect(unsafe_code, reason = "_exit(2)")]
fn exit(text: &str) -> ! {
    tracing::error!(text, "fatal error; exiting");
    logsink::write(format!("holdfast: fatal: {text}\n").as_bytes());
    logsink::flush();
    // SAFETY: `_exit` takes an integer, accesses no memory of this process, and does not return.
    unsafe { libc::_exit(EXIT_FATAL) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const CHILD: &str = "HOLDFAST_HOST_CHILD";

    /// Stands in for a C++ exit handler. If it runs, the process exits with a different code.
    #[expect(unsafe_code, reason = "_exit(2)")]
    extern "C" fn at_exit() {
        // SAFETY: as in `exit`.
        unsafe { libc::_exit(1) }
    }

    /// The body of the child process. Does nothing when run as an ordinary test.
    #[test]
    #[expect(unsafe_code, reason = "atexit(3)")]
    fn child_process() {
        if std::env::var_os(CHILD).is_some() {
            // SAFETY: the handler is valid for the lifetime of the process and does not unwind.
            unsafe {
                libc::atexit(at_exit);
            }
            exit("on purpose");
        }
    }

    #[test]
    fn fatal_exit_skips_exit_handlers() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "host::tests::child_process", "--nocapture"]);
        let output = child.env(CHILD, "1").output().unwrap();
        assert_eq!(output.status.code(), Some(EXIT_FATAL), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("holdfast: fatal: on purpose"), "{stderr}");
    }
}
