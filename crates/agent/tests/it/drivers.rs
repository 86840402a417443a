//! Runs the driver conformance suite against `exec` and against the example driver, a separate process that
//! is killed repeatedly.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use agent::suite::{self, Fixture};
use agent::{ExecDriver, LogRotation, RemoteDriver};
use proto::driver::driver_server::Driver;
use tonic::async_trait;

/// Returns an agent id that no concurrent test uses.
pub fn unique_owner() -> u64 {
    env::Env::production().rng.nonzero()
}

/// The `exec` driver.
pub struct InProcess {
    dir: PathBuf,
    owner: u64,
    cgroups: bool,
}

impl InProcess {
    pub fn new(dir: &Path, cgroups: bool) -> InProcess {
        InProcess {
            dir: dir.to_owned(),
            owner: unique_owner(),
            cgroups,
        }
    }
}

#[async_trait]
impl Fixture for InProcess {
    async fn open(&mut self) -> Arc<dyn Driver> {
        let logs = LogRotation { bytes: 1000, kept: 1 };
        let exec = ExecDriver::open(&self.dir, self.owner, logs, self.cgroups, &env::Env::production());
        Arc::new(exec.expect("it opens"))
    }
}

/// The example driver's process, killed on drop.
pub struct ExternalDriver {
    dir: PathBuf,
    running: Option<Child>,
}

impl ExternalDriver {
    pub fn new(dir: &Path) -> ExternalDriver {
        ExternalDriver {
            dir: dir.to_owned(),
            running: None,
        }
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.running.take() {
            child.kill().and_then(|()| child.wait()).expect("it is killed");
        }
    }
}

impl Drop for ExternalDriver {
    fn drop(&mut self) {
        self.kill();
    }
}

#[async_trait]
impl Fixture for ExternalDriver {
    async fn open(&mut self) -> Arc<dyn Driver> {
        self.kill();
        let mut command = Command::new(env!("CARGO_BIN_EXE_example-driver"));
        command.arg("127.0.0.1:0").arg(&self.dir).stdout(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let mut address = String::new();
        let read = BufReader::new(child.stdout.take().expect("piped")).read_line(&mut address);
        read.expect("the driver prints its address");
        self.running = Some(child);
        Arc::new(RemoteDriver::new(address.trim()).expect("an address"))
    }
}

async fn check(fixture: impl FnOnce(&Path) -> Box<dyn Fixture>) {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut fixture = fixture(&dir.path().join("driver"));
    suite::check(&mut *fixture, &dir.path().join("instances")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_driver_conforms() {
    check(|dir| Box::new(InProcess::new(dir, true))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn example_driver_conforms() {
    check(|dir| Box::new(ExternalDriver::new(dir))).await;
}
