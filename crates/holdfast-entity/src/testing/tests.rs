//! Tests the typed API through the test kit.

use crate::{App, Context, EntityType, ErrorKind, Notification, Result, Supervision, TestKit, reject};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Probe {
    value: i64,
    log: Vec<String>,
}

impl Probe {
    async fn add(&mut self, _: &mut Context, amount: i64) -> Result<i64> {
        self.value += amount;
        match self.value {
            ..0 => reject("negative"),
            13 => Err("unlucky".into()),
            value => Ok(value),
        }
    }

    /// Adds 1 at the end of a chain of calls.
    async fn relay(&mut self, ctx: &mut Context, path: Vec<String>) -> Result<i64> {
        match path.split_first() {
            Some((next, rest)) => Ok(ctx.call(next, "relay", rest).await?),
            None => self.add(ctx, 1).await,
        }
    }

    async fn act(&mut self, ctx: &mut Context, (action, target): (String, String)) -> Result {
        match action.as_str() {
            "send" => ctx.send(&target, "add", 1)?,
            "timer" => ctx.set_timer(&target, 10 * SECOND, "add", 1)?,
            "cancel" => ctx.cancel_timer(&target),
            "restart" => ctx.spawn(&target, Supervision::restart(1, SECOND)),
            "escalate" => ctx.spawn(&target, Supervision::Escalate),
            "watch" => ctx.watch(&target),
            "resume" => ctx.resume(&target),
            _ => ctx.delete(),
        }
        Ok(())
    }

    async fn activated(&mut self, ctx: &mut Context, (): ()) -> Result {
        self.log.push(format!("activated {}", ctx.id()));
        Ok(())
    }

    async fn notified(&mut self, _: &mut Context, about: Notification) -> Result {
        self.log.push(format!("{}: {}", about.entity, about.reason));
        Ok(())
    }
}

fn probe(name: &str) -> EntityType<Probe> {
    EntityType::new(name)
        .method("add", Probe::add)
        .method("relay", Probe::relay)
        .method("act", Probe::act)
        .on_child_failed(Probe::notified)
        .on_terminated(Probe::notified)
}

async fn add(kit: &TestKit, entity: &str, amount: i64) -> std::result::Result<i64, ErrorKind> {
    kit.call(entity, "add", amount).await.map_err(|error| error.kind)
}

async fn act(kit: &TestKit, entity: &str, action: &str, target: &str) {
    kit.call::<()>(entity, "act", (action, target)).await.unwrap();
}

