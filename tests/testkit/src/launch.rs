//! Launches real controllers, and the other processes that run beside them.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::Wait;

/// Interval between checks on a process that is about to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Initialises `data_dir` as the first node of a new cluster.
pub fn init(binary: &Path, data_dir: &Path, partitions: u32) -> io::Result<()> {
    let mut command = Command::new(binary);
    command.args(["init", "--data-dir"]).arg(data_dir);
    command.args(["--partitions", &partitions.to_string()]);
    let output = command.output().map_err(|error| start_error(&command, &error))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command:?} failed: {stderr}")))
}

/// The command line of one controller.
#[derive(Debug, Clone, Default)]
pub struct Serve {
    /// A command that runs the binary, for example in a network namespace. Empty to run it directly.
    pub wrapper: Vec<String>,
    /// The `holdfast` binary.
    pub binary: PathBuf,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The address for clients.
    pub client: String,
    /// The address for peers, unless it is the default.
    pub peer: Option<String>,
    /// The address for metrics and health checks, unless it is the default.
    pub http: Option<String>,
    /// The peer addresses through which to join. A node that already has an identity ignores them.
    pub join: Vec<String>,
}

impl Serve {
    /// Builds the `holdfast serve` command, to which the caller may add flags and variables.
    pub fn command(&self) -> Command {
        let mut command = match self.wrapper.split_first() {
            Some((program, arguments)) => {
                let mut wrapper = Command::new(program);
                wrapper.args(arguments).arg(&self.binary);
                wrapper
            }
            None => Command::new(&self.binary),
        };
        command.args(["serve", "--data-dir"]).arg(&self.data_dir);
        command.args(["--listen-client", &self.client]);
        // A cluster in a test's own network need not have TLS. The previous release ignores the variable.
        if !self.client.starts_with("127.") {
            command.env("HOLDFAST_INSECURE", "true");
        }
        if let Some(peer) = &self.peer {
            command.args(["--listen-peer", peer]);
        }
        if let Some(http) = &self.http {
            command.args(["--listen-http", http]);
        }
        if !self.join.is_empty() {
            command.args(["--join", &self.join.join(",")]);
        }
        command
    }
}

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// Once set, the process id may belong to another process.
    is_reaped: bool,
}

impl Process {
    /// Starts `command` without standard input.
    pub fn start(command: &mut Command) -> io::Result<Process> {
        let child = command.stdin(Stdio::null()).spawn();
        Ok(Process {
            child: child.map_err(|error| start_error(command, &error))?,
            is_reaped: false,
        })
    }

    /// Starts `command`, and appends its standard output and standard error to `log`.
    pub fn start_logged(command: &mut Command, log: &Path) -> io::Result<Process> {
        let file = File::options().create(true).append(true).open(log);
        let file =
            file.map_err(|error| io::Error::other(format!("cannot open {}: {error}", log.display())))?;
        Process::start(command.stdout(file.try_clone()?).stderr(file))
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, unless the process has been reaped.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if self.is_reaped {
            return Ok(());
        }
        send_signal(self.id(), signal)
    }

    /// Sends SIGKILL and returns the exit status, which shows whether the process had exited before.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::KILL)?;
        let status = self.child.wait()?;
        self.is_reaped = true;
        Ok(status)
    }

    /// Returns the exit status if the process has exited.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub async fn wait_exit(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let wait = Wait::up_to(timeout).every(EXIT_POLL_INTERVAL);
        wait.poll(async || self.try_wait()).await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Sends a signal to a process that need not be a child, such as a node of `holdfast dev`.
pub fn send_signal(pid: u32, signal: Signal) -> io::Result<()> {
    let target = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let target = target.ok_or_else(|| io::Error::other(format!("{pid} is not a process id")))?;
    kill_process(target, signal)
        .map_err(|error| io::Error::other(format!("cannot send {signal:?} to process {pid}: {error}")))
}

fn start_error(command: &Command, error: &io::Error) -> io::Error {
    let program = command.get_program().display();
    io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn wrapped_controller_gets_its_flags_and_appends_to_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let serve = Serve {
            wrapper: vec!["echo".into(), "in".into()],
            binary: "holdfast".into(),
            data_dir: "data".into(),
            client: "a:1".into(),
            peer: Some("a:2".into()),
            http: None,
            join: vec!["b:2".into(), "c:2".into()],
        };
        for _ in 0..2 {
            let mut process = Process::start_logged(&mut serve.command(), &log).unwrap();
            assert!(process.wait_exit(TIMEOUT).await.unwrap().unwrap().success());
            assert!(process.kill().unwrap().success(), "it had exited before");
        }
        let line = "in holdfast serve --data-dir data --listen-client a:1 --listen-peer a:2 --join b:2,c:2\n";
        assert_eq!(std::fs::read_to_string(log).unwrap(), line.repeat(2));
    }

    #[tokio::test]
    async fn process_runs_until_it_is_signalled() {
        let mut process = Process::start(Command::new("sleep").arg("600")).unwrap();
        assert_eq!(process.wait_exit(Duration::ZERO).await.unwrap(), None);
        process.signal(Signal::TERM).unwrap();
        let status = process.wait_exit(TIMEOUT).await.unwrap().unwrap();
        assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
    }
}
