//! Default behaviour of the binary: stray environment variables, the default endpoints, and the status
//! of a cluster without a quorum.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::net::Network;
use e2e::{Cluster, native, until};
use holdfast_client::{NodeId, PartitionId};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn unknown_and_empty_variables_cause_only_warnings() -> Result<()> {
    let variables = [
        ("HOLDFAST_PORT", "tcp://127.0.0.1:1"),
        ("HOLDFAST_CLUSTER_PORT_2379_TCP_PROTO", "tcp"),
        ("HOLDFAST_CLUSTER_SERVICE_HOST", "127.0.0.1"),
        ("HOLDFAST_RAFT_HARTBEAT_MS", "50"),
        ("HOLDFAST_RAFT_HEARTBEAT_MS", ""),
        ("HOLDFAST_CONFIG", ""),
        ("HOLDFAST_JOIN", ""),
        ("HOLDFAST_LOG_FORMAT", ""),
        ("HOLDFAST_NODE_ID", ""),
    ];
    let mut cluster = Cluster::start(1, 1).await?;
    cluster.stop(0).await?;
    cluster.nodes[0].env_vars = variables.map(|(name, value)| (name, value.to_owned())).into();
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    cluster.stop(0).await?;
    let checked = cluster
        .command(0, &["config", "check", "--data-dir"])?
        .arg(&cluster.nodes[0].data)
        .envs(variables)
        .output()?;
    assert!(checked.status.success(), "{checked:?}");
    for text in [cluster.log(0)?, String::from_utf8(checked.stderr)?] {
        for (name, value) in variables {
            let kind = if value.is_empty() {
                "ignoring empty"
            } else {
                "ignoring unknown"
            };
            assert!(
                text.lines()
                    .any(|line| line.contains(kind) && line.contains(name)),
                "{name}: {text}"
            );
        }
    }
    Ok(())
}

/// Runs in its own network namespace, where the default ports are free.
#[tokio::test(flavor = "multi_thread")]
async fn default_endpoints_survive_the_loss_of_dev_node_1() -> Result<()> {
    let Some(network) = Network::new(1)? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let holdfast = |line: &str| {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &network.namespace(1)])
            .arg(binary()?)
            .args(line.split(' '));
        command
            .current_dir(dir.path())
            .env_remove("HOLDFAST_ENDPOINTS")
            .env_remove("HOLDFAST_CONTEXT")
            .env("HOLDFAST_CONTEXTS", "no-contexts.toml")
            .kill_on_drop(true);
        anyhow::Ok(command)
    };
    let mut dev = holdfast("dev --partitions 1")?.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(dev.stdout.take().context("no stdout")?).lines();
    timeout(TIMEOUT, lines.next_line())
        .await??
        .context("dev exited")?;
    let pid = std::fs::read_to_string(dir.path().join("holdfast-dev/node-1/pid"))?;
    ensure!(
        Command::new("kill")
            .args(["-KILL", pid.trim()])
            .status()
            .await?
            .success()
    );
    let created = holdfast("namespaces create team-a --timeout 60s")?
        .output()
        .await?;
    assert!(created.status.success(), "{created:?}");
    let pid = dev.id().context("dev exited")?.to_string();
    ensure!(Command::new("kill").arg(pid).status().await?.success());
    timeout(TIMEOUT, dev.wait()).await??;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_a_quorum_is_not_shown() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    native::transfer_leader(&native::client(&cluster)?, PartitionId(1), NodeId(1)).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let status = until("node 1 responds", TIMEOUT, || async {
        cluster.json(0, &["status"]).map(Some)
    })
    .await?;
    assert!(
        status["nodes_reachable"] == 1 && status["partitions_with_leader"] == 0,
        "{status}"
    );
    let listed = cluster.json(0, &["partitions", "list", "1"])?;
    assert_eq!(listed["partitions"][0]["leader_node"], 0, "{listed}");
    Ok(())
}
