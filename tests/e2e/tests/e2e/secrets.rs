//! Secrets from `holdfast secret set` to an instance, and what an agent or Envoy can learn about other services.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::cluster::binary;
use e2e::{Cluster, fake_agent, secure, until};
use futures::{StreamExt, stream};
use holdfast_client::{Client, ErrorKind, HostStream, ServiceName, v1};
use pki::Kind;
use proto::envoy;
use proto::envoy::endpoint_discovery_service_client::EndpointDiscoveryServiceClient;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Part of every value. Instances report what they have received in upper case, so that it is nowhere else.
const MARKER: &str = "plaintext-marker";
const WEB: &str = r#"
name = "web"
instances = 2
command = '''
case $PASSWORD in *bad) echo "rejected $PASSWORD"; exit 1 ;; esac
echo "$PASSWORD $(cat "$KEY_FILE") $(stat -c %a "$KEY_FILE")" | tr a-z A-Z
exec sleep 600
'''
secrets = { PASSWORD = "password", KEY_FILE = { name = "key", file = true } }
readiness = { exec = 'echo "$PASSWORD" | tr a-z A-Z | tee probed | grep -v BAD', period = "200ms", timeout = "30s" }
update = { bake = "200ms", max_failures = 1 }
"#;

fn set(cli: &Cli, name: &str, suffix: &str) -> Result<String> {
    let mut command = cli.command(&format!("secret set {name}"))?;
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    writeln!(child.stdin.take().context("no stdin")?, "{MARKER}-{suffix}")?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "secret set {name}: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// The files below `dir` that contain `text`.
fn files_with(dir: &Path, text: &str) -> Result<Vec<PathBuf>> {
    let found = Command::new("grep").args(["-rlsF", text]).arg(dir).output()?;
    Ok(String::from_utf8(found.stdout)?
        .lines()
        .map(PathBuf::from)
        .collect())
}

/// Waits until `version` is desired and good, and both instances run it after `newest` versions have been applied.
async fn settled(client: &Client, version: u64, newest: usize) -> Result<v1::ServiceView> {
    until("the rollout has ended", TIMEOUT, || async {
        let view = client.service(&ServiceName::new("default", "web")).await?;
        let service = view.service.clone().unwrap_or_default();
        let status = service.status.unwrap_or_default();
        let is_ready = |instance: &&v1::Instance| {
            instance.version == version && instance.state() == v1::InstanceState::InstanceReady
        };
        let state = (
            service.version,
            status.good,
            view.versions.len(),
            view.instances.iter().filter(is_ready).count(),
        );
        ensure!(
            state == (version, version, newest, 2) && status.rollout.is_none(),
            "{state:?}: {}",
            status.reason
        );
        Ok(Some(view))
    })
    .await
}

async fn await_log(cli: &Cli, service: &str, part: &str) -> Result<()> {
    let line = format!("service logs {service}");
    until("the log has the values", TIMEOUT, || async {
        cli.check_output(&line, &[part]).map(Some)
    })
    .await
}

/// Attaches as an agent without the `exec` driver, and claims to run the first instances of the first services.
async fn attach(client: &Client, name: &str, uid: u64) -> Result<HostStream, holdfast_client::Error> {
    let hello = v1::HostHello {
        drivers: vec!["docker".to_owned()],
        ..fake_agent::hello(name, uid)
    };
    let claim = |instance| v1::InstanceFact {
        instance,
        ..Default::default()
    };
    let reports = (1..=3).map(move |space| {
        v1::from_host::What::Facts(v1::HostFacts {
            space,
            instances: (1..=8).map(claim).collect(),
            ..Default::default()
        })
    });
    client
        .attach_host(fake_agent::outbound(hello, stream::iter(reports)))
        .await
}

async fn check_isolation(cluster: &Cluster, other: &Client, view: &v1::ServiceView) -> Result<()> {
    let own = cluster.issue(Kind::Agent, "host-1", &[])?.client(cluster)?;
    let request = |host: &str, version| v1::ResolveSecretsRequest {
        namespace: "default".into(),
        name: "web".into(),
        instance: view.instances[0].id,
        version,
        host: host.into(),
        prefetch: false,
        address: String::new(),
    };
    let values = own.resolve_secrets(request("host-1", 2)).await?;
    assert_eq!(values.keys().collect::<Vec<_>>(), ["key", "password"]);
    for (client, host, version) in [(other, "other", 2), (other, "host-1", 2), (&own, "host-1", 1)] {
        let error = client
            .resolve_secrets(request(host, version))
            .await
            .err()
            .context("resolved")?;
        assert_eq!(error.kind, ErrorKind::Denied, "{host} {version}: {error}");
    }
    let error = attach(&own, "host-1", 7)
        .await
        .err()
        .context("took over the host with this uid")?;
    ensure!(error.message.contains("agent of host other"), "{error}");

    let tenant = cluster.user_with_role("tenant", "viewer", "shop").await?;
    let mut eds = EndpointDiscoveryServiceClient::new(tenant.channel(&cluster.nodes[0].client).await?);
    for (name, expected) in [("shop/web", None), ("web", Some(tonic::Code::PermissionDenied))] {
        let request = envoy::DiscoveryRequest {
            resource_names: vec![name.to_owned()],
            ..Default::default()
        };
        let responses = eds
            .stream_endpoints(stream::iter([request]).chain(stream::pending()))
            .await?;
        let first = responses.into_inner().message().await;
        assert_eq!(first.err().map(|status| status.code()), expected, "{name}");
    }
    Ok(())
}

/// Rotates the key, takes a snapshot, and starts a service with the secrets in a cluster restored from it.
async fn check_restore_with_new_key(cluster: &Cluster, cli: &Cli) -> Result<()> {
    let old = std::fs::read_to_string(cluster.keyring())?;
    let new = keyring::Keyring::generate_line();
    std::fs::write(cluster.keyring(), format!("{new}{old}"))?;
    cli.check_output("secret reencrypt", &["re-encrypted 4 versions"])?;
    std::fs::write(cluster.keyring(), new)?;
    cli.check("snapshot create --wait", 0, &[])?;
    let keyring = format!("auth.keyring={}", cluster.keyring().display());
    let mut restored = secure::prepare(Cluster::empty(None)?, &[&keyring])?;
    let first = restored.allocate_node();
    let mut restore = Command::new(binary()?);
    restore.args(["restore", "--keyring"]).arg(cluster.keyring());
    restore.args(["--from", &cluster.repository(), "--data-dir"]);
    let output = restore.arg(&restored.nodes[first].data).output()?;
    ensure!(output.status.success(), "{output:?}");
    restored.start_node(first)?;
    restored.wait_ready(1).await?;
    let _agent = restored.agent("host-2", "a")?;
    let cli = restored.admin().cli(&restored, 0)?;
    let placed = "placement = { labels = { zone = 'a' } }\nname = 'copy'";
    set(&cli, "password", "three")?;
    cli.write("copy.toml", &WEB.replace("name = \"web\"", placed))?;
    cli.check("service apply copy.toml --wait", 0, &[])?;
    await_log(&cli, "copy", "MARKER-THREE PLAINTEXT-MARKER-KEY").await?;
    for service in ["copy", "web"] {
        cli.check(&format!("service delete {service} --yes"), 0, &[])?;
    }
    await_erased(&restored.dir.path().join("host-2")).await
}

async fn await_erased(host: &Path) -> Result<()> {
    let is_erased = || async { Ok(files_with(host, MARKER)?.is_empty().then_some(())) };
    until("the host has erased the secrets", TIMEOUT, is_erased).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_keeps_a_rotated_secret() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let admin = cluster.admin().client(&cluster)?;
    let _agent = cluster.agent("host-1", "b")?;
    set(&cli, "key", "key")?;
    set(&cli, "password", "leaked")?;
    for version in [1, 2] {
        cli.write("web.toml", &format!("{WEB}environment.RELEASE = '{version}'"))?;
        cli.check("service apply web.toml", 0, &[])?;
        settled(&admin, version, version as usize).await?;
    }
    set(&cli, "password", "current")?;
    settled(&admin, 3, 3).await?;
    for _ in 0..2 {
        cli.check_output(
            "service rollback web --to 1",
            &["version 4 is version 1 with the secrets"],
        )?;
    }
    settled(&admin, 4, 4).await?;
    cli.check_output("service describe web", &["secret password version 2"])?;
    cli.check_output("service get web", &["RELEASE = \"1\""])?;

    // An update that fails takes a new value back with it, which then has a rollout of its own.
    cli.write("web.toml", &WEB.replace("grep -v BAD", "grep NEVER"))?;
    cli.check("service apply web.toml", 0, &[])?;
    set(&cli, "password", "next")?;
    let has_rotated = || async {
        cli.check_output("service describe web", &["secret password version 3"])
            .map(Some)
    };
    until("the update has the new value", TIMEOUT, has_rotated).await?;
    cli.check("service rollback web", 0, &[])?;
    settled(&admin, 7, 7).await?;
    cli.check_output("service describe web", &["secret password version 3"])?;
    cli.check_output("service get web", &["RELEASE = \"1\""])
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_reach_only_their_instances_and_rotate() -> Result<()> {
    let mut cluster = secure::start(1, &[]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let admin = cluster.admin().client(&cluster)?;
    cli.write("web.toml", WEB)?;
    cli.check("service apply web.toml", 1, &["secret key not found"])?;
    cli.check("secret set key", 2, &["standard input is empty"])?;
    set(&cli, "key", "key")?;
    for _ in 0..2 {
        assert_eq!(set(&cli, "password", "one")?, "secret password is at version 1\n");
    }
    cli.check("service apply web.toml", 0, &[])?;
    let other = cluster.issue(Kind::Agent, "other", &[])?.client(&cluster)?;
    let _attached = attach(&other, "other", 7).await?;
    let is_pending = || async {
        cli.check_output("service describe web", &["no suitable host has the driver"])
            .map(Some)
    };
    until("the other host is passed over", TIMEOUT, is_pending).await?;
    let mut agent = cluster.agent("host-1", "b")?;
    let host = cluster.dir.path().join("host-1");
    settled(&admin, 1, 1).await?;
    await_log(&cli, "web", "PLAINTEXT-MARKER-ONE PLAINTEXT-MARKER-KEY 400").await?;

    set(&cli, "password", "two")?;
    let view = settled(&admin, 2, 2).await?;
    await_log(&cli, "web", "PLAINTEXT-MARKER-TWO").await?;
    cli.check_output("service apply web.toml", &["unchanged at version 2"])?;
    cli.check_output("service history web", &["user:admin", "secrets.PASSWORD.version"])?;
    cli.check("secret delete key --yes", 1, &["service web uses it"])?;
    check_isolation(&cluster, &other, &view).await?;

    // The instance prints this value and exits, so the rotation is rolled back.
    set(&cli, "password", "bad")?;
    settled(&admin, 2, 3).await?;
    cli.check_output("service describe web", &["secret password version 2"])?;
    let reads = ["describe web", "history web", "diff web", "get web", "logs web"]
        .map(|verb| format!("service {verb}"));
    for line in reads.iter().map(String::as_str).chain(["secret list", "audit"]) {
        for format in ["table", "json"] {
            let output = cli.check(&format!("-o {format} {line}"), 0, &[])?;
            assert!(!output.contains(MARKER), "{line}: {output}");
        }
    }
    check_restore_with_new_key(&cluster, &cli).await?;
    settled(&admin, 2, 3).await?;
    assert!(
        !files_with(&cluster.nodes[0].data, "password/1")?.is_empty(),
        "the search can see the entries"
    );
    for path in files_with(cluster.dir.path(), MARKER)? {
        let is_private = path.metadata()?.mode() & 0o077 == 0;
        let is_kept_for_a_reboot = path.starts_with(host.join("secret-values")) && is_private;
        let is_printed = path.starts_with(host.join("instances")) && path.ends_with("log");
        assert!(
            is_printed || is_kept_for_a_reboot || path.ends_with("values/KEY_FILE"),
            "{}",
            path.display()
        );
    }

    // A restarted agent runs the probes with their secrets, although no controller is left to ask.
    cluster.kill(0)?;
    agent.kill()?;
    let probed = || {
        files_with(&host.join("instances"), "MARKER-TWO")
            .map(|paths| paths.into_iter().filter(|path| path.ends_with("probed")))
    };
    Command::new("find")
        .arg(&host)
        .args(["-name", "probed", "-delete"])
        .status()?;
    agent.restart()?;
    until("both probes have run", TIMEOUT, || async {
        Ok((probed()?.count() == 2).then_some(()))
    })
    .await?;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    cli.check("service delete web --yes --wait", 0, &[])?;
    await_erased(&host).await?;
    cli.check_output("secret delete key --yes", &["deleted"])
}
