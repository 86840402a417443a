//! Test fixture for one host: an agent, its data directory and a fake controller.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent::Config;
use env::{BoundSocket, Env, Net, TcpNet};
use proto::v1::to_host::What;
use proto::v1::{Fence, HostFacts, HostForget, HostOrders, InstanceFact, Launch, Order, Port, ProcessState};
use tempfile::TempDir;
use testkit::Wait;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::controller::{Controller, ControllerState};

/// Timeout for operations that should complete almost immediately.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Polls at an interval that leaves the CPU to the agent.
pub const WAIT: Wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(10));
/// Key space of the test service.
pub const SPACE: u32 = 7;

/// An agent on a runtime of its own, so that none of its tasks or disk writes overlaps with the next agent.
struct RunningAgent {
    thread: JoinHandle<Result<(), agent::Error>>,
    /// Dropping this shuts the agent down gracefully.
    stop: oneshot::Sender<()>,
    kill: oneshot::Sender<()>,
}

pub struct TestHost {
    /// Deleted when the fixture is dropped.
    _dir: TempDir,
    /// Keeps the kernel from giving the controller's port to another test while the controller restarts.
    _controller_port: Box<dyn BoundSocket>,
    pub config: Config,
    pub controller: Controller,
    agent: Option<RunningAgent>,
}

impl TestHost {
    pub async fn start() -> TestHost {
        let dir = tempfile::tempdir().expect("temp dir");
        let controller_port = TcpNet.bind("127.0.0.1:0").await.expect("a free port");
        let controller = Controller::start(&controller_port.local_address(), 9).await;
        let config = Config {
            name: "here".into(),
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            data_dir: dir.path().join("agent"),
            controllers: vec![controller.address.clone()],
            poll_interval: Duration::from_millis(50),

            ..Config::default()
        };
        let mut host = TestHost {
            _dir: dir,
            _controller_port: controller_port,
            config,
            controller,
            agent: None,
        };
        host.start_agent();
        host
    }

    pub fn start_agent(&mut self) {
        self.spawn_agent(false);
    }

    /// Replaces the agent by one whose tasks are abandoned when it stops. As after SIGKILL, it leaves its
    /// commands running.
    pub async fn use_crashing_agent(&mut self) {
        self.stop_agent().await;
        self.spawn_agent(true);
    }

    fn spawn_agent(&mut self, abandons_tasks: bool) {
        let (stop, stopped) = oneshot::channel();
        let (kill, killed) = oneshot::channel();
        let config = self.config.clone();
        let thread = tokio::task::spawn_blocking(move || {
            let mut builder = if abandons_tasks {
                Builder::new_current_thread()
            } else {
                Builder::new_multi_thread()
            };
            let runtime = builder.enable_all().build().expect("a runtime");
            let ended = runtime.block_on(async {
                tokio::select! {
                    ended = agent::run(config, Env::production(), async { drop(stopped.await) }) => ended,
                    Ok(()) = killed => Ok(()),
                }
            });
            if abandons_tasks {
                std::mem::forget(runtime)
            } else {
                // Waits for the blocking work that is in flight.
                drop(runtime)
            }
            ended
        });
        self.agent = Some(RunningAgent { thread, stop, kill });
    }

    /// Shuts the agent down gracefully.
    pub async fn stop_agent(&mut self) {
        let agent = self.agent.take().expect("an agent is running");
        drop(agent.stop);
        self.join_agent(agent.thread).await;
    }

    /// Signals the agent to stop, without waiting for its exit.
    pub fn request_stop(&mut self) {
        self.agent.as_mut().expect("an agent is running").stop = oneshot::channel().0;
    }

    /// Aborts the agent immediately, whatever it is doing.
    pub async fn kill_agent(&mut self) {
        let agent = self.agent.take().expect("an agent is running");
        agent.kill.send(()).expect("it has not exited");
        self.join_agent(agent.thread).await;
    }

    /// Waits for the agent's exit, and discards its reports so that they cannot satisfy a later wait.
    async fn join_agent(&self, thread: JoinHandle<Result<(), agent::Error>>) {
        let ended = timeout(TIMEOUT, thread)
            .await
            .expect("it stops")
            .expect("it does not panic");
        ended.expect("it exits without an error");
        self.controller.discard_reports();
    }

    /// Waits until the agent reports the given incarnation, state and readiness for an instance.
    pub async fn wait(&self, instance: u64, expected: (u64, ProcessState, bool)) -> InstanceFact {
        self.wait_until(&format!("instance {instance} is {expected:?}"), |facts| {
            let report = facts.iter().find(|report| report.instance == instance)?;
            ((report.incarnation, report.state(), report.ready) == expected).then(|| report.clone())
        })
        .await
    }

    /// Waits until the agent has removed all instances of the service. An empty list does not show that: a
    /// report omits an instance that is being launched, and lists only its directory, as in use.
    pub async fn wait_empty(&self) {
        self.wait_for_report("no instances are left", |report| {
            let is_unused = report.directories.iter().all(|directory| directory.retained);
            (report.instances.is_empty() && is_unused).then_some(())
        })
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
        WAIT.until_ok(what, async || {
            let state = self.controller.state.lock().expect("not poisoned");
            holds(&state).ok_or_else(|| state.facts.clone())
        })
        .await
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
        WAIT.until("the assignments are written", async || path.exists())
            .await;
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
        let path = self.work_dir(instance).join(name);
        let read = async || match std::fs::read_to_string(&path) {
            Ok(text) if text.ends_with('\n') && text.lines().count() >= lines => Ok(text),
            incomplete => Err(incomplete),
        };
        WAIT.until_ok(&format!("{} is written", path.display()), read)
            .await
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

/// Returns whether a process exists and has not begun to exit. An exiting process leaves its cgroup before it
/// becomes a zombie.
pub fn is_alive(pid: &str) -> bool {
    const PF_EXITING: u64 = 0x4;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
    // PID (NAME) STATE PARENT GROUP SESSION TERMINAL TERMINAL_GROUP FLAGS ...
    let flags = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.split_whitespace().nth(6));
    flags.is_some_and(|flags| flags.parse::<u64>().expect("a number") & PF_EXITING == 0)
}