fn state(kit: &TestKit, entity: &str) -> Option<Probe> {
    kit.state(entity).unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_a_successful_new_request_changes_state() {
    let kit = TestKit::new(probe("p"));
    assert_eq!(add(&kit, "p/a", 0).await, Ok(0));
    assert_eq!(state(&kit, "p/a"), None);
    for _ in 0..2 {
        assert_eq!(kit.with_request_id("r").call("p/a", "add", 3).await, Ok(3));
    }
    assert_eq!(add(&kit, "p/a", -4).await, Err(ErrorKind::Rejected));
    assert_eq!(add(&kit, "p/a", 10).await, Err(ErrorKind::Failed));
    assert_eq!(add(&kit, "q/a", 1).await, Err(ErrorKind::Unimplemented));
    let error = kit.call::<i64>("p/a", "add", "one").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    let error = kit.call::<i64>("p/a", "sub", 1).await.unwrap_err();
    assert_eq!(error.message, "p has no method sub; it has: act, add, relay");
    assert!(kit.read::<i64>("p/a", "add", 1).await.is_err());
    assert_eq!(kit.read("p/a", "add", 0).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn handlers_call_other_entities_but_not_in_a_cycle_or_from_a_read() {
    let kit = TestKit::new(probe("p"));
    assert_eq!(kit.call("p/a", "relay", ["p/b", "p/c"]).await, Ok(1));
    let error = kit.call::<i64>("p/a", "relay", ["p/b", "p/a"]).await.unwrap_err();
    assert!(error.message.contains("cycle"), "{error}");
    assert!(kit.read::<i64>("p/a", "relay", ["p/c"]).await.is_err());
    assert_eq!(add(&kit, "p/c", 0).await, Ok(1));
    kit.set_state("p/c", 1, json!({"value": -2, "log": []})).unwrap();
    let error = kit.call::<i64>("p/a", "relay", ["p/c"]).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Rejected);
}

#[tokio::test(start_paused = true)]
async fn messages_timers_and_expiry_follow_the_clock() {
    let kit = TestKit::new(probe("p").expire_after(60 * SECOND));
    act(&kit, "p/a", "send", "p/b").await;
    for (action, timer) in [("timer", "x"), ("timer", "x"), ("timer", "y"), ("cancel", "y")] {
        act(&kit, "p/b", action, timer).await;
    }
    for (seconds, value) in [(0, Some(1)), (9, Some(1)), (1, Some(2)), (59, Some(2)), (1, None)] {
        kit.advance(seconds * SECOND).await.unwrap();
        assert_eq!(state(&kit, "p/b").map(|probe| probe.value), value);
    }
    kit.send("p/b", "add", 13).await.unwrap();
    assert_eq!(kit.deliver().await.unwrap_err().message, "p/b add: unlucky");
}

#[tokio::test(start_paused = true)]
async fn failures_escalate_restart_and_finally_stop() {
    let kit = TestKit::new(
        App::new()
            .entity(probe("p"))
            .entity(probe("leaf").on_activate(Probe::activated)),
    );
    act(&kit, "p/root", "restart", "p/mid").await;
    act(&kit, "p/mid", "escalate", "leaf/a").await;
    act(&kit, "p/watcher", "watch", "leaf/a").await;
    for expected in [ErrorKind::Failed, ErrorKind::Failed, ErrorKind::Stopped] {
        assert_eq!(add(&kit, "leaf/a", 13).await, Err(expected));
        kit.deliver().await.unwrap();
    }
    assert_eq!(state(&kit, "leaf/a").unwrap().log, ["activated a"; 2]);
    assert_eq!(state(&kit, "p/root").unwrap().log, ["p/mid: unlucky"; 2]);
    assert_eq!(state(&kit, "p/watcher").unwrap().log, ["leaf/a: unlucky"]);
    act(&kit, "p/root", "resume", "p/mid").await;
    act(&kit, "p/mid", "resume", "leaf/a").await;
    assert_eq!(add(&kit, "leaf/a", 1).await, Ok(1));
    act(&kit, "leaf/a", "delete", "").await;
    assert_eq!(state(&kit, "leaf/a"), None);
}

#[tokio::test(start_paused = true)]
async fn a_singleton_is_activated_once_without_a_call() {
    let kit = TestKit::new(probe("p").singleton().on_activate(Probe::activated));
    for _ in 0..2 {
        kit.deliver().await.unwrap();
        assert_eq!(state(&kit, "p/singleton").unwrap().log, ["activated singleton"]);
    }
    assert_eq!(add(&kit, "p/other", 1).await, Err(ErrorKind::Invalid));
}

#[tokio::test(start_paused = true)]
async fn old_state_is_migrated_and_new_state_is_refused() {
    let kit = TestKit::new(probe("p").schema(2, |_, old| Ok(json!({"value": old["count"], "log": []}))));
    kit.set_state("p/a", 1, json!({"count": 7})).unwrap();
    assert_eq!(kit.read("p/a", "add", 0).await, Ok(7));
    assert_eq!(kit.state("p/a"), Ok(Some(json!({"count": 7}))));
    assert_eq!(add(&kit, "p/a", 0).await, Ok(7));
    assert_eq!(state(&kit, "p/a").unwrap().value, 7);
    kit.set_state("p/a", 3, json!({})).unwrap();
    assert_eq!(add(&kit, "p/a", 0).await, Err(ErrorKind::Schema));
}

#[derive(Default, Serialize, Deserialize)]
struct Team {
    #[serde(alias = "count")]
    size: u32,
    members: Vec<Probe>,
}

#[tokio::test(start_paused = true)]
async fn fields_of_newer_code_are_kept_or_the_change_is_refused() {
    async fn grow(team: &mut Team, _: &mut Context, (): ()) -> Result {
        team.size += 1;
        Ok(())
    }
    async fn reverse(team: &mut Team, _: &mut Context, (): ()) -> Result {
        team.members.reverse();
        Ok(())
    }
    let kit = TestKit::new(
        EntityType::new("t")
            .method("grow", grow)
            .method("reverse", reverse),
    );
    let members = json!([{"value": 1, "log": [], "name": "ann"}, {"value": 2, "log": []}]);
    kit.set_state("t/a", 1, json!({"count": 1, "members": members, "motto": "go"}))
        .unwrap();
    assert_eq!(kit.call("t/a", "grow", ()).await, Ok(()));
    let error = kit.call::<()>("t/a", "reverse", ()).await.unwrap_err();
    assert!(
        error.message.contains("the stored field members.0.name"),
        "{error}"
    );
    let expected = json!({"size": 2, "members": members, "motto": "go"});
    assert_eq!(kit.state("t/a"), Ok(Some(expected)));
}

async fn nap((): &mut (), ctx: &mut Context, seconds: u32) -> Result {
    Ok(ctx.sleep(seconds * SECOND).await?)
}

async fn race((): &mut (), ctx: &mut Context, seconds: u32) -> Result<String> {
    tokio::select! {
        biased;
        slept = ctx.sleep(3600 * SECOND) => Ok(slept.map(|()| "deadline".into())?),
        called = ctx.call("w/callee", "nap", seconds) => Ok(called.map(|()| "callee".into())?),
    }
}

async fn vote((): &mut (), ctx: &mut Context, (): ()) -> Result<u32> {
    ctx.set_progress("open")?;
    Ok(ctx.wait_for("vote", 60 * SECOND).await?)
}

async fn pay_all((): &mut (), ctx: &mut Context, payees: std::collections::HashSet<u32>) -> Result {
    for payee in payees {
        ctx.step("pay").argument(payee).run(|_| async { Ok(()) }).await?;
    }
    Ok(())
}

async fn keys((): &mut (), ctx: &mut Context, _: u32) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for _ in 0..2 {
        keys.push(
            ctx.step("charge")
                .argument(5)
                .run(|key| async { Ok(key) })
                .await?,
        );
    }
    Ok(keys)
}

async fn bare((): &mut (), ctx: &mut Context, (): ()) -> Result<String> {
    ctx.run("quote", || async { Ok(()) }).await?;
    let again = [
        ctx.run("quote", || async { Ok(()) }).await,
        ctx.step("quote").run(|_| async { Ok(()) }).await,
    ];
    Ok(format!("{again:?}"))
}

#[tokio::test(start_paused = true)]
async fn steps_that_only_their_order_tells_apart_are_refused() {
    let errors: String = workflows().call("w/a", "bare", ()).await.unwrap();
    assert_eq!(
        errors.matches("occurs again without an argument").count(),
        2,
        "{errors}"
    );
}

fn workflows() -> TestKit {
    let kind = EntityType::new("w")
        .method("nap", nap)
        .method("race", race)
        .method("vote", vote)
        .method("pay_all", pay_all)
        .method("bare", bare)
        .method("keys", keys);
    TestKit::new(kind.durable("race").durable("pay_all"))
}

#[tokio::test(start_paused = true)]
async fn the_earlier_of_a_sleep_and_a_callee_wins() {
    for (seconds, winner) in [(2, "callee"), (7200, "deadline")] {
        assert_eq!(
            workflows().call::<String>("w/a", "race", seconds).await.unwrap(),
            winner
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_a_signal_a_cancellation_or_the_clock() {
    let kit = workflows();
    for entity in ["w/early", "w/late", "w/cancelled", "w/forgotten"] {
        kit.with_request_id("r").send(entity, "vote", ()).await.unwrap();
    }
    kit.signal("w/early", "", "vote", 1).await.unwrap();
    kit.advance(59 * SECOND).await.unwrap();
    assert_eq!(kit.progress("w/late", "r").await, Ok(Some("open".to_owned())));
    kit.signal("w/late", "r", "vote", 2).await.unwrap();
    kit.cancel("w/cancelled", "r").await.unwrap();
    kit.advance(SECOND).await.unwrap();
    let result = async |entity| kit.try_result::<u32>(entity, "r").await;
    assert_eq!(
        [result("w/early").await, result("w/late").await],
        [Ok(Some(1)), Ok(Some(2))]
    );
    assert!(result("w/cancelled").await.unwrap_err().is_cancelled());
    assert!(result("w/forgotten").await.unwrap_err().is_timed_out());
    assert_eq!(kit.cancel("w/cancelled", "r").await, Ok(()));
    assert!(kit.cancel("w/late", "r").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_loop_over_a_hash_set_is_found() {
    let payees: Vec<u32> = (0..32).collect();
    let error = workflows()
        .call::<()>("w/a", "pay_all", &payees)
        .await
        .unwrap_err();
    assert!(
        error
            .message
            .contains("the arguments of the step \"pay\" have changed"),
        "{error}"
    );
    assert_eq!(
        workflows()
            .with_replay(false)
            .call("w/a", "pay_all", &payees)
            .await,
        Ok(())
    );
}

#[tokio::test(start_paused = true)]
async fn a_key_depends_on_the_request_and_the_step_alone() {
    let keys = async |entity, id, argument| {
        workflows()
            .with_request_id(id)
            .call::<Vec<String>>(entity, "keys", argument)
            .await
            .unwrap()
    };
    let first = keys("w/a", "r", 1).await;
    assert_eq!(keys("w/a", "r", 1).await, first);
    let others = [
        keys("w/b", "r", 1).await,
        keys("w/a", "s", 1).await,
        keys("w/a", "r", 2).await,
        first,
    ];
    assert_eq!(
        others
            .iter()
            .flatten()
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        8
    );
}
