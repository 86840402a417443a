//! Tests of the `setup` command.

use std::fs;

use proto::v1::ProcessState::{ProcessNotStarted, ProcessRunning};
use proto::v1::{Order, Setup};

use crate::host::{SPACE, TestHost, is_alive, order, shell, with_launch};

/// Builds an assignment whose process copies the file `runs` from the directory that all versions share.
fn prepared(instance: u64, incarnation: u64, script: &str, timeout_ms: u64) -> Order {
    let order = order(
        instance,
        incarnation,
        "cp \"$HOLDFAST_CACHE/runs\" seen; exec sleep 60",
    );
    with_launch(order, |launch| {
        launch.setup = Some(Setup {
            command: shell(&format!("cd \"$HOLDFAST_CACHE\"; {script}")),
            timeout_ms,
        });
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_runs_once_per_launch_spec() {
    let mut host = TestHost::start().await;
    let first = |instance| prepared(instance, 1, "echo installing; echo a >> runs", 0);
    host.assign(1, vec![first(1), first(2)]);
    assert_eq!(host.read(1, "seen").await, "a\n");
    assert_eq!(host.read(2, "seen").await, "a\n");
    assert_eq!(host.read(1, "../log").await, "installing\n");
    host.stop_agent().await;
    host.assign(2, vec![first(3)]);
    host.start_agent();
    assert_eq!(host.read(3, "seen").await, "a\n");
    host.assign(3, vec![prepared(4, 1, "echo b >> runs", 0)]);
    assert_eq!(host.read(4, "seen").await, "a\nb\n");
    host.delete_service().await;
    for name in ["shared", "templates"] {
        host.wait_until_erased(&host.config.data_dir.join(format!("{name}/{SPACE}")))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_setup_fails_the_start_and_the_next_start_tries_again() {
    let host = TestHost::start().await;
    let script = "echo a >> runs; [ $(wc -l < runs) -gt 1 ] || { echo no such package >&2; exit 3; }";
    host.assign(
        1,
        vec![prepared(1, 1, script, 0), prepared(2, 1, "exec sleep 60", 100)],
    );
    let status = host.wait(1, (1, ProcessNotStarted, false)).await;
    assert!(
        status.text.starts_with("setup failed") && status.text.contains("no such package"),
        "{}",
        status.text
    );
    let status = host.wait(2, (1, ProcessNotStarted, false)).await;
    assert!(status.text.contains("timed out"), "{}", status.text);
    host.assign(2, vec![prepared(1, 2, script, 0)]);
    host.wait(1, (2, ProcessRunning, true)).await;
    assert_eq!(host.read(1, "seen").await, "a\na\n");
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_outlives_neither_its_agent_nor_its_instances() {
    let mut host = TestHost::start().await;
    host.use_crashing_agent().await;
    host.assign(
        1,
        vec![prepared(
            1,
            1,
            "echo $$ >> \"$HOLDFAST_DATA/pids\"; exec sleep 60",
            0,
        )],
    );
    let first = host.read(1, "pids").await;
    host.stop_agent().await;
    assert!(is_alive(&first));
    host.start_agent();
    host.read_lines(1, "pids", 2).await;
    assert!(!is_alive(&first));
    let pids = fs::read_to_string(host.work_dir(1).join("pids")).expect("read");
    let second = pids.lines().last().expect("two lines");
    host.assign(2, vec![]);
    host.wait_for_state("it is cancelled", |_| (!is_alive(second)).then_some(()))
        .await;
    host.delete_service().await;
}
