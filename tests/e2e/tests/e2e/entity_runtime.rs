//! Members and routers of entities against a real controller: faults, moves, batching, limits and activation.

mod handover;
mod harness;
mod lifecycle;
mod steps;
mod workflows;

use std::time::Duration;

use anyhow::Result;
use e2e::until;
use futures::future::{join_all, try_join_all};
use harness::{App, Code, Proxy, TIMEOUT, act, apply, call, of_kind, send, with_id};
use holdfast_entity::limits::{ENTITY_MAILBOX_MESSAGES, ENTITY_STATE_BYTES};
use holdfast_entity::v1::EntityCallKind::{CallRead, CallSend, CallStale};
use holdfast_entity::{Error, ErrorKind, TypeInfo, v1};

fn counters() -> Code {
    Code::new(TypeInfo::default())
}

fn relay(entity: &str, path: &str) -> v1::EntityCall {
    v1::EntityCall {
        payload: path.into(),
        ..call(entity, "relay")
    }
}

#[track_caller]
fn assert_error(outcome: Result<u64, Error>, kind: ErrorKind, text: &str) {
    let error = outcome.expect_err(text);
    assert!(error.kind == kind && error.message.contains(text), "{error:?}");
}

#[tokio::test]
async fn paused_owner_serves_no_stale_read_and_commits_nothing() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let proxy = Proxy::start(&app.cluster.nodes[0].client).await?;
    let old = app.join_through(&proxy.address, &counters()).await?;
    let add_both = || try_join_all(["a/1", "a/2"].map(|entity| app.call(call(entity, "add"))));
    assert_eq!(add_both().await?, [1, 1]);
    let paused = old.pause().await?;
    let _new = app.join(&counters()).await?;
    // This goes to the paused owner first, and follows the routes once its lease has expired.
    assert_eq!(app.call(call("a/0", "add")).await?, 1);
    assert_eq!(add_both().await?, [2, 2]);

    // It wakes up without a response from a controller, and still believes that it owns its copies.
    proxy.is_holding.send_replace(true);
    drop(paused);
    assert_eq!(old.call(of_kind(CallStale, "a/1", "get")).await?, Ok(1));
    let received = old.member.stats().calls;
    let release = async {
        old.wait_calls(received + 2).await?;
        Ok(proxy.is_holding.send_replace(false))
    };
    let (read, write, _) = tokio::try_join!(
        old.call(of_kind(CallRead, "a/1", "get")),
        old.call(call("a/2", "add")),
        release
    )?;
    // Having joined again, it may own the entity once more.
    assert!(
        read.as_ref()
            .map_or_else(|error| error.kind == ErrorKind::NotOwner, |value| *value == 2),
        "{read:?}"
    );
    assert!(write.is_err(), "{write:?}");
    assert_eq!(app.stored("a/2").await?, 2);
    Ok(())
}

#[tokio::test]
async fn entity_is_loaded_again_after_a_commit_with_an_unknown_outcome() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let proxy = Proxy::start(&app.cluster.nodes[0].client).await?;
    let owner = app.join_through(&proxy.address, &counters()).await?;
    assert_eq!(app.call(call("a/1", "add")).await?, 1);
    proxy.is_holding.send_replace(true);
    let second = with_id("second", call("a/1", "add"));
    assert_error(
        owner.call(second.clone()).await?,
        ErrorKind::Unavailable,
        "Commit",
    );
    app.wait_stored("a/1", 2).await?;
    proxy.is_holding.send_replace(false);
    assert_eq!(app.call(of_kind(CallStale, "a/1", "get")).await?, 2);
    assert_eq!(app.call(call("a/1", "add")).await?, 3);
    assert_eq!((app.call(second).await?, app.stored("a/1").await?), (2, 3));
    Ok(())
}

#[tokio::test]
async fn poison_message_is_parked_and_can_be_retried() -> Result<()> {
    let app = App::start(v1::EntityOptions {
        max_attempts: 3,
        ..Default::default()
    })
    .await?;
    let code = counters();
    let _member = app.join(&code).await?;
    app.call(act(
        "a/sender",
        ["flaky", "missing", "add"]
            .map(|method| send("a/1", method))
            .into(),
    ))
    .await?;
    let wait_parked = async |error: &str| {
        e2e::until(error, Duration::from_secs(60), || async {
            let parked = app.client.entity(&app.service, "a/1").await?.parked;
            Ok(match &parked[..] {
                [only] if only.attempts == 3 && only.error == error => Some(only.id),
                _ => None,
            })
        })
        .await
    };
    let flaky = wait_parked("not yet").await?;
    code.is_open.send_replace(true);
    app.client.retry_parked(&app.service, "a/1", Some(flaky)).await?;
    let missing = wait_parked("no method missing").await?;
    assert_eq!(
        app.stored("a/1").await?,
        1,
        "a message has overtaken the parked one"
    );
    app.client.drop_parked(&app.service, "a/1", Some(missing)).await?;
    app.wait_stored("a/1", 2).await
}

