//! Every command that endangers data meets the same check, which dry runs show and only the matching `--force` passes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Groups whose roles are files in their data directories. An update waits for an approval after its first instance.
fn write_file(cli: &Cli, shards: u32, instances: u32, acks: u32, release: &str) -> Result<()> {
    let text = format!(
        r#"
name = "store"
update.waves = ["1 instance", "approve", "rest"]

[components.db]
command = ["example-hello"]
shards = {shards}
instances = {instances}
environment.RELEASE = "{release}"
ports = {{ http = 0 }}
volume = {{}}
update.bake = "0ms"
traffic.drain = "0ms"
roles = {{ acks = {acks}, probe = "cat role || echo role=none", period = "200ms", timeout = "30s", failover_after = "1m" }}

[components.db.hooks]
fence = "echo role=none > new && mv new role"
promote = "echo role=primary > new && mv new role"
follow = "echo role=replica upstream=$PRIMARY_HOST:$PRIMARY_PORT linked=true > new && mv new role"
"#
    );
    cli.write("store.toml", &text)
}

/// Runs a command that must be refused for `hazard`, and returns the `--force` that it names.
fn refused(cli: &Cli, line: &str, hazard: &str) -> Result<String> {
    let output = cli.command(line)?.output()?;
    let error = String::from_utf8(output.stderr)?;
    ensure!(
        !output.status.success() && error.contains(hazard),
        "{line}: {error}"
    );
    let flag = error.split_whitespace().find(|word| word.starts_with("--force="));
    Ok(flag
        .with_context(|| format!("{line}: no token in {error}"))?
        .to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn force_accepts_only_the_hazards_of_its_refusal() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    write_file(&cli, 3, 1, 0, "one")?;
    cli.check("service apply store.toml --wait", 0, &[])?;

    write_file(&cli, 2, 1, 0, "one")?;
    let force = refused(&cli, "service apply store.toml --dry-run", "db-2-0")?;
    assert_eq!(refused(&cli, "change plan -f store.toml", "db-2-0")?, force);
    assert_eq!(refused(&cli, "service scale store --shards 2", "db-2-0")?, force);
    refused(&cli, &format!("service scale store --shards 1 {force}"), "db-1-0")?;
    cli.check("service apply store.toml --force=yes", 2, &["hexadecimal"])?;
    cli.check(
        &format!("service apply store.toml {force} --wait"),
        0,
        &["accepts", "db-2-0"],
    )?;

    let hazard = "db-2 would start again without its data";
    let force = refused(&cli, "service rollback store --to 1 --dry-run", hazard)?;
    assert_eq!(refused(&cli, "service rollback store --to 1", hazard)?, force);
    cli.check(
        "service rollback store --to 1 --dry-run --force",
        0,
        &[hazard, "add-shard"],
    )?;
    assert_eq!(cli.json("service describe store")?["service"]["version"], 2);
    cli.check(
        &format!("service rollback store --to 1 {force}"),
        0,
        &["version 1"],
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_an_update_is_checked_like_aborting_it() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    write_file(&cli, 1, 4, 2, "one")?;
    cli.check("service apply store.toml --wait", 0, &[])?;

    write_file(&cli, 1, 3, 1, "two")?;
    let order = "db: lower acks to 1, then shrink from 4 to 3, then restart each member";
    cli.check("service apply store.toml --dry-run", 0, &[order])?;
    cli.check("change plan -f store.toml", 0, &[order])?;
    cli.check("service apply store.toml", 0, &[])?;
    let operation = until("the update has an operation", TIMEOUT, || async {
        let view = cli.json("service describe store")?;
        let operation = view["service"]["status"]["rollout"]["operation"].as_u64();
        Ok(operation.filter(|id| *id != 0))
    })
    .await?;
    let hazard = "raising `acks` of db from 1 to 2";
    let force = refused(&cli, "change abort store", hazard)?;
    cli.check(
        &format!("operation cancel store {operation}"),
        1,
        &[hazard, "change abort"],
    )?;
    cli.check(&format!("change abort store {force}"), 0, &["aborted"])?;
    Ok(())
}
