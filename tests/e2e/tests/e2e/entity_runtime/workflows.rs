//! Rust workflows with messages, children, continuations and schedules, in a cluster and in the test kit.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use e2e::until;
use holdfast_entity::{Context, Entities, EntityType, Result as Handled, Schedule, TestKit, v1};

use super::harness::{App, TIMEOUT};

/// Longer than a handler stays in memory.
const PAUSE: Duration = Duration::from_millis(1100);

fn stamp(ctx: &Context) -> Handled<String> {
    let now = ctx.now().duration_since(UNIX_EPOCH)?;
    Ok(format!("{now:?} {} {}", ctx.uuid(), ctx.random()))
}

/// Asks a reviewer by message, and returns whether the answer has the values of the last replay.
async fn order(_: &mut u64, ctx: &mut Context, (): ()) -> Handled<(bool, u64, bool)> {
    let token = stamp(ctx)?;
    ctx.send("flow/reviewer", "review", &token)?;
    let sum = ctx.start("flow/sum", "sum", 0).await?;
    let endless = ctx.start("flow/endless", "sum", 0).await?;
    for amount in [1, 2, 0] {
        sum.signal(ctx, "amount", amount).await?;
    }
    endless.cancel(ctx).await?;
    let total = sum.result(ctx).await?;
    let is_cancelled = endless
        .result::<u64>(ctx)
        .await
        .is_err_and(|error| error.is_cancelled());
    let answer: String = ctx.wait_for("approval", Duration::MAX).await?;
    ctx.sleep(PAUSE).await?;
    Ok((answer == token, total, is_cancelled))
}

async fn review(reviews: &mut u64, ctx: &mut Context, token: String) -> Handled {
    *reviews += 1;
    Ok(ctx.signal("flow/order", "", "approval", token).await?)
}

/// Adds up signals until one is 0, each in a run of its own.
async fn sum(runs: &mut u64, ctx: &mut Context, total: u64) -> Handled<u64> {
    *runs += 1;
    match ctx.wait_for("amount", Duration::MAX).await? {
        0 => Ok(total),
        amount @ 1_u64.. => ctx.continue_as_new(total + amount).await,
    }
}

async fn plan(_: &mut u64, ctx: &mut Context, (): ()) -> Handled {
    Ok(ctx.set_schedule("count", Schedule::every(Duration::from_secs(1)), "add", 1)?)
}

async fn add(value: &mut u64, _: &mut Context, amount: u64) -> Handled<u64> {
    *value += amount;
    Ok(*value)
}

fn flows() -> holdfast_entity::App {
    let flow = EntityType::new("flow").method("order", order).durable("order");
    let flow = flow
        .method("review", review)
        .method("sum", sum)
        .method("plan", plan)
        .method("add", add);
    holdfast_entity::App::new().entity(flow)
}

async fn check_order(entities: &Entities) -> Result<()> {
    assert_eq!(
        entities.call("flow/order", "order", ()).await,
        Ok((true, 3, true))
    );
    assert_eq!(entities.call("flow/reviewer", "add", 0).await, Ok(1));
    assert_eq!(entities.call("flow/sum", "add", 0).await, Ok(3));
    Ok(entities.call("flow/clock", "plan", ()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workflow_uses_messages_children_and_schedules_in_a_cluster() -> Result<()> {
    let app = App::start(v1::EntityOptions::default()).await?;
    let _members = [app.join_app(flows()).await?, app.join_app(flows()).await?];
    let entities = app.entities();
    check_order(&entities).await?;
    until("the schedule has run twice", TIMEOUT, || async {
        Ok((entities.read::<u64>("flow/clock", "add", 0).await? >= 2).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workflow_uses_messages_children_and_schedules_in_the_kit() -> Result<()> {
    let kit = TestKit::new(flows());
    check_order(&kit).await?;
    kit.advance(Duration::from_millis(3500)).await?;
    assert_eq!(kit.state("flow/clock"), Ok(Some(3)));
    Ok(())
}