#[tokio::test]
async fn cycles_timeouts_and_panics_fail_only_their_call() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let code = counters();
    let member = app.join(&code).await?;
    let cycle = app.call(relay("a/1", "a/2 a/1")).await;
    assert_error(
        cycle,
        ErrorKind::Rejected,
        "Cycle: cycle of calls: a/1 -> a/2 -> a/1",
    );
    // A repeated handler repeats no effect on the entity that it calls.
    for _ in 0..2 {
        assert_eq!(app.call(with_id("once", relay("a/1", "a/2"))).await?, 1);
    }
    assert_eq!(app.stored("a/2").await?, 1);

    member.drain().await?;
    let code = Code {
        handler_timeout: Some(Duration::from_secs(1)),
        ..counters()
    };
    let _member = app.join(&code).await?;
    assert_error(
        app.call(call("a/1", "wait")).await,
        ErrorKind::Failed,
        "timed out",
    );
    assert_error(
        app.call(call("a/1", "panic")).await,
        ErrorKind::Failed,
        "panicked: on request",
    );
    assert_eq!(app.call(call("a/1", "add")).await?, 2);
    Ok(())
}

#[tokio::test]
async fn backlog_of_a_dead_owner_is_activated_lazily_at_the_rate() -> Result<()> {
    const DUE: usize = 300;
    let app = App::start(v1::EntityOptions {
        activation_rate: 100,
        ..Default::default()
    })
    .await?;
    let old_code = counters();
    let code = counters();
    let old = app.join(&old_code).await?;
    // The first owner never finishes these timers.
    let timer = v1::EntityAction {
        timer: "t".into(),
        ..send("", "wait")
    };
    try_join_all((0..DUE).map(|id| app.call(act(&format!("a/due-{id}"), vec![timer.clone()])))).await?;
    try_join_all((0..DUE).map(|id| app.call(call(&format!("a/idle-{id}"), "add")))).await?;
    drop(old);
    code.is_open.send_replace(true);
    let started = tokio::time::Instant::now();
    let new = app.join(&code).await?;
    app.wait_delivered().await?;
    let last = code.log.lock().last().expect("timers have run").2;
    assert!(
        last - started >= Duration::from_millis(2500),
        "{:?}",
        last - started
    );
    assert!(new.member.stats().active <= DUE, "{:?}", new.member.stats());
    for id in 0..DUE {
        assert_eq!(app.stored(&format!("a/due-{id}")).await?, 2);
    }
    Ok(())
}

#[tokio::test]
async fn scaling_and_draining_fail_no_call_and_wait_for_no_slow_handler() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let stuck = counters();
    let code = counters();
    code.is_open.send_replace(true);
    let first = app.join(&stuck).await?;
    let is_done = std::cell::Cell::new(false);
    let caller = async |id: usize| {
        let mut value = 0;
        while !is_done.get() {
            value += 1;
            assert_eq!(app.call(call(&format!("a/{id}"), "add")).await?, value);
            assert_eq!(
                app.call(of_kind(CallRead, &format!("a/{id}"), "get")).await?,
                value
            );
        }
        anyhow::Ok(())
    };
    let operator = async {
        stuck.wait_count("wait", 1).await?;
        stuck.wait_count("add", 50).await?;
        let second = app.join(&code).await?;
        second.wait_calls(50).await?;
        first.drain().await?;
        let third = app.join(&code).await?;
        third.wait_calls(50).await?;
        second.drain().await?;
        is_done.set(true);
        anyhow::Ok(third)
    };
    let slow = async { Ok(app.call(call("a/slow", "wait")).await?) };
    let (_, slow, _third) = tokio::try_join!(try_join_all((0..16).map(caller)), slow, operator)?;
    assert_eq!((slow, app.stored("a/slow").await?), (1, 1));
    Ok(())
}

