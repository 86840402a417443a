//! `holdfast service` as users and scripts run it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn service_is_applied_paused_and_deleted() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let program = Cli::new(&cluster.nodes[0].client)?;
    program.write(
        "web.toml",
        "name = \"web\"\ncommand = [\"sh\", \"-c\", \"echo first; echo second; exec sleep 60\"]\ninstances = 1\nupdate.bake = \"0ms\"\n",
    )?;
    program.check(
        "service apply web.toml --dry-run",
        0,
        &["service web is new", "echo first"],
    )?;
    program.check(
        "service describe web",
        1,
        &["service web not found", "hint: list them with"],
    )?;
    program.check(
        "service apply web.toml --wait",
        0,
        &["version 1 is running with 1 instance"],
    )?;
    // Without a probe, the instance is ready before it has printed anything.
    until("the instance has logged", Duration::from_secs(60), || async {
        program
            .check("service logs web --lines 2", 0, &["first\nsecond\n"])
            .map(Some)
    })
    .await?;
    program.check(
        "service apply web.toml",
        0,
        &["service web is unchanged at version 1"],
    )?;
    program.write(
        "web.yaml",
        "name: web\ncommand: [sleep, \"90\"]\ninstances: 1\nupdate: {bake: 0}\n",
    )?;
    let stdout = program.check("service apply web.yaml -o json", 0, &[])?;
    let plan: Value = serde_json::from_str(&stdout)?;
    ensure!(
        plan["version"] == 2 && plan["changes"][0]["field"] == "command",
        "{plan}"
    );
    program.write(
        "other.yaml",
        "name: web\ncommand: [sleep, \"80\"]\ninstances: 1\n",
    )?;
    for (wrong, text) in [
        ("--create", "service already exists with a different spec"),
        (
            "--if-version 1",
            "expected version 1, but the desired version is 2",
        ),
    ] {
        let line = format!("service apply other.yaml {wrong} --dry-run");
        program.check(&line, 1, &[text])?;
    }
    program.check("service pause web --wait", 0, &["service web has stopped"])?;
    program.check(
        "service delete web",
        2,
        &["will be deleted with their data", "hint: add --yes"],
    )?;
    program.check("service delete web --yes --wait", 0, &["service web was deleted"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_instance_is_not_replaced() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let program = Cli::new(&cluster.nodes[0].client)?;
    program.write(
        "web.toml",
        "name = \"web\"\ncommand = [\"sleep\", \"600\"]\ninstances = 3\nupdate.bake = \"0ms\"\n",
    )?;
    program.check("service apply web.toml --wait", 0, &["with 3 instances"])?;
    program.check(
        "instance remove web 2",
        0,
        &["instance 2 is being removed; service web scales to 2 instances"],
    )?;
    let instances = || -> Result<Vec<u64>> {
        let list = cluster.json(0, &["instance", "list", "web"])?;
        let listed = list["instances"].as_array().context("no list")?;
        Ok(listed
            .iter()
            .filter_map(|instance| instance["id"].as_u64())
            .collect())
    };
    let left = until("the instance is removed", Duration::from_secs(60), || async {
        Ok(Some(instances()?).filter(|left| left.len() != 3))
    })
    .await?;
    ensure!(left == [1, 3], "{left:?}");
    program.check("service describe web", 0, &["2 (manual)"])?;
    program.check("instance remove web 2", 1, &["instance 2 not found", "hint: "])?;
    program.check("service scale web auto --wait", 0, &["with 3 instances"])?;
    ensure!(instances()?[..2] == [1, 3], "existing instances were replaced");
    Ok(())
}

#[test]
fn invalid_service_file_is_reported_with_its_line() -> Result<()> {
    // No server is contacted.
    let program = Cli::new("127.0.0.1:1")?;
    program.write(
        "web.yaml",
        "name: web\ncommand: [\"true\"]\nrestart:\n  maximum: 5\n",
    )?;
    program.check(
        "service apply web.yaml",
        2,
        &[
            "web.yaml:4: unknown field `restart.maximum`; did you mean `max`?",
            "hint: ",
        ],
    )?;
    program.check("service apply nothing.toml", 2, &["cannot read nothing.toml"])?;
    Ok(())
}
