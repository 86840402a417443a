//! Conformance suite for drivers that run processes. [`check`] panics on a violation.
//!
//! The built-in drivers and the one in `examples/` pass it. The suite runs shell scripts and needs the
//! `flock` program. The scripts exit on their own once their directory is deleted.

mod harness;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use proto::driver::State::{Ended, NotStarted, Running};
use proto::driver::driver_server::Driver;
use tonic::Code::FailedPrecondition;

use harness::Harness;

/// A driver under test that can be restarted.
#[async_trait]
pub trait Fixture: Send {
    /// Starts the driver, first killing it if it is already running.
    async fn open(&mut self) -> Arc<dyn Driver>;
}

/// Checks the entire driver contract. Instances run under `dir`, which must be empty.
pub async fn check(fixture: &mut dyn Fixture, dir: &Path) {
    let mut harness = Harness::new(fixture, dir).await;
    starts_launch_once(&mut harness).await;
    launch_failure_is_reported(&mut harness).await;
    starts_are_ordered(&mut harness).await;
    stop_is_graceful_and_complete(&mut harness).await;
    instances_outlive_the_driver(&mut harness).await;
    forgotten_instances_are_not_listed(&mut harness).await;
    // Must run last, because it raises the epoch.
    stale_epochs_are_rejected(&mut harness).await;
}

async fn starts_launch_once(harness: &mut Harness<'_>) {
    let script =
        "echo $WORD >> starts; until [ -e end ]; do [ -e starts ] && sleep 0.02 || exit; done; exit 3";
    assert_eq!(harness.launch(1, 1, script).await, Ok(Running), "first launch");
    harness.wait_for_file(1, "starts").await;
    assert_eq!(harness.launch(1, 1, script).await, Ok(Running), "repeated launch");
    harness.write(1, "end");
    let text = harness.wait_state(1, 1, Ended).await;
    assert!(text.contains('3'), "the exit status is missing from {text:?}");
    assert_eq!(harness.launch(1, 1, script).await, Ok(Ended), "launch after exit");
    assert_eq!(
        harness.read(1, "starts"),
        "word\n",
        "the start must run once, in its directory and with its environment"
    );
}

async fn launch_failure_is_reported(harness: &mut Harness<'_>) {
    let missing = harness.request(2, 1, &["/there/is/no/such/program"]);
    for time in ["first", "second"] {
        assert_eq!(
            harness.send_launch(missing.clone()).await,
            Ok(NotStarted),
            "the {time} time"
        );
    }
    harness.wait_state(2, 1, NotStarted).await;
    assert_eq!(
        harness.launch(2, 2, "sleep 300").await,
        Ok(Running),
        "a later start"
    );
}

async fn starts_are_ordered(harness: &mut Harness<'_>) {
    assert_eq!(harness.launch(3, 4, "sleep 300").await, Ok(Running));
    assert_eq!(
        harness.launch(3, 5, "sleep 300").await,
        Err(FailedPrecondition),
        "launch while an older start is running"
    );
    harness.stop(3, 4, 5000, false).await;
    assert_eq!(harness.launch(3, 5, "sleep 300").await, Ok(Running));
    assert_eq!(
        harness.launch(3, 4, "sleep 300").await,
        Err(FailedPrecondition),
        "launch after a newer start"
    );
    harness.stop(3, 4, 0, true).await;
    harness.wait_state(3, 5, Running).await;
}

async fn stop_is_graceful_and_complete(harness: &mut Harness<'_>) {
    let script = "trap 'echo > asked; exit' TERM; echo > ready; while [ -e ready ]; do sleep 0.02; done";
    assert_eq!(harness.launch(4, 1, script).await, Ok(Running));
    harness.wait_for_file(4, "ready").await;
    harness.stop(4, 1, 60_000, false).await;
    assert_eq!(
        harness.read(4, "asked"),
        "\n",
        "the instance did not receive SIGTERM"
    );
    // A parent and a child that both ignore SIGTERM.
    let ignores_sigterm =
        "trap '' TERM; (echo > ready; while [ -e ready ]; do sleep 0.02; done) & wait; wait";
    assert_eq!(harness.launch(5, 1, ignores_sigterm).await, Ok(Running));
    harness.wait_for_file(5, "ready").await;
    assert!(
        !harness.has_exited(5),
        "the suite cannot detect the running instance"
    );
    harness.stop(5, 1, 100, false).await;
    assert!(harness.has_exited(5), "a process survived the stop");
    harness.wait_state(5, 1, Ended).await;
    harness.stop(5, 1, 100, false).await;
}

async fn instances_outlive_the_driver(harness: &mut Harness<'_>) {
    let script = "echo >> starts; until [ -e end ]; do [ -e starts ] && sleep 0.02 || exit; done";
    for instance in [6, 7] {
        assert_eq!(harness.launch(instance, 1, script).await, Ok(Running));
        harness.wait_for_file(instance, "starts").await;
    }
    harness.reopen().await;
    for instance in [6, 7] {
        harness.wait_state(instance, 1, Running).await;
        assert_eq!(
            harness.launch(instance, 1, script).await,
            Ok(Running),
            "repeated launch after a driver restart"
        );
        assert_eq!(
            harness.read(instance, "starts"),
            "\n",
            "the instance was launched twice"
        );
    }
    harness.write(6, "end");
    harness.wait_state(6, 1, Ended).await;
    harness.stop(7, 1, 5000, false).await;
    assert!(harness.has_exited(7), "the instance is still running");
    harness.reopen().await;
    for instance in [1, 6, 7] {
        harness.wait_state(instance, 1, Ended).await;
    }
    harness.wait_state(2, 2, Running).await;
}

async fn forgotten_instances_are_not_listed(harness: &mut Harness<'_>) {
    for instance in 1..8 {
        harness.stop(instance, 9, 0, true).await;
        assert!(harness.has_exited(instance), "instance {instance} still runs");
    }
    harness.stop(99, 1, 0, true).await;
    assert_eq!(harness.list().await, Vec::new(), "forgotten instances are listed");
    harness.reopen().await;
    assert_eq!(harness.list().await, Vec::new(), "after a restart");
}

async fn stale_epochs_are_rejected(harness: &mut Harness<'_>) {
    harness.epoch = 7;
    assert_eq!(harness.launch(8, 1, "sleep 300").await, Ok(Running));
    for time in ["before a restart", "after a restart"] {
        harness.epoch = 6;
        assert_eq!(
            harness.launch(8, 2, "true").await,
            Err(FailedPrecondition),
            "{time}"
        );
        assert_eq!(
            harness.try_stop(8, 1, 0, true).await,
            Err(FailedPrecondition),
            "{time}"
        );
        harness.epoch = 7;
        harness.wait_state(8, 1, Running).await;
        harness.reopen().await;
    }
    harness.stop(8, 1, 0, true).await;
}
