//! Test harness: the driver under test and the files that its instances write.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use proto::driver::driver_server::Driver;
use proto::driver::{Call, LaunchRequest, ListRequest, Process, Start, State, StopRequest};
use rustix::fs::{FlockOperation, flock};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request};

use super::Fixture;

/// Timeout for operations that should complete almost immediately.
const TIMEOUT: Duration = Duration::from_secs(60);
const SPACE: u32 = 3;

pub struct Harness<'a> {
    fixture: &'a mut dyn Fixture,
    driver: Arc<dyn Driver>,
    dir: PathBuf,
    /// The epoch sent with every call.
    pub epoch: u64,
}

impl<'a> Harness<'a> {
    pub async fn new(fixture: &'a mut dyn Fixture, dir: &Path) -> Harness<'a> {
        Harness {
            driver: fixture.open().await,
            fixture,
            dir: dir.to_owned(),
            epoch: 1,
        }
    }

    pub async fn reopen(&mut self) {
        self.driver = self.fixture.open().await;
    }

    /// Returns an instance's working directory.
    fn work_dir(&self, instance: u64) -> PathBuf {
        self.dir.join(instance.to_string())
    }

    fn call(&self) -> Option<Call> {
        Some(Call {
            operation: "check".to_owned(),
            epoch: self.epoch,
        })
    }

    pub fn request(&self, instance: u64, number: u64, command: &[&str]) -> LaunchRequest {
        let dir = self.work_dir(instance);
        fs::create_dir_all(&dir).expect("failed to create the instance directory");
        let path = std::env::var("PATH").unwrap_or_default();
        let environment = [("PATH", path), ("WORD", "word".to_owned())];
        LaunchRequest {
            call: self.call(),
            start: start(instance, number),
            command: command.iter().map(|part| (*part).to_owned()).collect(),
            environment: environment.map(|(name, value)| (name.to_owned(), value)).into(),
            directory: dir.to_string_lossy().into_owned(),
            data: dir.to_string_lossy().into_owned(),
            home: dir.join("home").to_string_lossy().into_owned(),
            ..LaunchRequest::default()
        }
    }

    pub async fn send_launch(&self, request: LaunchRequest) -> Result<State, Code> {
        let start = request.start;
        let response = self
            .driver
            .launch(Request::new(request))
            .await
            .map_err(|status| status.code())?;
        let process = response.into_inner();
        assert_eq!(process.start, start, "the response must name the requested start");
        Ok(process.state())
    }

    /// Launches a script that holds a file lock for as long as any of its processes is running.
    pub async fn launch(&self, instance: u64, number: u64, script: &str) -> Result<State, Code> {
        // The shell is the main process, because a container ends with that.
        let script = format!("exec 9> held; flock 9; {script}");
        self.send_launch(self.request(instance, number, &["sh", "-c", &script]))
            .await
    }

    pub async fn try_stop(
        &self,
        instance: u64,
        number: u64,
        grace_ms: u64,
        forget: bool,
    ) -> Result<(), Code> {
        let request = StopRequest {
            call: self.call(),
            start: start(instance, number),
            grace_ms,
            forget,
        };
        let response = self.driver.stop(Request::new(request)).await;
        response.map(drop).map_err(|status| status.code())
    }

    pub async fn stop(&self, instance: u64, number: u64, grace_ms: u64, forget: bool) {
        let stopped = self.try_stop(instance, number, grace_ms, forget).await;
        assert_eq!(
            stopped,
            Ok(()),
            "failed to stop start {number} of instance {instance}"
        );
    }

    pub async fn list(&self) -> Vec<Process> {
        let response = self
            .driver
            .list(Request::new(ListRequest {
                call: self.call(),
                draining: Vec::new(),
            }))
            .await;
        response.expect("the List call failed").into_inner().processes
    }

    /// Waits until the driver reports `state` for the given start, and returns the status text.
    pub async fn wait_state(&self, instance: u64, number: u64, state: State) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let all = self.list().await;
            let found = all
                .iter()
                .find(|process| process.start == start(instance, number));
            if let Some(found) = found.filter(|found| found.state() == state) {
                return found.text.clone();
            }
            assert!(
                Instant::now() < deadline,
                "instance {instance} is not {state:?} in start {number}: {all:?}"
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until an instance has written a line to a file.
    pub async fn wait_for_file(&self, instance: u64, name: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.read(instance, name).ends_with('\n') {
            assert!(
                Instant::now() < deadline,
                "instance {instance} is not running: file {name} is not written"
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub fn write(&self, instance: u64, name: &str) {
        fs::write(self.work_dir(instance).join(name), "").expect("failed to write the file");
    }

    pub fn read(&self, instance: u64, name: &str) -> String {
        fs::read_to_string(self.work_dir(instance).join(name)).unwrap_or_default()
    }

    /// Returns whether all of an instance's processes have exited, judged by the file lock and not by the
    /// driver.
    pub fn has_exited(&self, instance: u64) -> bool {
        match File::open(self.work_dir(instance).join("held")) {
            Ok(held) => flock(held, FlockOperation::NonBlockingLockExclusive).is_ok(),
            Err(_) => true,
        }
    }
}

fn start(instance: u64, number: u64) -> Option<Start> {
    Some(Start {
        space: SPACE,
        instance,
        number,
    })
}
