//! Tests that data is erased only on request, and that nothing is left once it is.

use std::fs;

use proto::v1::ProcessState::ProcessRunning;
use proto::v1::to_host::What;
use proto::v1::{HostForget, HostOrders, Order, ReadLog};

use crate::host::{SPACE, TestHost, message, order};

const WRITER: &str = "echo $HOLDFAST_INSTANCE | tee -a rows; exec sleep 60";

fn erase(host: &TestHost, generation: u64, orders: Vec<Order>, erase: &[u64]) {
    let message = HostOrders {
        erase: erase.to_vec(),
        ..message(generation, orders)
    };
    host.controller.send(SPACE, What::Orders(message));
}

/// Waits for exactly these directories, each with whether it is retained, and these confirmed erasures.
async fn wait_for_directories(host: &TestHost, expected: &[(u64, bool)], erased: &[u64]) {
    host.wait_for_report(&format!("the directories are {expected:?}"), |report| {
        let directories = report
            .directories
            .iter()
            .map(|directory| (directory.id, directory.retained));
        (directories.eq(expected.iter().copied()) && report.erased == erased).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn omitted_data_is_retained_until_it_is_named() {
    let mut host = TestHost::start().await;
    host.assign(
        1,
        vec![
            order(1, 1, WRITER),
            order(2, 1, "exec sleep 60"),
            order(3, 1, WRITER),
        ],
    );
    host.wait(2, (1, ProcessRunning, true)).await;
    host.read(1, "rows").await;
    host.read(3, "rows").await;
    host.assign(2, vec![order(3, 1, WRITER)]);
    wait_for_directories(&host, &[(1, true), (3, false)], &[]).await;
    assert!(
        !host.work_dir(2).with_file_name("log").exists(),
        "an empty directory is removed"
    );
    assert!(host.work_dir(1).with_file_name("log").exists());

    host.stop_agent().await;
    host.controller.restart().await;
    host.start_agent();
    host.wait_for_report("it is measured after a restart", |report| {
        let directory = report.directories.first()?;
        (directory.bytes > 0 && (directory.id, directory.ordinal) == (1, 1)).then_some(())
    })
    .await;
    erase(&host, 3, vec![order(3, 1, WRITER)], &[1, 3, 8]);
    wait_for_directories(&host, &[(3, false)], &[1, 8]).await;
    assert!(!host.work_dir(1).with_file_name("log").exists());
    assert_eq!(
        host.read(3, "rows").await,
        "3\n",
        "a directory in use is not erased"
    );

    host.assign(4, vec![]);
    wait_for_directories(&host, &[(3, true)], &[]).await;
    host.delete_service().await;
    assert!(!host.work_dir(3).exists());
    host.wait_until_erased(&host.config.data_dir.join(format!("shared/{SPACE}")))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_instance_takes_over_a_volume_once_the_old_one_has_stopped() {
    let host = TestHost::start().await;
    let slow = "trap 'sleep 0.3; echo end >> rows; exit' TERM; echo 1 >> rows; sleep 60 & wait";
    host.assign(1, vec![order(1, 1, slow)]);
    host.read(1, "rows").await;
    let attached = Order {
        volume: 1,
        ..order(2, 1, WRITER)
    };
    host.assign(2, vec![attached]);
    assert_eq!(host.read_lines(1, "rows", 3).await, "1\nend\n2\n");
    host.wait(2, (1, ProcessRunning, true)).await;
    wait_for_directories(&host, &[(1, false)], &[]).await;
    let request = ReadLog {
        space: SPACE,
        instance: 2,
        ..ReadLog::default()
    };
    host.controller.send(0, What::Log(request));
    host.wait_for_state("its log is read", |state| {
        state.log.ends_with(b"2\n").then_some(())
    })
    .await;
    host.delete_service().await;
    assert!(!host.work_dir(1).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_cluster_that_assigned_a_service_erases_it() {
    let mut host = TestHost::start().await;
    host.stop_agent().await;
    fs::create_dir_all(host.work_dir(4)).expect("created");
    fs::write(host.work_dir(4).join("rows"), "4\n").expect("written");
    host.start_agent();
    wait_for_directories(&host, &[(4, true)], &[]).await;
    // Messages take effect in order, so a confirmed erasure shows that the deletion before it was ignored.
    let forget = || What::Forget(HostForget { spaces: vec![SPACE] });
    host.controller.send(SPACE, forget());
    erase(&host, 1, vec![], &[8]);
    wait_for_directories(&host, &[(4, true)], &[8]).await;
    host.controller.become_cluster(10).await;
    wait_for_directories(&host, &[(4, true)], &[8]).await;
    host.controller.send(SPACE, forget());
    // Only a restored cluster takes a service over.
    let mut restored = HostOrders {
        erase: vec![9],
        ..message(2, vec![])
    };
    restored.fence.as_mut().expect("has a fence").restore_epoch = 2;
    host.controller.send(SPACE, What::Orders(restored));
    wait_for_directories(&host, &[(4, true)], &[9]).await;
    assert_eq!(host.read(4, "rows").await, "4\n");
    host.delete_service().await;
    assert!(!host.work_dir(4).exists());
}
