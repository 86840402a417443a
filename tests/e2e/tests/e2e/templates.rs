//! The files that instances run across updates and rollbacks, and updates of converted SkyServe services.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::{Daemon, HttpLoad};
use e2e::{Cluster, http, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Greets with the content of the file `greeting`.
const SERVICE: &str = r#"
name = "hello"
command = 'GREETING=$(cat "$HOLDFAST_SHARED/greeting") exec example-hello'
ports.http = 0
readiness = { http = "/", period = "100ms", timeout = "20s" }
restart = { backoff_min = "100ms", backoff_max = "100ms" }
update.bake = "0ms"
"#;

/// One host, and a load balancer for the service `hello`.
struct Fixture {
    _daemons: [Daemon; 2],
    cli: Cli,
    listen: String,
    cluster: Cluster,
}

impl Fixture {
    async fn start() -> Result<Fixture> {
        let cluster = Cluster::start(1, 1).await?;
        let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
        Ok(Fixture {
            _daemons: [
                Daemon::agent(&cluster, "host-a", "a")?,
                Daemon::balancer(&cluster, "hello", &listen)?,
            ],
            cli: Cli::new(&cluster.nodes[0].client)?,
            listen,
            cluster,
        })
    }

    fn apply(&self, fields: &str, status: i32) -> Result<()> {
        self.cli.write("hello.toml", &format!("{SERVICE}{fields}"))?;
        self.cli
            .check("service apply hello.toml --wait", status, &[])
            .map(drop)
    }

    async fn wait_for(&self, field: &str, expected: &str) -> Result<()> {
        until(&format!("the {field} is {expected}"), TIMEOUT, || async {
            let (_, body) = http::get(&self.listen, "/")?;
            ensure!(serde_json::from_str::<Value>(&body)?[field] == expected, "{body}");
            Ok(Some(()))
        })
        .await
    }

    /// Packs a greeting, and returns the archive's URL and digest.
    fn pack(&self, greeting: &str) -> Result<(String, String)> {
        let dir = self.cluster.dir.path();
        let script = format!(
            "echo {greeting} > greeting && tar czf {greeting}.tgz greeting && sha256sum {greeting}.tgz"
        );
        let output = Command::new("sh")
            .args(["-c", &script])
            .current_dir(dir)
            .output()?;
        let stdout = String::from_utf8(output.stdout)?;
        let (digest, _) = stdout.split_once(' ').context("no digest")?;
        Ok((
            format!("file://{}/{greeting}.tgz", dir.display()),
            digest.to_owned(),
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_restores_the_files_of_setup() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.apply("setup = 'echo one > greeting'", 0)?;
    fixture.apply("setup = 'echo two > greeting'", 0)?;
    fixture.wait_for("greeting", "two").await?;
    fixture
        .cli
        .check("service rollback hello --to 1 --wait", 0, &[])?;
    fixture.wait_for("greeting", "one").await?;
    fixture.apply("setup = 'echo half > greeting; exit 1'", 1)?;
    fixture.wait_for("greeting", "one").await
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_checksum_is_rolled_back_without_a_restart() -> Result<()> {
    let fixture = Fixture::start().await?;
    let field = |url: &str, digest: &str| {
        format!("artifacts = [{{ url = '{url}', sha256 = '{digest}', unpack = true }}]")
    };
    let (first_url, first_digest) = fixture.pack("one")?;
    let (second_url, second_digest) = fixture.pack("two")?;
    fixture.apply(&field(&first_url, &first_digest), 0)?;
    fixture.wait_for("greeting", "one").await?;
    std::fs::remove_file(fixture.cluster.dir.path().join("one.tgz"))?;
    let before = fixture.cli.check("instance list hello -o json", 0, &[])?;
    fixture.apply(&field(&second_url, &"0".repeat(64)), 1)?;
    let after = fixture.cli.check("instance list hello -o json", 0, &[])?;
    let starts = |list: &str| -> Vec<String> {
        let lines = list.lines().filter(|line| line.contains("incarnation"));
        lines.map(str::to_owned).collect()
    };
    assert_eq!(starts(&after), starts(&before), "an instance was stopped");
    assert!(!starts(&before).is_empty(), "{before}");
    fixture
        .cli
        .check_output("service describe hello", &["two.tgz: wrong checksum"])?;
    fixture.wait_for("greeting", "one").await?;
    fixture.apply(&field(&second_url, &second_digest), 0)?;
    fixture.wait_for("greeting", "two").await
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_skyserve_service_serves_throughout_an_update() -> Result<()> {
    let fixture = Fixture::start().await?;
    let cli = &fixture.cli;
    let port = e2e::cluster::free_base_port()?;
    let apply = |greeting: &str| {
        let file = format!(
            "service: {{readiness_probe: /, replicas: 1}}\nresources: {{ports: {port}}}\nenvs: {{GREETING: {greeting}}}\n\
             run: |\n  serve() {{ PORT=$2 exec example-hello; }}\n  serve --port {port}\n"
        );
        cli.write("hello.yaml", &file)?;
        cli.write("hello.toml", &cli.check("service convert hello.yaml", 0, &[])?)?;
        cli.check("service apply hello.toml", 0, &[])
    };
    apply("one")?;
    fixture.wait_for("greeting", "one").await?;
    let listen = fixture.listen.clone();
    let slow = tokio::task::spawn_blocking(move || http::request(&listen, "GET /slow/20000", "", TIMEOUT));
    fixture.wait_for("begun", "1").await?;
    let load = HttpLoad::start(&fixture.listen);
    apply("two")?;
    fixture.wait_for("greeting", "two").await?;
    assert!(
        !slow.is_finished(),
        "the new instance serves while the old one drains"
    );
    load.finish().await?;
    assert_eq!(slow.await??.0, 200);
    Ok(())
}
