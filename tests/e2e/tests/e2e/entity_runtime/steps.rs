//! Calls between entities and durable steps: repetitions, crashes, failures, cycles and cancellation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Result;
use e2e::until;
use futures::future::{join_all, try_join_all};
use holdfast_entity::{Context, EntityType, ErrorKind, Result as Handled, reject, v1};
use parking_lot::Mutex;

use super::harness::{App, TIMEOUT};

/// How often each thing has happened, by a key that starts with an entity's name. Each test uses its own entities.
static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());
/// Whether `wander` calls another entity than before.
static HAS_WANDERED: AtomicBool = AtomicBool::new(false);

fn count(key: &str) -> u64 {
    COUNTS.lock().get(key).copied().unwrap_or(0)
}

fn note(ctx: &Context, what: &str) -> u64 {
    let mut counts = COUNTS.lock();
    let count = counts.entry(format!("{} {what}", ctx.entity())).or_default();
    *count += 1;
    *count
}

async fn wait_count(key: &str, least: u64) -> Result<()> {
    until(key, TIMEOUT, || async { Ok((count(key) >= least).then_some(())) }).await
}

async fn add(value: &mut u64, _: &mut Context, amount: u64) -> Handled<u64> {
    *value += amount;
    Ok(*value)
}

/// Fails the first `failures` times.
async fn flaky(value: &mut u64, ctx: &mut Context, failures: u64) -> Handled<u64> {
    if note(ctx, "flaky") <= failures {
        return Err("not yet".into());
    }
    add(value, ctx, 1).await
}

/// Pays an entity that depends on the state, if there are funds.
async fn pay(value: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    note(ctx, "pay");
    if *value == 0 {
        return reject("insufficient funds");
    }
    ctx.call::<u64>(&format!("{}-{value}", ctx.entity()), "add", 1)
        .await?;
    *value -= 1;
    Ok(())
}

/// Pays an amount that its own payment changes, and hangs in its first run.
async fn double(value: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    let other = format!("{}-other", ctx.entity());
    let amount = 1 + ctx.read::<u64>(&other, "add", 0).await?;
    ctx.call::<u64>(&other, "add", amount).await?;
    if note(ctx, "paid") == 1 {
        std::future::pending::<()>().await;
    }
    *value += amount;
    Ok(())
}

async fn both(_: &mut u64, ctx: &mut Context, failures: u64) -> Handled {
    ctx.call::<u64>(&format!("{}-first", ctx.entity()), "add", 1)
        .await?;
    ctx.call::<u64>(&format!("{}-second", ctx.entity()), "flaky", failures)
        .await?;
    Ok(())
}

/// Waits until `other` runs too, and then calls or reads it.
async fn meet(_: &mut u64, ctx: &mut Context, (other, is_read): (String, bool)) -> Handled<u64> {
    let round = note(ctx, "meet");
    wait_count(&format!("{other} meet"), round).await?;
    Ok(if is_read {
        ctx.read(&other, "add", 0).await?
    } else {
        ctx.call(&other, "add", 1).await?
    })
}

async fn wander(_: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    ctx.call::<u64>(
        if HAS_WANDERED.load(SeqCst) {
            "a/new"
        } else {
            "a/old"
        },
        "add",
        1,
    )
    .await?;
    Ok(ctx.sleep(Duration::from_secs(2)).await?)
}

/// Charges, calls a flaky entity, sleeps, and refunds if either fails.
async fn saga(value: &mut u64, ctx: &mut Context, (failures, sleep_ms): (u64, u64)) -> Handled<String> {
    ctx.run("charge", || async { Ok(note(ctx, "charge")) }).await?;
    let rest = async {
        ctx.call::<u64>(&format!("{}-stock", ctx.entity()), "flaky", failures)
            .await?;
        ctx.sleep(Duration::from_millis(sleep_ms)).await
    };
    if let Err(error) = rest.await {
        ctx.run("refund", || async { Ok(note(ctx, "refund")) }).await?;
        return Ok(error.message);
    }
    *value += 1;
    Ok("shipped".to_owned())
}

/// Runs sagas in other entities, concurrently.
async fn parent(_: &mut u64, ctx: &mut Context, (children, sleep_ms): (u64, u64)) -> Handled<Vec<String>> {
    let ctx = &*ctx;
    let child = |number| async move {
        ctx.call(&format!("{}-{number}", ctx.entity()), "saga", (0, sleep_ms))
            .await
    };
    Ok(try_join_all((0..children).map(child)).await?)
}

/// Has a journal of several pages.
async fn hoard(_: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    for page in 0..8 {
        ctx.step("fetch")
            .argument(page)
            .run(|_| async { Ok(note(ctx, "fetch").to_string().repeat(200_000)) })
            .await?;
    }
    Ok(ctx.sleep(Duration::from_millis(1500)).await?)
}

