//! The members of the `entities` workload. Each is a process of this program, on a host of its own.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};
use env::SeededRng;
use holdfast_client::{Client, Credentials};
use holdfast_entity::{Member, MemberOptions};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};
use workload::entities::{self, App};

use crate::fabric;
use crate::hosts::Hosts;

/// Every member listens on this port, because each has its own host.
const PORT: u16 = 3000;

/// The host of one member.
pub struct MemberHost {
    /// Its port in the fabric.
    pub port: usize,
    /// Whether the process is paused or shutting down.
    is_disturbed: bool,
    endpoints: Vec<String>,
    /// The credentials of a secure run.
    variables: Vec<(&'static str, String)>,
    log: PathBuf,
    child: Option<Child>,
    /// Whether the process was sent SIGTERM.
    is_stopping: bool,
}

impl MemberHost {
    /// Starts a member on the host at `port`.
    pub fn new(
        port: usize,
        endpoints: Vec<String>,
        variables: Vec<(&'static str, String)>,
        logs: &Path,
    ) -> Result<MemberHost> {
        let mut host = MemberHost {
            port,
            is_disturbed: false,
            endpoints,
            variables,
            log: logs.join(format!("member-{}.log", port + 1)),
            child: None,
            is_stopping: false,
        };
        host.start()?;
        Ok(host)
    }

    /// Whether it has a process that is neither paused nor shutting down.
    pub fn is_serving(&self) -> bool {
        self.child.is_some() && !self.is_disturbed
    }

    /// Starts a process. There must be none.
    pub fn start(&mut self) -> Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let [program, net] = Hosts::enter(self.port);
        let listen = format!("{}:{PORT}", fabric::address(self.port));
        let child = Command::new(program)
            // The harness's own executable, even if a build has replaced the file.
            .args([net, "--".to_owned(), format!("/proc/{}/exe", std::process::id())])
            .args([
                "member",
                "--listen",
                &listen,
                "--endpoints",
                &self.endpoints.join(","),
            ])
            .arg(format!("--index={}", self.port % entities::MEMBERS))
            .envs(self.variables.clone())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        self.child = Some(child.context("cannot start a member")?);
        self.is_disturbed = false;
        self.is_stopping = false;
        Ok(())
    }

    /// Sends SIGKILL and returns the exit status, if there was a process.
    pub fn kill(&mut self) -> Result<Option<ExitStatus>> {
        self.signal(Signal::KILL)?;
        let status = self.child.take().map(|mut child| child.wait()).transpose();
        status.context("cannot wait for a killed member")
    }

    /// Sends a signal, if there is a process. After SIGTERM, [`MemberHost::reap`] replaces it.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        let Some(child) = &self.child else { return Ok(()) };
        self.is_stopping |= signal == Signal::TERM;
        self.is_disturbed = self.is_stopping || signal == Signal::STOP;
        kill_process(Pid::from_child(child), signal)
            .with_context(|| format!("cannot send {signal:?} to a member"))
    }

    /// The process id, if there is a process.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Replaces a process that has exited. Returns its status unless that was a requested, graceful exit.
    pub fn reap(&mut self) -> Result<Option<ExitStatus>> {
        let exited = self.child.as_mut().map(Child::try_wait).transpose();
        let Some(status) = exited.context("cannot poll a member")?.flatten() else {
            return Ok(None);
        };
        // SIGTERM may arrive before the process has installed its handler.
        let is_planned = self.is_stopping && (status.success() || status.signal() == Some(libc::SIGTERM));
        self.start()?;
        Ok((!is_planned).then_some(status))
    }
}

impl Drop for MemberHost {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Runs a member in this process until SIGTERM.
pub fn serve(index: usize, endpoints: &[String], listen: &str) -> Result<()> {
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    crate::run::block_on_interruptible(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let client = Client::with_credentials(endpoints, Default::default(), Credentials::from_env())?;
        let member = Member::new(MemberOptions::bind(client, entities::service(), listen).await?);
        let app = App::new(index, Arc::new(SeededRng::from_system()));
        Ok(member
            .run(app, async { terminate.recv().await.unwrap_or(()) })
            .await?)
    })
}
