//! With nothing set, no port beyond loopback serves a stranger more than health checks, and no service runs as root.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cli::Cli;
use e2e::cluster::binary;
use e2e::net::Network;
use e2e::{Cluster, secure, until};
use pki::Kind;
use testkit::launch::Process;

const TIMEOUT: Duration = Duration::from_secs(60);

fn curl(options: &[String], url: &str) -> Result<String> {
    let mut command = Command::new("curl");
    command.args(["--noproxy", "*", "-s"]).args(options).arg(url);
    Ok(String::from_utf8(command.output()?.stdout)?)
}

/// The HTTP status of a request with these options of curl.
fn status(options: &[String], url: &str) -> Result<String> {
    let only_status = ["-o", "/dev/null", "-w", "%{http_code}"].map(str::to_owned);
    curl(&[options, &only_status].concat(), url)
}

#[test]
fn controller_beyond_loopback_needs_tls_or_the_flag() -> Result<()> {
    let cli = Cli::new("127.0.0.1:1")?;
    for port in ["client", "peer"] {
        let listen = format!("--listen-{port} 192.0.2.1:2379");
        for command in ["serve", "config check"] {
            cli.check(
                &format!("{command} {listen}"),
                2,
                &[&format!("listen.{port}"), "tls.cert", "--insecure"],
            )?;
        }
        cli.check(&format!("config check {listen} --insecure"), 0, &[])?;
    }
    Ok(())
}

#[test]
fn root_agent_of_a_shared_cluster_needs_an_instance_user() -> Result<()> {
    if std::fs::metadata("/proc/self")?.uid() != 0 {
        testkit::skip(testkit::Missing::Machine, "the test needs root");
        return Ok(());
    }
    let cli = Cli::new("127.0.0.1:1")?;
    cli.write("token", "hf_0_0")?;
    cli.check(
        "agent --token-file token",
        2,
        &["runs as root", "--instance-user"],
    )
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_alone_leaves_a_stranger_only_the_health_checks() -> Result<()> {
    let Some(network) = Network::new(1)? else {
        return Ok(());
    };
    let (namespace, host) = (network.namespace(1), network.address(1));
    let mut cluster = secure::prepare(Cluster::empty(Some(network))?, &[])?;
    cluster
        .settings
        .retain(|setting| !setting.starts_with("auth.required"));
    cluster.env_vars.push(("HOLDFAST_INSECURE", "false".to_owned()));
    let cluster = cluster.bootstrap(1, 1).await?;

    let stranger = cluster.anonymous().cli(&cluster, 0)?;
    stranger.check("service list", 1, &["authentication is required"])?;
    let user = cluster.user("prometheus")?;
    user.cli(&cluster, 0)?
        .check("namespace create mine", 1, &["lacks"])?;

    let (anonymous, identified) = (cluster.anonymous().flags(), user.flags());
    let node = &cluster.nodes[0];
    for (options, url, expected) in [
        (&anonymous, format!("http://{}/readyz", node.http), "200"),
        (&anonymous, format!("http://{}/metrics", node.http), "401"),
        (&anonymous, format!("https://{}/metrics", node.http), "401"),
        (&anonymous, format!("https://{}/metrics", node.client), "401"),
        (&identified, format!("https://{}/metrics", node.http), "200"),
    ] {
        assert_eq!(status(options, &url)?, expected, "{url}");
    }

    for (scheme, expected) in [("http", "only /livez and /readyz"), ("https", "Log in")] {
        let page = curl(&anonymous, &format!("{scheme}://{}/console/login", node.http))?;
        assert!(page.contains(expected), "{page}");
    }

    let address = format!("{host}:2382");
    let mut agent = Command::new("ip");
    agent.args(["netns", "exec", &namespace]).arg(binary()?);
    agent.args([
        "agent",
        "--name",
        "host",
        "--instance-user",
        "root",
        "--endpoints",
        &node.client,
    ]);
    agent.args(["--listen-http", &address]);
    agent.args(cluster.issue(Kind::Agent, "host", &[])?.flags());
    agent.current_dir(cluster.dir.path());
    let _agent = Process::start_logged(&mut agent, &cluster.dir.path().join("agent.log"))?;
    until("the agent is ready", TIMEOUT, || async {
        Ok((status(&[], &format!("http://{address}/readyz"))? == "200").then_some(()))
    })
    .await
    .context("without a certificate")?;
    let unverified = |flags: &[String]| [flags, &["--insecure".to_owned()]].concat();
    assert_eq!(status(&[], &format!("http://{address}/metrics"))?, "401");
    let url = format!("https://{address}/metrics");
    assert_eq!(status(&unverified(&anonymous), &url)?, "000");
    assert_eq!(status(&unverified(&identified), &url)?, "200");
    Ok(())
}
