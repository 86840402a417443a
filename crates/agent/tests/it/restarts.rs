//! Tests that instances keep running across agent and controller restarts.

use std::fs;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use agent::{Drivers, RemoteDriver};
use env::Env;
use proto::v1::HostForget;
use proto::v1::ProcessState::{ProcessEnded, ProcessRunning};
use proto::v1::to_host::What;

use crate::host::{SPACE, TestHost, WAIT, assignments, is_alive, order};

/// Appends its pid to a file at each start.
const SCRIPT: &str = "echo $$ >> starts; exec sleep 60";

#[tokio::test(flavor = "multi_thread")]
async fn restarted_agent_adopts_running_instances() {
    let mut host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT)]);
    let before = host.wait(1, (1, ProcessRunning, true)).await;
    let starts = host.read(1, "starts").await;
    for is_killed in [false, true] {
        if is_killed {
            host.kill_agent().await
        } else {
            host.stop_agent().await
        }
        // The restarted controller sends no assignments, so the agent must rely on its disk.
        host.controller.restart().await;
        host.start_agent();
        assert_eq!(host.wait(1, (1, ProcessRunning, true)).await, before);
        assert_eq!(host.read(1, "starts").await, starts, "it was started again");
    }
    host.kill_agent().await;
    kill(starts.trim());
    host.start_agent();
    host.wait(1, (1, ProcessEnded, false)).await;
    host.assign(2, vec![order(1, 2, SCRIPT)]);
    host.wait(1, (2, ProcessRunning, true)).await;
    host.assign(3, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_without_a_record_keeps_its_ports_if_its_assignment_precedes_the_first_poll() {
    let mut host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT)]);
    let before = host.wait(1, (1, ProcessRunning, true)).await;
    assert!(before.addresses.contains_key("http"));
    host.stop_agent().await;
    let record = host.config.data_dir.join(format!("services/{SPACE}"));
    fs::remove_file(&record).expect("removed");

    // This agent stores the assignment while its first poll waits for a response.
    let socket = host.config.data_dir.join("silent.sock");
    let _listener = UnixListener::bind(&socket).expect("bound");
    let silent = RemoteDriver::new(&format!("unix:{}", socket.display())).expect("a valid address");
    let mut drivers = Drivers::new();
    drivers.insert("exec".to_owned(), Arc::new(silent));
    host.controller.restart().await;
    host.assign(2, vec![order(1, 1, SCRIPT)]);
    let stored = WAIT.until_ok("the assignment is stored", async || {
        fs::metadata(&record).map(drop)
    });
    let ended = agent::run_with(host.config.clone(), Env::production(), drivers, stored).await;
    ended.expect("it exits without an error");

    host.start_agent();
    let after = host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!(after.addresses, before.addresses);
    host.assign(3, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_keep_running_without_controllers() {
    let mut host = TestHost::start().await;
    host.assign(
        1,
        vec![
            order(1, 1, SCRIPT),
            order(2, 1, "until [ -e end ]; do [ -e . ] && sleep 0.05; done"),
        ],
    );
    for instance in [1, 2] {
        host.wait(instance, (1, ProcessRunning, true)).await;
    }
    host.controller.stop().await;
    fs::write(host.work_dir(2).join("end"), "").expect("written");
    host.controller.restart().await;
    host.wait(1, (1, ProcessRunning, true)).await;
    host.wait(2, (1, ProcessEnded, false)).await;
    assert_eq!(host.read(1, "starts").await.lines().count(), 1);
    host.assign(2, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_switches_to_a_restored_cluster() {
    let mut host = TestHost::start().await;
    host.assign(9, vec![order(1, 3, SCRIPT), order(2, 5, SCRIPT)]);
    host.wait(1, (3, ProcessRunning, true)).await;
    host.wait(2, (5, ProcessRunning, true)).await;
    // A start that is stopped before its script has run would not be counted.
    host.read(2, "starts").await;
    host.controller.become_cluster(10).await;
    // The snapshot predates the second instance's latest start.
    let mut restored = assignments(1, vec![order(1, 3, SCRIPT), order(2, 4, SCRIPT)]);
    let What::Orders(message) = &mut restored else {
        panic!("expected assignments");
    };
    message.fence.as_mut().expect("has a fence").restore_epoch = 2;
    host.controller.send(SPACE, restored);
    host.wait(2, (4, ProcessRunning, true)).await;
    host.wait(1, (3, ProcessRunning, true)).await;
    assert_eq!(
        host.read(1, "starts").await.lines().count(),
        1,
        "it was started again"
    );
    assert_eq!(host.read_lines(2, "starts", 2).await.lines().count(), 2);
    host.controller
        .send(SPACE, What::Forget(HostForget { spaces: vec![SPACE] }));
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_run_until_a_controller_decides() {
    let mut host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT), order(2, 1, SCRIPT)]);
    for instance in [1, 2] {
        host.wait(instance, (1, ProcessRunning, true)).await;
    }
    let starts = host.read(1, "starts").await;
    // The controller resends the assignments.
    host.lose_agent_and_assignments().await;
    host.start_agent();
    host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!(host.read(1, "starts").await, starts, "it was started again");
    // Now the controller has lost the assignments too.
    host.lose_agent_and_assignments().await;
    host.controller.restart().await;
    host.start_agent();
    host.wait(1, (1, ProcessRunning, false)).await;
    assert!(is_alive(&starts), "it was stopped without an order");
    host.assign(2, vec![]);
    host.wait_empty().await;
    assert!(!is_alive(starts.trim()), "it still runs");
    assert!(host.work_dir(1).join("starts").exists(), "its data is erased");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_agent_on_a_data_directory_is_rejected() {
    let mut host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT)]);
    host.wait(1, (1, ProcessRunning, true)).await;
    let second = agent::run(
        host.config.clone(),
        env::Env::production(),
        std::future::pending(),
    );
    let error = second.await.expect_err("the directory is locked");
    assert!(matches!(error, agent::Error::InUse(_)), "{error}");
    host.assign(2, vec![]);
    host.wait_empty().await;
    host.stop_agent().await;
}

fn kill(pid: &str) {
    let killed = std::process::Command::new("kill").args(["-KILL", pid]).status();
    assert!(killed.expect("`kill` is installed").success());
}
