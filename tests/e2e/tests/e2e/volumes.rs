//! An instance's data survives everything except a command that erases it, and an instance that cannot run
//! says why.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const HOSTS: [&str; 2] = ["host-a", "host-b"];

/// A service whose instances each add their ID to the file `users` in their data directory.
const SERVICE: &str = r#"
name = "db"
command = 'grep -qsx "$HOLDFAST_INSTANCE" users || echo "$HOLDFAST_INSTANCE" >> users; exec sleep 600'
readiness = { exec = 'grep -qx "$HOLDFAST_INSTANCE" users', period = "100ms", timeout = "20s" }
update.bake = "0ms"
traffic.drain = "0ms"
"#;

/// A primary and a replica, whose role is a file in their data directory.
const REPLICATED: &str = r#"
name = "store"

[components.db]
command = ["example-hello"]
instances = 2
ports = { http = 0 }
volume = {}
update.bake = "0ms"
traffic.drain = "0ms"
roles = { probe = "cat role || echo role=none", period = "200ms", timeout = "30s", failover_after = "1m" }

[components.db.hooks]
fence = "echo role=none > new && mv new role"
promote = "echo role=primary > new && mv new role"
follow = "echo role=replica upstream=$PRIMARY_HOST:$PRIMARY_PORT > new && mv new role"
"#;

/// A cluster with two hosts, and the service with instance 1 on the first.
struct Fixture {
    hosts: [Daemon; 2],
    cli: Cli,
    cluster: Cluster,
}

impl Fixture {
    async fn start(fields: &str) -> Result<Fixture> {
        let cluster = Cluster::start(1, 1).await?;
        let cli = Cli::new(&cluster.nodes[0].client)?;
        let first = Daemon::agent(&cluster, HOSTS[0], "a")?;
        cli.write("db.toml", &format!("{SERVICE}{fields}"))?;
        cli.check("service apply db.toml --wait", 0, &[])?;
        let hosts = [first, Daemon::agent(&cluster, HOSTS[1], "b")?];
        await_output(&cli, "host list", &["host-b ready"]).await?;
        Ok(Fixture { hosts, cli, cluster })
    }

    fn apply(&self, fields: &str, flags: &str, status: i32, parts: &[&str]) -> Result<String> {
        self.cli.write("db.toml", &format!("{SERVICE}{fields}"))?;
        self.cli
            .check(format!("service apply db.toml {flags}").trim(), status, parts)
    }

    /// Waits until the only instance is this one, ready on this host.
    async fn await_instance(&self, id: u64, host: u64) -> Result<()> {
        until("the instance is ready", TIMEOUT, || async {
            let list = self.cli.json("instance list db")?;
            let all = list["instances"].as_array().context("no instances")?;
            let is_expected = |instance: &Value| {
                instance["id"] == id && instance["host"] == host && instance["state"] == "ready"
            };
            ensure!(all.len() == 1 && all.iter().all(is_expected), "{list}");
            Ok(Some(()))
        })
        .await
    }