/// Has two concurrent branches with equal steps, of which the second ends first.
async fn branches(_: &mut u64, ctx: &mut Context, (): ()) -> Handled<Vec<u64>> {
    let ctx = &*ctx;
    let branch = |number: u64| async move {
        ctx.step("quote")
            .argument(0)
            .run(|_| async move { Ok(wait_count("a/branches pay", 1 - number).await?) })
            .await?;
        ctx.step("pay")
            .argument(0)
            .run(|_| async move { Ok(100 * note(ctx, "pay") + number) })
            .await
    };
    let receipts = try_join_all([branch(0), branch(1)]).await?;
    ctx.sleep(Duration::from_millis(1500)).await?;
    Ok(receipts)
}

/// Calls a handler that fails after it has made a call.
async fn indirect(_: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    Ok(ctx.call(&format!("{}-child", ctx.entity()), "both", 1).await?)
}

/// Hangs in a step.
async fn hang(_: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    Ok(ctx.run("hang", std::future::pending).await?)
}

fn code() -> holdfast_entity::App {
    let kind = EntityType::new("a")
        .method("add", add)
        .method("flaky", flaky)
        .method("pay", pay)
        .method("double", double)
        .method("both", both)
        .method("meet", meet)
        .method("wander", wander)
        .method("hoard", hoard)
        .method("hang", hang)
        .method("branches", branches)
        .method("indirect", indirect)
        .method("saga", saga)
        .method("parent", parent);
    holdfast_entity::App::new().entity(kind.durable("saga").durable("parent"))
}

async fn start(max_attempts: u32) -> Result<App> {
    App::start(v1::EntityOptions {
        max_attempts,
        ..Default::default()
    })
    .await
}

fn is_suspended(info: &v1::EntityInfo) -> bool {
    let running = info.running.as_ref();
    running.is_some_and(|running| {
        running.delay_ms > 60_000 || running.invocation.as_ref().is_some_and(|open| open.waiting)
    })
}

#[tokio::test]
async fn a_repeated_request_runs_no_handler_and_another_with_its_id_is_refused() -> Result<()> {
    let app = start(5).await?;
    let _member = app.join_app(code()).await?;
    let bank = app.entities();
    let pay = async |id| {
        bank.with_request_id(id)
            .call::<()>("a/ann", "pay", ())
            .await
            .map_err(|error| error.kind)
    };
    assert_eq!(pay("poor").await, Err(ErrorKind::Rejected));
    bank.call::<u64>("a/ann", "add", 2).await?;
    assert_eq!(
        [pay("poor").await, pay("rich").await, pay("rich").await],
        [Err(ErrorKind::Rejected), Ok(()), Ok(())]
    );
    assert_eq!(
        (
            count("a/ann pay"),
            app.stored("a/ann").await?,
            app.stored("a/ann-2").await?
        ),
        (2, 1, 1)
    );
    assert!(app.stored("a/ann-1").await.is_err());
    let reused = bank.with_request_id("rich").call::<u64>("a/ann", "add", 1).await;
    assert_eq!(reused.unwrap_err().kind, ErrorKind::Invalid);
    Ok(())
}

#[tokio::test]
async fn another_member_finishes_a_call_whose_caller_and_member_are_gone() -> Result<()> {
    let app = start(5).await?;
    let first = app.join_app(code()).await?;
    let caller = app.entities().with_request_id("r");
    tokio::select! {
        outcome = caller.call::<()>("a/crash", "double", ()) => panic!("{outcome:?}"),
        paid = wait_count("a/crash paid", 1) => paid?,
    }
    assert_eq!(caller.read("a/crash", "add", 0).await, Ok(0));
    drop(first);
    let _second = app.join_app(code()).await?;
    caller.result::<()>("a/crash", "r").await?;
    assert_eq!(
        (app.stored("a/crash").await?, app.stored("a/crash-other").await?),
        (1, 1)
    );
    Ok(())
}

#[tokio::test]
async fn attempts_of_a_message_retry_its_failed_call_and_repeat_no_other() -> Result<()> {
    let app = start(2).await?;
    let _member = app.join_app(code()).await?;
    app.entities().send("a/retry", "both", 3).await?;
    app.wait_record("a/retry", |info| !info.parked.is_empty()).await?;
    app.client.retry_parked(&app.service, "a/retry", None).await?;
    app.wait_stored("a/retry-second", 1).await?;
    app.wait_delivered().await?;
    assert_eq!(app.stored("a/retry-first").await?, 1);

    app.entities().send("a/deep", "indirect", ()).await?;
    app.wait_stored("a/deep-child-second", 1).await?;
    assert_eq!(app.stored("a/deep-child-first").await?, 1);
    Ok(())
}

