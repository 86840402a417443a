//! Tests of the directories of templates: rollbacks, collection, data across versions, and upgrades.

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;
use proto::v1::ProcessState::{ProcessNotStarted, ProcessRefused, ProcessRunning};
use proto::v1::probe::Ask;
use proto::v1::{ExecAsk, Order, Probe, Setup};
use xxhash_rust::xxh3::xxh3_64;

use crate::host::{SPACE, TestHost, order, shell, with_launch};

/// Builds a start of instance 1, which runs `script` in `HOLDFAST_SHARED` and then reports that directory.
fn start(incarnation: u64, setup: &str, script: &str) -> Order {
    let script = format!(
        "cd \"$HOLDFAST_SHARED\"; {script}\npwd > \"$HOLDFAST_DATA/$HOLDFAST_INCARNATION\"; exec sleep 60"
    );
    with_launch(order(1, incarnation, &script), |launch| {
        launch.setup = Some(Setup {
            command: shell(setup),
            timeout_ms: 0,
        });
    })
}

/// Assigns a start, and returns its `HOLDFAST_SHARED`.
async fn run(host: &TestHost, order: Order) -> PathBuf {
    let incarnation = order.incarnation;
    host.assign(incarnation, vec![order]);
    host.read(1, &incarnation.to_string()).await.trim().into()
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).expect(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_runs_the_files_of_its_version() {
    let mut host = TestHost::start().await;
    let first = |incarnation| {
        with_launch(start(incarnation, "echo one >> code", ""), |launch| {
            let command = shell("grep -qx one \"$HOLDFAST_SHARED/code\"");
            launch.probe = Some(Probe {
                ask: Some(Ask::Exec(ExecAsk { command })),
                period_ms: 100,
                timeout_ms: 10_000,
                successes: 1,
                failures: 1,
                ..Probe::default()
            });
        })
    };
    run(&host, first(1)).await;
    let second = run(&host, start(2, "echo two > code", "")).await;
    assert_eq!(read(&second, "code"), "two\n");
    host.assign(
        3,
        vec![start(
            3,
            "echo half > code; pwd > \"$HOLDFAST_DATA/failed\"; exit 1",
            "",
        )],
    );
    host.wait(1, (3, ProcessNotStarted, false)).await;
    host.wait_until_erased(Path::new(host.read(1, "failed").await.trim()))
        .await;
    host.stop_agent().await;
    host.start_agent();
    assert_eq!(read(&run(&host, first(4)).await, "code"), "one\n");
    host.wait(1, (4, ProcessRunning, true)).await;
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_templates_are_collected_but_what_instances_wrote_is_kept() {
    let host = TestHost::start().await;
    let version = |n: u64| {
        let setup = format!("mkdir lib state; echo {n} > lib/code; echo {n} > settings");
        let script =
            "mkdir -p lib/__pycache__ models; : > lib/__pycache__/a; echo x >> models/a; echo x >> state/a";
        start(
            n,
            &setup,
            if n == 1 {
                "echo edited >> settings; echo x > state/a"
            } else {
                script
            },
        )
    };
    let mut dirs = Vec::new();
    for n in 1..=6 {
        dirs.push(run(&host, version(n)).await);
    }
    host.wait_until_erased(&dirs[2]).await;
    assert!(!dirs[0].join("lib").exists() && !dirs[1].join("lib").exists());
    assert_eq!(read(&dirs[3], "lib/code"), "4\n", "two are kept for a rollback");
    assert_eq!(read(&dirs[0], "settings"), "1\nedited\n");
    assert_eq!(read(&dirs[5], "settings"), "6\n");
    assert_eq!(read(&dirs[5], "state/a"), "x\n".repeat(6));
    assert_eq!(read(&dirs[5], "models/a"), "x\n".repeat(5));
    host.delete_service().await;
    host.wait_until_erased(dirs[0].parent().expect("has one")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_ready_template_outlasts_broken_ones() {
    let host = TestHost::start().await;
    let version = |n: u64| {
        with_launch(start(n, &format!("echo {n} > code"), ""), |launch| {
            launch.probe = Some(Probe {
                ask: Some(Ask::Exec(ExecAsk {
                    command: shell(if n == 1 { "true" } else { "false" }),
                })),
                period_ms: 100,
                timeout_ms: 10_000,
                successes: 1,
                failures: 1,
                ..Probe::default()
            });
        })
    };
    let mut dirs = vec![run(&host, version(1)).await];
    host.wait(1, (1, ProcessRunning, true)).await;
    for n in 2..=6 {
        dirs.push(run(&host, version(n)).await);
    }
    host.wait_until_erased(&dirs[1]).await;
    assert_eq!(read(&dirs[0], "code"), "1\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn upgraded_agent_keeps_the_files_of_a_released_one() {
    let mut host = TestHost::start().await;
    let released = |incarnation| start(incarnation, "echo current > code", "");
    let older = |incarnation| start(incarnation, "echo older > code", "");
    run(&host, released(1)).await;
    host.stop_agent().await;
    // This is the layout of 7c20a0b.
    let data = host.config.data_dir.canonicalize().expect("exists");
    let shared = data.join(format!("shared/{SPACE}"));
    let setups = data.join(format!("setups/{SPACE}"));
    fs::remove_dir_all(data.join("templates")).expect("removed");
    fs::create_dir_all(&setups).expect("created");
    for order in [older(1), released(1)] {
        let digest = xxh3_64(&order.launch.expect("set").encode_to_vec());
        fs::write(setups.join(format!("{digest:016x}")), xxh3_64(&[]).to_le_bytes()).expect("written");
    }
    fs::write(shared.join("code"), "released").expect("written");
    fs::write(shared.join("model"), "large").expect("written");
    host.start_agent();
    host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!(run(&host, released(2)).await, shared);

    let own = run(&host, older(3)).await;
    assert_eq!([read(&own, "code"), read(&own, "model")], ["older\n", "large"]);
    host.stop_agent().await;
    host.start_agent();
    assert_eq!(read(&run(&host, released(4)).await, "code"), "released");
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_that_runs_out_of_space_rejects_the_start() {
    let host = TestHost::start().await;
    host.assign(1, vec![start(1, "head -c 1 /dev/zero > /dev/full", "")]);
    let status = host.wait(1, (1, ProcessRefused, false)).await;
    assert!(
        status.text.starts_with("the host's disk is full"),
        "{}",
        status.text
    );
    host.delete_service().await;
}
