//! `holdfast site`, `change`, `rebalance` and `guard` as users run them, on the example service file.

use std::fs::File;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, secure, until};

const EXAMPLE: &str = include_str!("../../../../examples/services/sites.toml");
const TIMEOUT: Duration = Duration::from_secs(120);

/// A command that runs in the background, and is killed when dropped.
struct Background {
    child: Child,
    output: tempfile::NamedTempFile,
}

impl Background {
    fn start(cli: &Cli, line: &str) -> Result<Background> {
        let output = tempfile::NamedTempFile::new()?;
        let file = File::options().append(true).open(output.path())?;
        let child = cli
            .command(line)?
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?;
        Ok(Background { child, output })
    }

    async fn prints(&self, part: &str) -> Result<()> {
        until("the command has reported its progress", TIMEOUT, || async {
            let text = std::fs::read_to_string(self.output.path())?;
            ensure!(text.contains(part), "no {part:?} in\n{text}");
            Ok(Some(()))
        })
        .await
    }

    async fn ends(mut self, status: i32, part: &str) -> Result<()> {
        self.prints(part).await?;
        ensure!(
            self.child.wait()?.code() == Some(status),
            "wrong exit status after {part:?}"
        );
        Ok(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Repeats a command until its output has all `parts`.
async fn shows(cli: &Cli, line: &str, parts: &[&str]) -> Result<()> {
    until(line, TIMEOUT, || async {
        cli.check_output(line, parts).map(Some)
    })
    .await
}

/// Starts one host in each site, and applies the example. The hosts are east's and west's.
async fn deploy(cluster: &Cluster, cli: &Cli) -> Result<[Daemon; 2]> {
    cli.write("cache.toml", EXAMPLE)?;
    cli.write("next.toml", &EXAMPLE.replace("\"86400\"", "\"86401\""))?;
    cli.check(
        "site add east --label region=us",
        0,
        &["holdfast agent --site east"],
    )?;
    cli.check(
        "service apply cache.toml --dry-run",
        0,
        &["warning: site west is not registered"],
    )?;
    cli.check("site add west", 0, &[])?;
    let hosts = [
        Daemon::site_agent(cluster, "e1", "east")?,
        Daemon::site_agent(cluster, "w1", "west")?,
    ];
    shows(cli, "site list", &["east ready", "west ready", "region=us"]).await?;
    let apply = Background::start(cli, "service apply cache.toml --wait")?;
    apply.ends(0, "version 1 is running with 6 instances").await?;
    Ok(hosts)
}

#[tokio::test(flavor = "multi_thread")]
async fn example_is_updated_in_waves() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let _hosts = deploy(&cluster, &cli).await?;
    cli.write("got.toml", &cli.check("service get cache", 0, &[])?)?;
    cli.check("service apply got.toml", 0, &["unchanged at version 1"])?;

    cli.check_output(
        "change plan -f next.toml",
        &["kind update", "state preview", "approval"],
    )?;
    cli.check(
        "change plan -f next.toml --mermaid",
        0,
        &["flowchart TD", "s1 --> s2"],
    )?;
    let plan = cli.json("change plan cache --restart")?;
    let steps = plan["steps"].as_array().context("no steps")?;
    ensure!(
        steps.iter().filter(|step| step["action"] == "restart").count() == 6,
        "{plan}"
    );
    cli.check(
        "change show cache",
        1,
        &["hint: list them with: holdfast change list cache"],
    )?;

    let apply = Background::start(&cli, "service apply next.toml --wait")?;
    apply
        .prints("continue with: holdfast change approve cache 1")
        .await?;
    cli.check_output("change list", &["cache 1 update version 2 blocked"])?;
    cli.check("change pause cache", 0, &["plan 1 of cache paused"])?;
    apply
        .prints("continue with: holdfast change resume cache 1")
        .await?;
    let paused = cli.json("change show cache")?;
    for (key, value) in [
        ("kind", "update"),
        ("change_kind", "update"),
        ("state", "paused"),
        ("change_state", "paused"),
        ("reason_kind", "change_paused"),
        ("remedy", "holdfast change resume cache 1"),
    ] {
        assert_eq!(paused[key], value, "{paused}");
    }
    assert_eq!(paused["version"], 2);
    assert_eq!(paused["steps"][0]["step_action"], "restart");
    let watch = Background::start(&cli, "change watch cache")?;
    watch.prints("plan 1 of cache is paused").await?;
    cli.check("change resume cache 1", 0, &["resumed"])?;
    shows(&cli, "change show cache", &["state blocked", "approval"]).await?;
    cli.check("change approve cache", 0, &["plan 1 of cache approved"])?;
    watch.ends(0, "plan 1 of cache is done").await?;
    apply.ends(0, "version 2 is running with 6 instances").await?;

    let restart = Background::start(&cli, "service restart cache --wait")?;
    restart.prints("holdfast change approve cache 2").await?;
    cli.check("change abort cache", 0, &["plan 2 of cache aborted"])?;
    restart.ends(1, "plan 2 of cache was aborted").await?;
    cli.check("change watch cache 2", 1, &["plan 2 of cache was aborted by"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn waves_without_instances_are_warned_of() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let file = |site: &str| {
        format!("name = 'cache'\ncommand = 'sleep 600'\nupdate = {{ bake = '0s', waves = ['site:{site}'] }}")
    };
    cli.write("cache.toml", &file("west"))?;
    cli.write("typo.toml", &file("wets"))?;
    cli.write("idle.toml", &file("north"))?;
    let _west = Daemon::site_agent(&cluster, "w1", "west")?;
    cli.check("service apply cache.toml --wait", 0, &[])?;
    let _north = Daemon::site_agent(&cluster, "n1", "north")?;
    shows(&cli, "host list", &["n1"]).await?;
    let typo = "an update will wait at the wave `site:wets`, because site wets has no host (did you mean `site:west`?)";
    for line in [
        "service apply typo.toml --dry-run",
        "change plan -f typo.toml",
        "service apply typo.toml",
        "change plan cache --restart",
    ] {
        cli.check(line, 0, &[typo])?;
    }
    cli.check(
        "service apply idle.toml --dry-run",
        0,
        &["site north has no instance of the service"],
    )?;
    let correct = cli.command("service apply cache.toml --dry-run")?.output()?;
    assert_eq!(String::from_utf8(correct.stderr)?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_that_excludes_its_author_is_warned_of() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let service = "name = 'web'\ncommand = 'sleep 60'\n";
    cli.write("open.toml", &format!("{service}guard.allow = ['class:person']"))?;
    cli.write("closed.toml", &format!("{service}guard.allow = ['group:ops']"))?;
    let open = cli.command("service apply open.toml")?.output()?;
    assert_eq!(String::from_utf8(open.stderr)?, "");
    let request = "holdfast guard override request web --reason TEXT";
    let approve = "holdfast guard override approve web ID";
    let warning = "`guard.allow` does not include you (anonymous)";
    cli.check("service apply closed.toml --dry-run", 0, &[warning])?;
    cli.check("service apply closed.toml", 0, &[warning, request, approve])?;
    for line in ["service apply open.toml", "service restart web"] {
        cli.check(line, 1, &["rule allow", request, approve])?;
    }
    let preview = cli.json("change plan web --restart")?;
    assert_eq!(preview["reason_kind"], "permit");
    assert_eq!(preview["remedy"], "holdfast guard status web");
    cli.write("policy.yaml", "name: ops\nallow: ['group:ops']\n")?;
    cli.check(
        "guard policy set -f policy.yaml",
        0,
        &["`allow` does not include you"],
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn views_show_sites_and_a_site_is_drained() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let [_east, mut west] = deploy(&cluster, &cli).await?;
    for line in ["service describe cache", "instance list cache"] {
        cli.check_output(
            line,
            &["SITE STATE STATUS AGE READY", "4/4", "2/2", "HOST SITE ADDRESSES"],
        )?;
        let view = cli.json(line)?;
        ensure!(
            view["sites"][1]["name"] == "west" && view["sites"][1]["status_age_ms"].is_u64(),
            "{view}"
        );
    }
    cli.check_output("host list", &["SITE STATUS AGE LABELS"])?;
    cli.check_output("site describe east", &["labels region=us", "e1 host reachable"])?;
    cli.check_output("service explain cache", &["placed e1 east", "placed w1 west"])?;
    cli.check_output(
        "service explain cache --instance 1",
        &["HOST SITE ELIGIBLE REASON"],
    )?;
    ensure!(cli.json("rebalance --dry-run")?["moves"].is_array());

    west.kill()?;
    shows(&cli, "service describe cache", &["west unreachable"]).await?;
    let logs = cli.command("service logs cache")?.output()?;
    let warning = String::from_utf8(logs.stderr)?;
    ensure!(warning.contains("warning: site west is unreachable"), "{warning}");
    west.restart()?;
    shows(&cli, "service describe cache", &["west ready", "2/2"]).await?;

    cli.check("site remove west", 1, &["instance"])?;
    cli.check(
        "site drain north",
        1,
        &["hint: list them with: holdfast site list"],
    )?;
    cli.check_output("change plan cache --drain-site west", &["kind drain", "move"])?;
    let drain = Background::start(&cli, "site drain west --wait")?;
    drain.ends(0, "site west is drained").await?;
    shows(&cli, "service describe cache", &["west draining", "6/6"]).await?;
    cli.check("site undrain west", 0, &["accepts instances again"])?;
    // A site is drained once its processes have stopped. Their records are deleted a little later.
    shows(&cli, "site remove west", &["site west removed"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_is_set_frozen_and_overridden() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let second = cluster
        .user_with_role("bob", "admin", "")
        .await?
        .cli(&cluster, 0)?;
    cli.write("cache.toml", EXAMPLE)?;
    cli.check("service apply cache.toml", 0, &[])?;
    cli.check(
        "service delete cache --yes",
        1,
        &["denied by the guard", "holdfast guard status"],
    )?;
    cli.check("guard check cache update --as token:deploy-1", 0, &["allowed"])?;
    cli.check(
        "guard check cache update --as token:other",
        1,
        &["denied by the guard"],
    )?;

    // A caller who may read only the service still gets its view.
    cli.check("auth role apply reader --verbs read --resources services", 0, &[])?;
    let reader = cluster
        .user_with_role("eve", "reader", "default")
        .await?
        .cli(&cluster, 0)?;
    reader.check_output("service describe cache", &["east unknown", "west unknown"])?;
    reader.check("change list", 1, &["in all namespaces"])?;
    reader.check_output("change list --namespace default", &["SERVICE PLAN KIND"])?;

    cli.write("policy.toml", &cli.check("guard policy example", 0, &[])?)?;
    cli.check(
        "guard policy set -f policy.toml",
        0,
        &["policy production is enforced"],
    )?;
    cli.check_output(
        "guard policy list",
        &["production enforced prod prod-* *", "max_unavailable = \"10%\""],
    )?;
    cli.check("guard policy get production", 0, &["deletion_protection = true"])?;
    cli.check("guard policy delete production", 2, &["hint: add --yes"])?;
    cli.check("guard policy delete production --yes", 0, &["deleted"])?;

    cli.check("guard freeze cach --reason launch", 1, &["not found"])?;
    cli.check(
        "guard freeze cache --reason launch --for 1h",
        0,
        &["confirmed by 1 service"],
    )?;
    cli.check("service restart cache", 1, &["denied by the guard", "launch"])?;
    cli.check(
        "guard override request cache --reason INC-1",
        0,
        &["override approve cache 1"],
    )?;
    cli.check("guard override approve cache 1", 1, &[])?;
    second.check("guard override approve cache 1", 0, &["approved"])?;
    cli.check_output(
        "guard status cache",
        &["freeze.default.cache", "1 user:admin user:admin user:bob"],
    )?;
    cli.check("service restart cache", 0, &[])?;
    cli.check("guard override revoke cache 1", 0, &["revoked"])?;
    cli.check("guard unfreeze", 1, &["the cluster has no freeze of its own"])?;
    cli.check("guard unfreeze cache", 0, &["lifted"])?;
    cli.check("guard reset cache", 0, &["reset"])?;
    cli.check("guard check cache restart", 0, &["allowed"])?;

    // Freezing must not replace an unrelated policy of the same name.
    cli.write("freeze.yaml", "name: freeze\ndeletion_protection: true\n")?;
    cli.check("guard policy set -f freeze.yaml", 0, &[])?;
    cli.check(
        "guard freeze --reason launch",
        1,
        &["policy freeze has other rules"],
    )?;
    Ok(())
}
