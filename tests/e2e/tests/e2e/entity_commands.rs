//! `holdfast entity` as users and scripts run it, and the bank example under an agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use holdfast_client::{Client, Options, ServiceName};
use holdfast_entity::{App, Context, Entities, EntityType, Member, MemberOptions, Supervision, reject};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(90);
const ACCOUNTS: i64 = 8;
const OPENING_BALANCE: i64 = 1000;

async fn set(state: &mut Value, _: &mut Context, new: Value) -> holdfast_entity::Result<Value> {
    match new.as_str() {
        Some("rude") => reject("mind your language"),
        Some("poison") => Err("the handler choked".into()),
        _ => Ok(std::mem::replace(state, new)),
    }
}

async fn get(state: &mut Value, _: &mut Context, (): ()) -> holdfast_entity::Result<Value> {
    Ok(state.clone())
}

async fn nap(_: &mut Value, ctx: &mut Context, (): ()) -> holdfast_entity::Result {
    ctx.run("yawn", || async { Ok("tired".to_owned()) }).await?;
    Ok(ctx.sleep(Duration::from_secs(3600)).await?)
}

/// The application `notes`, with a member in this process. A `note` holds any JSON, and a `fuse` stops when it fails.
struct Notes {
    program: Cli,
    _member: JoinSet<Result<(), holdfast_entity::Error>>,
    cluster: Cluster,
}

impl Notes {
    async fn start() -> Result<Notes> {
        let cluster = Cluster::start(1, 1).await?;
        let program = Cli::new(&cluster.nodes[0].client)?.with_flags(vec!["--timeout=60s".to_owned()]);
        let text = "name = \"notes\"\nexternal = true\n[entities]\nshards = 4\nmax_attempts = 1\n";
        program.write("notes.toml", text)?;
        program.check("service apply notes.toml", 0, &[])?;
        let client = Client::new(cluster.endpoints(), Options::default())?;
        let options =
            MemberOptions::bind(client, ServiceName::new("default", "notes"), "127.0.0.1:0").await?;
        let holder = |name| {
            EntityType::<Value>::new(name)
                .method("set", set)
                .method("get", get)
                .method("nap", nap)
        };
        let app = App::new()
            .entity(holder("note"))
            .entity(holder("fuse").supervision(Supervision::Stop));
        let mut member = JoinSet::new();
        member.spawn(async {
            Member::new(options)
                .run(Arc::new(app), std::future::pending())
                .await
        });
        Ok(Notes {
            program,
            _member: member,
            cluster,
        })
    }