    /// The instance directories on both hosts.
    fn directories(&self) -> Vec<PathBuf> {
        let parents = HOSTS.map(|host| self.cluster.dir.path().join(host).join("instances"));
        let entries = parents.iter().flat_map(std::fs::read_dir).flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// For each data directory on disk, the IDs of the instances that have used it.
    fn data(&self) -> Vec<String> {
        let files = self.directories().into_iter().map(|path| path.join("data/users"));
        let texts = files.flat_map(std::fs::read_to_string);
        let mut data: Vec<String> = texts.map(|text| text.trim().replace('\n', " ")).collect();
        data.sort();
        data
    }

    async fn delete_service(&self) -> Result<()> {
        self.cli
            .check("service delete db --yes --wait", 0, &["was deleted"])?;
        until("the hosts have erased all directories", TIMEOUT, || async {
            ensure!(self.directories().is_empty(), "{:?}", self.directories());
            Ok(Some(()))
        })
        .await
    }
}

/// Waits until the output of a command has all of `parts`.
async fn await_output(cli: &Cli, line: &str, parts: &[&str]) -> Result<()> {
    let check = || async { cli.check_output(line, parts).map(Some) };
    until(&format!("`{line}` shows {parts:?}"), TIMEOUT, check).await
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_returning_host_is_retained_and_can_be_attached() -> Result<()> {
    let mut fixture = Fixture::start("").await?;
    fixture.hosts[0].kill()?;
    // The grace period is short only during the outage, so that a slow machine loses no other host.
    fixture.apply("placement.host_grace = '1s'", "--wait", 0, &[])?;
    await_output(&fixture.cli, "volume list db", &["2-2 0 attached"]).await?;
    fixture.apply("", "", 0, &[])?;
    fixture.hosts[0].restart()?;
    fixture.await_instance(2, 2).await?;
    let cli = &fixture.cli;
    await_output(cli, "volume list db", &["1-1 0 retained - host-a"]).await?;
    assert_eq!(fixture.data(), ["1", "2"]);

    cli.check(
        "volume attach db 1-1",
        0,
        &["instance 3 is starting with volume 1-1"],
    )?;
    fixture.await_instance(3, 1).await?;
    await_output(cli, "volume", &["1-1 0 attached 3", "2-2 0 retained"]).await?;
    assert_eq!(fixture.data(), ["1 3", "2"]);

    cli.check("volume delete db 2-2", 2, &["add --yes"])?;
    cli.check("volume delete db 1-1 --yes", 1, &["is attached"])?;
    cli.check("volume delete db 2-9 --yes", 1, &["holdfast volume list db"])?;
    cli.check("volume delete db 2-2 --yes", 0, &[])?;
    until("the volume is erased", TIMEOUT, || async {
        let list = cli.json("volume list db")?;
        Ok((list["volumes"].as_array().map(Vec::len) == Some(1)).then_some(()))
    })
    .await?;
    assert_eq!(fixture.data(), ["1 3"]);
    fixture.delete_service().await
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_and_surge_update_retain_the_data() -> Result<()> {
    let fixture = Fixture::start("").await?;
    fixture.cli.check("host drain host-a", 0, &[])?;
    fixture.await_instance(2, 2).await?;
    fixture.apply("update.max_surge = 1\nenvironment.A = 'b'", "--wait", 0, &[])?;
    fixture.await_instance(3, 2).await?;
    // A replacement starts next to its predecessor, so the ordinals alternate.
    let listed = ["1-1 0 retained", "2-2 1 retained", "attached 3 host-b"];
    await_output(&fixture.cli, "volume list db", &listed).await?;
    assert_eq!(fixture.data(), ["1", "2", "3"]);
    fixture.cli.check("volume attach db 2-2", 0, &[])?;
    fixture.await_instance(4, 2).await?;
    assert_eq!(fixture.data(), ["1", "2 4", "3"]);
    fixture.delete_service().await
}

#[tokio::test(flavor = "multi_thread")]
async fn stateful_instance_waits_for_its_host() -> Result<()> {
    let mut fixture = Fixture::start("volume = {}\nplacement.host_grace = '1s'").await?;
    fixture.hosts[0].kill()?;
    await_output(&fixture.cli, "instance list db", &["1 0 lost"]).await?;
    fixture.hosts[0].restart()?;
    fixture.await_instance(1, 1).await?;
    assert_eq!(fixture.data(), ["1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoning_the_only_copy_needs_force() -> Result<()> {
    let fixture = Fixture::start("volume = {}").await?;
    let cli = &fixture.cli;
    for line in [
        "host drain host-a",
        "service scale db 0",
        "instance replace db 1",
        "instance remove db 1",
    ] {
        cli.check(line, 1, &["--force"])?;
    }
    cli.check("change plan db --drain-host host-a", 0, &["only copy", "--force"])?;
    let surge = "volume = {}\nupdate.max_surge = 1\nenvironment.A = 'b'";
    fixture.apply(surge, "", 1, &["--force"])?;
    fixture.apply("", "", 1, &["--force"])?;
    fixture.await_instance(1, 1).await?;

    cli.check("host drain host-a --force", 0, &[])?;
    fixture.await_instance(2, 2).await?;
    fixture.apply(surge, "--force --wait", 0, &[])?;
    fixture.await_instance(3, 2).await?;
    cli.check("service scale db 0 --force", 0, &[])?;
    await_output(
        cli,
        "volume list db",
        &["1-1 0 retained", "2-2 0 retained", "2-3 1 retained"],
    )
    .await?;
    let volumes = cli.json("volume list db")?;
    assert_eq!(volumes["volumes"][0]["expires_wall_ms"], 0);
    assert_eq!(fixture.data(), ["1", "2", "3"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn attaching_a_volume_that_a_primary_would_overwrite_needs_force() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, HOSTS[0], "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.write("store.toml", REPLICATED)?;
    cli.check("service apply store.toml --wait", 0, &[])?;
    cli.check("instance replace store 2", 0, &[])?;
    await_output(&cli, "volume list store", &["1-2 db-0-1 retained"]).await?;
    cli.check("volume attach store 1-2", 1, &["overwrite", "--force"])?;
    cli.check("volume attach store 1-2 --instance 1", 1, &["overwrite"])?;
    cli.check("volume attach store 1-2 --force", 0, &["with volume 1-2"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_that_cannot_run_say_why() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, HOSTS[0], "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let port = e2e::cluster::free_base_port()?;
    let file = format!("name: web\ncommand: [example-hello]\ninstances: 2\nports: {{http: {port}}}\n");
    cli.write(
        "web.yaml",
        &format!("{file}readiness: {{http: /missing, period: 100ms}}"),
    )?;
    cli.check("service apply web.yaml", 0, &[])?;
    let in_use = format!("port {port} is in use");
    await_output(
        &cli,
        "service describe web",
        &["1 0 starting", "404", "2 1 pending", &in_use],
    )
    .await?;

    cli.write("web.yaml", &format!("{file}placement:\n  anti_affinity: zone"))?;
    cli.check(
        "service apply web.yaml",
        2,
        &["web.yaml:6: placement.anti_affinity", "--force"],
    )?;
    cli.check("service apply web.yaml --force", 0, &[])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn time_in_state_advances_on_every_controller() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    // Without a host, the instance stays pending and nothing is written.
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.write("db.toml", SERVICE)?;
    cli.check("service apply db.toml", 0, &[])?;
    await_output(&cli, "instance list db", &["1 0 pending"]).await?;
    let age_ms = |position| {
        let view = cluster.json(position, &["service", "describe", "db"])?;
        let times = view["now_ms"]
            .as_u64()
            .zip(view["instances"][0]["since_ms"].as_u64());
        times
            .map(|(now, since)| now.saturating_sub(since))
            .context("no instance")
    };
    for position in 0..3 {
        let first = until("the controller has the instance", TIMEOUT, || async {
            age_ms(position).map(Some)
        })
        .await?;
        until("the age has advanced", TIMEOUT, || async {
            Ok((age_ms(position)? >= first + 300).then_some(()))
        })
        .await?;
    }
    Ok(())
}