#[tokio::test]
async fn queued_calls_share_commits_but_not_their_errors() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let code = counters();
    let owner = app.join(&code).await?;
    let stop_stranger = v1::EntityAction {
        kind: v1::EntityActionKind::ActionStop.into(),
        ..send("a/2", "")
    };
    let mut calls = vec![call("a/1", "add"); 100];
    calls.splice(10..10, vec![with_id("twice", call("a/1", "add")); 2]);
    calls.splice(50..50, [act("a/1", vec![stop_stranger]), call("a/1", "panic")]);
    let queued = async {
        code.wait_count("wait", 1).await?;
        let open = async {
            owner.wait_calls(105).await?;
            anyhow::Ok(code.is_open.send_replace(true))
        };
        let (outcomes, opened) = tokio::join!(join_all(calls.into_iter().map(|call| app.call(call))), open);
        opened.map(|_| outcomes)
    };
    let (first, outcomes) = tokio::join!(app.call(call("a/1", "wait")), queued);
    let mut outcomes = outcomes?;
    assert_error(outcomes.remove(50), ErrorKind::Invalid, "not a child");
    assert_error(outcomes.remove(50), ErrorKind::Failed, "panicked");
    assert_eq!(outcomes.remove(10), outcomes[10]);
    let mut values = outcomes
        .into_iter()
        .chain([first])
        .collect::<Result<Vec<_>, _>>()?;
    values.sort_unstable();
    assert_eq!((values, app.stored("a/1").await?), ((1..=102).collect(), 102));
    assert!(owner.member.stats().commits < 100, "{:?}", owner.member.stats());
    Ok(())
}

#[tokio::test]
async fn slow_handler_does_not_hold_back_the_responses_of_its_batch() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let code = counters();
    let _owner = app.join(&code).await?;
    // Both messages are loaded together.
    app.call(act("a/sender", vec![send("a/1", "add"), send("a/1", "wait")]))
        .await?;
    app.wait_stored("a/1", 1).await?;
    code.is_open.send_replace(true);
    app.wait_stored("a/1", 2).await?;

    // Both timers are due, and the first cancels the second.
    let timer = |name: &str, method| v1::EntityAction {
        timer: name.into(),
        ..send("", method)
    };
    let cancel = v1::EntityAction {
        kind: v1::EntityActionKind::ActionCancelTimer.into(),
        ..timer("second", "")
    };
    let first = v1::EntityAction {
        payload: act("", vec![cancel]).payload,
        ..timer("first", "act")
    };
    app.call(act("a/2", vec![first, timer("second", "panic")]))
        .await?;
    app.wait_delivered().await?;
    assert_eq!((app.stored("a/2").await?, code.count("panic")), (2, 0));
    Ok(())
}

#[tokio::test]
async fn limits_are_enforced_with_errors_that_name_them() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let code = counters();
    let owner = app.join(&code).await?;
    let state = Some(v1::EntityState {
        schema: 0,
        data: vec![b'1'; ENTITY_STATE_BYTES / 2],
    });
    let large = apply(
        "a/large",
        v1::EntityUpdate {
            state,
            ..Default::default()
        },
    );
    // More than one commit, and then more than one load, can hold.
    let to = |id, call: &v1::EntityCall| v1::EntityCall {
        entity: format!("a/large-{id}"),
        ..call.clone()
    };
    try_join_all((0..40).map(|id| app.call(to(id, &large)))).await?;
    assert_error(
        app.call(of_kind(CallRead, "a/1", "add")).await,
        ErrorKind::Invalid,
        "read-only",
    );
    assert_error(
        app.call(of_kind(CallRead, "a/1", "panic")).await,
        ErrorKind::Failed,
        "panicked",
    );
    assert!(app.stored("a/1").await.is_err(), "read-only calls commit nothing");
    assert_error(
        app.call(of_kind(CallSend, "b/1", "add")).await,
        ErrorKind::Unimplemented,
        "type",
    );
    assert_error(
        app.call(act("a/1", vec![send("a/2", "add"); 257])).await,
        ErrorKind::Invalid,
        "256",
    );

    app.call(act("a/1", vec![send("a/full", "wait"); ENTITY_MAILBOX_MESSAGES]))
        .await?;
    assert_error(
        app.call(of_kind(CallSend, "a/full", "add")).await,
        ErrorKind::Exhausted,
        "256",
    );
    assert_error(
        app.call(act("a/1", vec![send("a/full", "add")])).await,
        ErrorKind::Exhausted,
        "256",
    );
    code.wait_count("wait", 1).await?;
    let calls = (0..1025).map(|_| Box::pin(app.call(call("a/full", "add"))));
    assert_error(
        futures::future::select_all(calls).await.0,
        ErrorKind::Exhausted,
        "1024 calls",
    );

    owner.drain().await?;
    let new = app.join(&counters()).await?;
    try_join_all((0..40).map(|id| app.call(to(id, &of_kind(CallRead, "", "get"))))).await?;
    until("all states are in memory", TIMEOUT, || async {
        Ok((new.member.stats().memory_bytes > 20 * ENTITY_STATE_BYTES as u64).then_some(()))
    })
    .await
}
