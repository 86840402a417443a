//! Test fixture for one host: an agent, its data directory and a fake controller.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent::Config;
use env::Env;
use proto::v1::to_host::What;
use proto::v1::{Fence, HostFacts, HostForget, HostOrders, InstanceFact, Launch, Order, Port, ProcessState};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::controller::{Controller, ControllerState};

/// Timeout for operations that should complete almost immediately.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Key space of the test service.
pub const SPACE: u32 = 7;

type Running = JoinHandle<Result<(), agent::Error>>;

pub struct TestHost {
    /// Deleted when the fixture is dropped.
    _dir: TempDir,
    pub config: Config,
    pub controller: Controller,
    agent: Option<(Running, oneshot::Sender<()>)>,
}

impl TestHost {
    pub async fn start() -> TestHost {
        let dir = tempfile::tempdir().expect("temp dir");
        let controller = Controller::start("127.0.0.1:0", 9).await;
        let config = Config {
            name: "here".into(),
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            data_dir: dir.path().join("agent"),
            controllers: vec![controller.address.clone()],
            poll_interval: Duration::from_millis(50),
            orphan_grace: Duration::from_millis(300),
            ..Config::default()
        };
        let mut host = TestHost {
            _dir: dir,
            config,
            controller,
            agent: None,
        };
        host.start_agent();
        host
    }

    pub fn start_agent(&mut self) {
        let (stop, stopped) = oneshot::channel();
        let stopped = async { drop(stopped.await) };
        let agent = tokio::spawn(agent::run(self.config.clone(), Env::production(), stopped));
        self.agent = Some((agent, stop));
    }