    async fn wait_parked(&self, expected: usize) -> Result<Value> {
        until(&format!("{expected} messages are parked"), TIMEOUT, || async {
            let parked = self.program.json("entity parked list notes")?["parked"].take();
            Ok((parked.as_array().map(Vec::len) == Some(expected)).then_some(parked))
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_are_called_listed_and_deleted() -> Result<()> {
    let notes = Notes::start().await?;
    let program = &notes.program;
    let call = |rest: &str| program.check(&format!("entity call notes {rest}"), 0, &[]);
    assert_eq!(call("note/a set -5")?, "null\n");
    for _ in 0..2 {
        assert_eq!(call(r#"note/a set {"cluster_id":7} --request-id once"#)?, "-5\n");
    }
    let state = json!({"cluster_id": 7});
    for kind in ["--read", "--stale"] {
        let response = program.json(&format!("entity call notes note/a get {kind}"))?;
        assert_eq!(response["response"], state);
    }
    assert_eq!(program.json("entity get notes note/a")?["state"], state);
    call("note/a set 9 --send --delay 10h")?;
    let parts = ["status ready", r#"STATE {"cluster_id":7}"#, "in 10.0 h set - 0 9"];
    program.check_output("entity get notes note/a", &parts)?;

    call("note/b set 1")?;
    call("fuse/c set 1")?;
    let page = program.json("entity list notes note/ --limit 1")?;
    assert_eq!(page["entities"][0]["entity"], "note/a", "{page}");
    assert_eq!(page["next"], "note/a", "{page}");
    program.check(
        "entity list notes --limit 1",
        0,
        &["continue with --after 'fuse/c'"],
    )?;
    let rest = program.check("entity list notes --after note/a", 0, &["note/b"])?;
    assert_eq!(rest.lines().count(), 2, "{rest}");
    program.check_output("entity shards notes", &["1 0 1 4/4", "ready", "note v", "0-3"])?;
    program.check_output("service describe notes", &["OWNED SHARDS 3 "])?;
    assert_eq!(
        program.json("service describe notes")?["application"]["entities"],
        3
    );
    program.check("service delete notes", 2, &["the state of all its entities (3)"])?;

    program.check("entity delete notes note/b", 2, &["hint: add --yes"])?;
    program.check("entity delete notes note/b --yes", 0, &["note/b was deleted"])?;
    program.write("web.toml", "name = \"web\"\ncommand = [\"true\"]\n")?;
    program.check("service apply web.toml", 0, &[])?;
    for (line, status, text) in [
        ("shards web", 1, "has no [entities] table"),
        (
            "get notes note/b",
            1,
            "hint: list them with: holdfast entity list",
        ),
        ("get notes b", 2, "must be TYPE/ID"),
        (
            "get other note/a",
            1,
            "hint: list them with: holdfast service list",
        ),
        (
            "call other note/a get",
            1,
            "hint: list them with: holdfast service list",
        ),
        ("call notes note/a burn", 1, "hint: check the type and the method"),
        ("call notes note/a set {", 1, "hint: correct the request"),
        ("call notes note/a set \"rude\"", 1, "note/a: mind your language"),
    ] {
        program.check(&format!("entity {line}"), status, &[text])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invocations_are_listed_and_cancelled_and_the_guard_protects_entities() -> Result<()> {
    let notes = Notes::start().await?;
    let program = &notes.program;
    program.check("entity call notes note/a set 1", 0, &[])?;
    for id in ["first", "second", "third"] {
        program.check(
            &format!("entity call notes note/a nap --send --request-id {id}"),
            0,
            &[],
        )?;
    }
    let running = until("the handler sleeps", TIMEOUT, || async {
        let running = program.json("entity invocations notes --journal")?["invocations"][0].take();
        Ok((running["delay_ms"].as_u64() > Some(0)).then_some(running))
    })
    .await?;
    assert_eq!(running["invocation"]["journal"][1]["result"]["payload"], "tired");
    program.check(
        "entity invocations notes --journal",
        0,
        &["first", "continues in", "yawn", "ends in"],
    )?;
    program.check("entity get notes note/a", 0, &["busy", "JOURNAL"])?;
    program.check("entity delete notes note/a --yes", 1, &["is running invocation"])?;

    program.check("entity cancel notes note/a --request-id second", 0, &["removed"])?;
    assert_eq!(program.json("entity purge notes note/a --yes")?["removed"], 1);
    program.check("entity cancel notes note/a --request-id first", 0, &["asked"])?;
    for id in ["first", "second", "third"] {
        program.check(
            &format!("entity result notes note/a {id} --wait"),
            1,
            &["was cancelled"],
        )?;
    }
    program.check("entity cancel notes note/a --request-id first", 0, &["removed"])?;
    program.check(
        "entity cancel notes note/a --request-id unknown",
        1,
        &["has no request"],
    )?;

    program.check("entity call notes note/a nap --send --request-id fourth", 0, &[])?;
    until("the handler sleeps again", TIMEOUT, || async {
        let running = program.json("entity invocations notes --journal")?["invocations"][0].take();
        Ok((running["delay_ms"].as_u64() > Some(0)).then_some(()))
    })
    .await?;
    program.check(
        "entity cancel notes note/a --request-id fourth --force --yes",
        0,
        &["removed"],
    )?;
    program.check(
        "entity result notes note/a fourth",
        1,
        &["has dropped the request"],
    )?;

    program.write(
        "notes.toml",
        "name = \"notes\"\nexternal = true\n[entities]\n[guard]\ndeletion_protection = true\n",
    )?;
    program.check("service apply notes.toml", 0, &[])?;
    let denied = program.check("entity delete notes note/a --yes", 1, &["deletion_protection"]);
    assert_eq!(program.json("entity get notes note/a")?["state"], 1);
    denied.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_entities_and_parked_messages_are_repaired() -> Result<()> {
    let notes = Notes::start().await?;
    let program = &notes.program;
    program.check("entity call notes fuse/a set 1", 0, &[])?;
    program.check(
        "entity call notes fuse/a set \"poison\"",
        1,
        &["the handler choked"],
    )?;
    program.check("entity call notes fuse/a set 2", 1, &["holdfast entity resume"])?;
    program.check_output("entity list notes", &["fuse/a stopped"])?;
    program.check_output("entity get notes fuse/a", &["the handler choked"])?;
    program.check("entity resume notes fuse/a", 0, &[])?;
    assert_eq!(program.check("entity call notes fuse/a set 2", 0, &[])?, "1\n");

    for _ in 0..2 {
        program.check(
            "entity call notes note/a set \"poison\" --send",
            0,
            &["message sent"],
        )?;
    }
    let parked = notes.wait_parked(1).await?;
    let (_, metrics) = e2e::http::get(&notes.cluster.nodes[0].http, "/metrics")?;
    assert!(metrics.contains("\nholdfast_entity_parked_messages 1\n"));
    let first = &parked[0]["id"];
    let row = format!("note/a {first} set - 1");
    program.check_output("entity parked list notes", &[&row, "the handler choked"])?;
    assert_eq!(
        program.json("entity get notes note/a")?["parked"][0]["payload"],
        "poison"
    );

    // The retried message fails again, and the other still waits behind it.
    program.check(
        &format!("entity parked retry notes note/a {first}"),
        0,
        &["requeued"],
    )?;
    assert_eq!(notes.wait_parked(1).await?[0]["id"], *first);
    let line = format!("entity parked drop notes note/a {first}");
    program.check(&line, 2, &["hint: add --yes"])?;
    program.check(&format!("{line} --yes"), 0, &["dropped"])?;
    program.check(&format!("{line} --yes"), 1, &["holdfast entity parked list"])?;
    notes.wait_parked(1).await?;
    program.check(
        "entity parked drop notes note/a --yes",
        0,
        &["all parked messages"],
    )?;
    assert_eq!(program.json("entity parked list notes")?["parked"], json!([]));
    Ok(())
}

/// Deposits 1 into an account and transfers it to the next, until `stop`. Returns the number of times.
async fn pass_on(bank: Entities, account: i64, stop: Arc<AtomicBool>) -> Result<i64> {
    let name = format!("account/{account}");
    let transfer = json!({"to": ((account + 1) % ACCOUNTS).to_string(), "amount": 1});
    let mut ticker = tokio::time::interval(Duration::from_millis(20));
    let mut times = 0;
    while !stop.load(Ordering::Relaxed) {
        ticker.tick().await;
        bank.call::<Value>(&name, "deposit", 1).await?;
        bank.call::<Value>(&name, "transfer", &transfer).await?;
        times += 1;
    }
    Ok(times)
}

/// Waits until exactly `expected` members own shards, and returns their IDs.
async fn wait_owners(client: &Client, service: &ServiceName, expected: usize) -> Result<Vec<u64>> {
    until(&format!("{expected} members own the shards"), TIMEOUT, || async {
        let shards = client.application(service).await?.shards;
        let mut owners: Vec<u64> = shards.iter().map(|shard| shard.member).collect();
        owners.sort_unstable();
        owners.dedup();
        Ok((owners.len() == expected && !owners.contains(&0)).then_some(owners))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_and_updating_the_bank_fail_no_call() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let program = Cli::new(&cluster.nodes[0].client)?;
    let text = include_str!("../../../../examples/services/bank.toml");
    program.write("bank.toml", text)?;
    program.check("service apply bank.toml --wait", 0, &[])?;
    let client = Client::new(cluster.endpoints(), Options::default())?;
    let service = ServiceName::new("default", "bank");
    let bank = Entities::new(&client, &service).with_timeout(TIMEOUT);
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = Vec::new();
    for account in 0..ACCOUNTS {
        let name = format!("account/{account}");
        bank.call::<Value>(&name, "deposit", OPENING_BALANCE).await?;
        callers.push(tokio::spawn(pass_on(bank.clone(), account, stop.clone())));
    }

    program.check("service scale bank 3 --wait", 0, &[])?;
    wait_owners(&client, &service, 3).await?;
    program.check("service scale bank 2 --wait", 0, &[])?;
    let old = wait_owners(&client, &service, 2).await?;
    program.write("bank.toml", &format!("{text}\n[environment]\nRELEASE = \"2\"\n"))?;
    program.check("service apply bank.toml --wait", 0, &["version 2 is running"])?;
    until("the new members own all shards", TIMEOUT, || async {
        let new = wait_owners(&client, &service, 2).await?;
        Ok(new.iter().all(|member| !old.contains(member)).then_some(()))
    })
    .await?;

    stop.store(true, Ordering::Relaxed);
    let mut times = Vec::new();
    for caller in futures::future::try_join_all(callers).await? {
        times.push(caller?);
    }
    until("all transfers have arrived", TIMEOUT, || async {
        let application = client.application(&service).await?;
        ensure!(application.messages == 0, "{application:?}");
        Ok(Some(()))
    })
    .await?;
    for (sender, times) in (0..).zip(times) {
        let line = format!(
            "entity call bank account/{} balance --read",
            (sender + 1) % ACCOUNTS
        );
        assert!(times > 0);
        assert_eq!(program.json(&line)?["response"], OPENING_BALANCE + times);
    }
    Ok(())
}