#[tokio::test]
async fn independent_requests_that_wait_for_each_other_do_not_deadlock() -> Result<()> {
    let app = start(5).await?;
    let _member = app.join_app(code()).await?;
    let entities = app.entities();
    let meet = |is_read| {
        join_all(
            [("a/left", "a/right"), ("a/right", "a/left")]
                .map(|(one, other)| entities.call::<u64>(one, "meet", (other, is_read))),
        )
    };
    assert_eq!(meet(true).await, [Ok(0), Ok(0)]);
    let mut outcomes = meet(false).await;
    outcomes.sort_by_key(Result::is_err);
    assert_eq!(outcomes[0], Ok(1));
    assert!(
        outcomes[1]
            .as_ref()
            .is_err_and(|error| error.message.contains("cycle")),
        "{outcomes:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_rerun_that_takes_another_course_is_parked_and_performs_nothing() -> Result<()> {
    let app = start(5).await?;
    let first = app.join_app(code()).await?;
    app.entities().send("a/wander", "wander", ()).await?;
    app.wait_stored("a/old", 1).await?;
    HAS_WANDERED.store(true, SeqCst);
    drop(first);
    let _second = app.join_app(code()).await?;
    let info = app
        .wait_record("a/wander", |info| !info.parked.is_empty())
        .await?;
    assert!(info.parked[0].error.contains("a call of a/old add"), "{info:?}");
    assert!(app.stored("a/new").await.is_err());
    HAS_WANDERED.store(false, SeqCst);
    app.client.retry_parked(&app.service, "a/wander", None).await?;
    app.wait_delivered().await?;
    assert_eq!(
        (
            app.stored("a/old").await?,
            app.client.application(&app.service).await?.parked
        ),
        (1, 0)
    );
    Ok(())
}

#[tokio::test]
async fn a_saga_retries_its_steps_and_compensates_after_the_last_try() -> Result<()> {
    let app = start(3).await?;
    let _member = app.join_app(code()).await?;
    let shop = app.entities();
    assert_eq!(
        shop.call::<String>("a/lucky", "saga", (2, 1200)).await?,
        "shipped"
    );
    assert_eq!(shop.call::<String>("a/unlucky", "saga", (3, 0)).await?, "not yet");
    shop.call::<()>("a/hoard", "hoard", ()).await?;
    assert_eq!(
        shop.call::<Vec<u64>>("a/branches", "branches", ()).await?,
        [200, 101]
    );
    let keys = [
        "a/lucky charge",
        "a/lucky refund",
        "a/unlucky charge",
        "a/unlucky refund",
        "a/unlucky-stock flaky",
        "a/hoard fetch",
    ];
    assert_eq!(keys.map(count), [1, 0, 1, 1, 3, 8]);
    Ok(())
}

#[tokio::test]
async fn sleeping_sagas_leave_memory_and_are_cancelled_through_their_parent() -> Result<()> {
    const DAY_MS: u64 = 86_400_000;
    let app = start(5).await?;
    let shop = app.entities();
    // No member runs yet.
    shop.with_request_id("r")
        .send("a/parent", "parent", (1, DAY_MS))
        .await?;
    let member = app.join_app(code()).await?;
    for entity in ["a/parent", "a/parent-0"] {
        app.wait_record(entity, is_suspended).await?;
    }
    until("only the stock is in memory", TIMEOUT, || async {
        Ok((member.member.stats().active == 1).then_some(()))
    })
    .await?;
    assert_eq!(shop.try_result::<Vec<String>>("a/parent", "r").await, Ok(None));
    let metrics = e2e::http::get(&member.address, "/metrics")?.1;
    assert!(
        metrics.contains("holdfast_member_handlers_total{type=\"a\",outcome=\"succeeded\"} 1\n"),
        "{metrics}"
    );

    shop.cancel("a/parent", "r").await?;
    assert_eq!(
        shop.result::<Vec<String>>("a/parent", "r").await?,
        [holdfast_entity::limits::CANCELLED]
    );
    assert_eq!(["a/parent-0 charge", "a/parent-0 refund"].map(count), [1, 1]);
    // More children than a handler may call at once.
    assert_eq!(
        shop.call::<Vec<String>>("a/many", "parent", (150, 1200)).await?,
        ["shipped"; 150]
    );
    assert!((0..150).all(|number| count(&format!("a/many-{number} charge")) == 1));
    Ok(())
}

#[tokio::test]
async fn removing_an_invocation_ends_its_step() -> Result<()> {
    let app = start(5).await?;
    let _member = app.join_app(code()).await?;
    app.entities().send("a/hang", "hang", ()).await?;
    let running = app
        .wait_record("a/hang", |info| info.running.is_some())
        .await?
        .running;
    let request = v1::CancelMessagesRequest {
        name: app.service.name.clone(),
        entity: "a/hang".into(),
        message: running.unwrap_or_default().id,
        force: true,
        ..Default::default()
    };
    assert_eq!(app.client.cancel_entity_messages(request).await?.removed, 1);
    assert_eq!(app.entities().call("a/hang", "add", 1).await, Ok(1));
    Ok(())
}