    /// Replaces the agent by one whose tasks are abandoned when it stops. As after SIGKILL, it leaves its
    /// commands running.
    pub async fn use_crashing_agent(&mut self) {
        self.stop_agent().await;
        let ((stop, stopped), config) = (oneshot::channel(), self.config.clone());
        let agent = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            let ended = runtime.block_on(agent::run(config, Env::production(), async {
                drop(stopped.await)
            }));
            std::mem::forget(runtime);
            ended
        });
        self.agent = Some((agent, stop));
    }

    /// Shuts the agent down gracefully.
    pub async fn stop_agent(&mut self) {
        let (agent, stop) = self.agent.take().expect("an agent is running");
        drop(stop);
        let ended = timeout(TIMEOUT, agent)
            .await
            .expect("it stops")
            .expect("it does not panic");
        ended.expect("it exits without an error");
    }

    /// Aborts the agent immediately, whatever it is doing.
    pub async fn kill_agent(&mut self) {
        let (agent, _stop) = self.agent.take().expect("an agent is running");
        agent.abort();
        let _ = agent.await;
    }

    /// Waits until the agent reports the given incarnation, state and readiness for an instance.
    pub async fn wait(&self, instance: u64, expected: (u64, ProcessState, bool)) -> InstanceFact {
        self.wait_until(&format!("instance {instance} is {expected:?}"), |facts| {
            let report = facts.iter().find(|report| report.instance == instance)?;
            ((report.incarnation, report.state(), report.ready) == expected).then(|| report.clone())
        })
        .await
    }

    /// Waits until the agent reports no instances of the service.
    pub async fn wait_empty(&self) {
        self.wait_until("no instances are left", |facts| facts.is_empty().then_some(()))
            .await;
    }

    /// Waits until the agent no longer reports an instance.
    pub async fn wait_until_removed(&self, instance: u64) {
        let is_removed = |facts: &[InstanceFact]| {
            facts
                .iter()
                .all(|report| report.instance != instance)
                .then_some(())
        };
        self.wait_until(&format!("instance {instance} is gone"), is_removed)
            .await;
    }

    /// Waits until `holds` finds something in the service's latest status report.
    pub async fn wait_until<T>(&self, what: &str, holds: impl Fn(&[InstanceFact]) -> Option<T>) -> T {
        self.wait_for_report(what, |report| holds(&report.instances))
            .await
    }

    /// Like `wait_until`, for the whole report.
    pub async fn wait_for_report<T>(&self, what: &str, holds: impl Fn(&HostFacts) -> Option<T>) -> T {
        self.wait_for_state(what, |state| holds(state.facts.get(&SPACE)?))
            .await
    }

    /// Waits until `holds` finds something in what the controller has received.
    pub async fn wait_for_state<T>(&self, what: &str, holds: impl Fn(&ControllerState) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            {
                let state = self.controller.state.lock().expect("not poisoned");
                if let Some(found) = holds(&state) {
                    return found;
                }
                assert!(
                    Instant::now() < deadline,
                    "timed out waiting until {what}: {:?}",
                    state.facts
                );
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the status of an instance satisfies `holds`.
    pub async fn wait_for(
        &self,
        instance: u64,
        what: &str,
        holds: impl Fn(&InstanceFact) -> bool,
    ) -> InstanceFact {
        let find = |all: &[InstanceFact]| {
            all.iter()
                .find(|status| status.instance == instance && holds(status))
                .cloned()
        };
        self.wait_until(what, find).await
    }

    /// Deletes the service, and waits until nothing of it is reported.
    pub async fn delete_service(&self) {
        self.controller
            .send(SPACE, What::Forget(HostForget { spaces: vec![SPACE] }));
        let is_empty = |report: &HostFacts| report.instances.is_empty() && report.directories.is_empty();
        self.wait_for_report("the report is empty", |report| is_empty(report).then_some(()))
            .await;
    }

    /// Waits until a file or directory no longer exists.
    pub async fn wait_until_erased(&self, path: &Path) {
        let what = format!("{} is erased", path.display());
        self.wait_for_state(&what, |_| (!path.exists()).then_some(()))
            .await;
    }

    /// Kills the agent and deletes its persisted assignments.
    pub async fn lose_agent_and_assignments(&mut self) {
        let path = self.config.data_dir.join(format!("services/{SPACE}"));
        let deadline = Instant::now() + TIMEOUT;
        while !path.exists() {
            assert!(Instant::now() < deadline, "{} is not written", path.display());
            sleep(Duration::from_millis(10)).await;
        }
        self.kill_agent().await;
        std::fs::remove_file(&path).expect("it was there");
    }

    /// Assigns exactly these instances to the host.
    pub fn assign(&self, generation: u64, orders: Vec<Order>) {
        self.controller.send(SPACE, assignments(generation, orders));
    }

    /// Returns an instance's working directory.
    pub fn work_dir(&self, instance: u64) -> PathBuf {
        self.config
            .data_dir
            .join(format!("instances/{SPACE}-{instance}/data"))
    }

    /// Waits until an instance has written a line to a file, and returns the file's content.
    pub async fn read(&self, instance: u64, name: &str) -> String {
        self.read_lines(instance, name, 1).await
    }

    /// Like `read`, but waits for at least `lines` lines, because a running process may still be writing.
    pub async fn read_lines(&self, instance: u64, name: &str, lines: usize) -> String {
        let (path, deadline) = (self.work_dir(instance).join(name), Instant::now() + TIMEOUT);
        loop {
            match std::fs::read_to_string(&path) {
                Ok(text) if text.ends_with('\n') && text.lines().count() >= lines => return text,
                _ => assert!(Instant::now() < deadline, "{} is not written", path.display()),
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}

pub fn assignments(generation: u64, orders: Vec<Order>) -> What {
    What::Orders(message(generation, orders))
}

pub fn message(generation: u64, orders: Vec<Order>) -> HostOrders {
    HostOrders {
        space: SPACE,
        namespace: "default".into(),
        name: "web".into(),
        fence: Some(Fence {
            restore_epoch: 1,
            owner_epoch: 1,
            generation,
        }),
        orders,
        ..HostOrders::default()
    }
}

/// Builds an assignment that runs a shell script and has a port `http`. The script should exit on its own
/// eventually, because nothing stops it after a failed test.
pub fn order(instance: u64, incarnation: u64, script: &str) -> Order {
    let port = Port {
        name: "http".into(),
        port: 0,
    };
    let launch = Launch {
        driver: "exec".into(),
        command: shell(script),
        ports: vec![port],
        stop_grace_ms: 10_000,
        ..Launch::default()
    };
    Order {
        instance,
        incarnation,
        ordinal: instance as u32,
        version: 1,
        launch: Some(launch),
        runs: true,
        ..Order::default()
    }
}

/// Changes an assignment's launch spec.
pub fn with_launch(mut order: Order, change: impl FnOnce(&mut Launch)) -> Order {
    change(order.launch.as_mut().expect("has a launch spec"));
    order
}

/// Returns the command that runs a shell script.
pub fn shell(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(str::to_owned).into()
}

/// Returns whether a process exists and has not exited.
pub fn is_alive(pid: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).is_ok_and(|stat| !stat.contains(") Z "))
}
