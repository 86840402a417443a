//! Shards that move between live members, and bursts of messages.

use anyhow::Result;
use futures::future::try_join_all;
use holdfast_entity::{Context, EntityType, Result as Handled, v1};

use super::counters;
use super::harness::{App, act, call, send};

#[tokio::test]
async fn a_new_owner_waits_for_the_old_owners_handler() -> Result<()> {
    const ENTITIES: usize = 16;
    let app = App::start(v1::EntityOptions::default()).await?;
    let old_code = counters();
    let code = counters();
    let _old = app.join(&old_code).await?;
    let slow =
        async { Ok(try_join_all((0..ENTITIES).map(|id| app.call(call(&format!("a/{id}"), "wait")))).await?) };
    let operator = async {
        old_code.wait_count("wait", ENTITIES).await?;
        let new = app.join(&code).await?;
        // Other entities of the moved shards are served meanwhile. Their calls follow the repeated slow ones.
        new.wait_calls(1).await?;
        try_join_all((0..64).map(|id| app.call(call(&format!("a/other-{id}"), "add")))).await?;
        assert_eq!((code.count("add") > 0, code.count("wait")), (true, 0));
        code.is_open.send_replace(true);
        old_code.is_open.send_replace(true);
        anyhow::Ok(new)
    };
    let (values, _new) = tokio::try_join!(slow, operator)?;
    assert_eq!(values, [1; ENTITIES]);
    Ok(())
}

#[tokio::test]
async fn a_call_reaches_the_member_that_has_its_handler() -> Result<()> {
    async fn add(value: &mut u64, _: &mut Context, (): ()) -> Handled<u64> {
        *value += 1;
        Ok(*value)
    }
    let with = |kind, method| EntityType::new(kind).method("add", add).method(method, add);
    let app = App::start(v1::EntityOptions {
        max_attempts: 1,
        ..Default::default()
    })
    .await?;
    let _old = app
        .join_app(holdfast_entity::App::new().entity(with("a", "removed")))
        .await?;
    let entities = app.entities();
    let call_all = async |kind: &str, method: &str| {
        for id in 0..16 {
            entities.call::<u64>(&format!("{kind}/{id}"), method, ()).await?;
        }
        anyhow::Ok(())
    };
    let new = app
        .join_app(
            holdfast_entity::App::new()
                .entity(with("a", "added"))
                .entity(with("b", "added")),
        )
        .await?;
    // The old member learns of the new one with the shards that it loses.
    while new.member.stats().calls == 0 {
        call_all("a", "add").await?;
    }
    for id in 0..16 {
        entities.send(&format!("b/{id}"), "add", ()).await?;
    }
    call_all("a", "added").await?;
    call_all("b", "add").await?;
    app.wait_delivered().await?;
    assert_eq!(app.client.application(&app.service).await?.parked, 0);
    Ok(())
}

#[tokio::test]
async fn entities_that_flood_each_other_finish_without_repeating_handlers() -> Result<()> {
    const PAYMENTS: usize = 1500;
    let app = App::start(v1::EntityOptions::default()).await?;
    let code = counters();
    let _member = app.join(&code).await?;
    let forward = |to: &str, action| v1::EntityAction {
        payload: act("", vec![action]).payload,
        ..send(to, "act")
    };
    let payment = |id: usize| {
        let [from, to] = if id.is_multiple_of(2) {
            ["a/ann", "a/bob"]
        } else {
            ["a/bob", "a/ann"]
        };
        let due = v1::EntityAction {
            delay_ms: 2000,
            ..forward("", forward(from, send(to, "add")))
        };
        app.call(act(&format!("a/payment-{id}"), vec![due]))
    };
    try_join_all((0..PAYMENTS).map(payment)).await?;
    app.wait_delivered().await?;
    assert_eq!(
        (app.stored("a/ann").await?, app.stored("a/bob").await?),
        (PAYMENTS as u64, PAYMENTS as u64)
    );
    assert!(code.count("act") < 4 * PAYMENTS, "{}", code.count("act"));
    Ok(())
}
