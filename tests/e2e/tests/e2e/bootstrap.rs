//! `docker/bootstrap.sh`, with which Compose and the Helm chart decide whether the first controller creates a cluster.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/bootstrap.sh");

/// The script, for the first of three controllers.
fn script(cluster: &Cluster) -> Result<Command> {
    let programs = binary()?.parent().context("no directory")?.display().to_string();
    let others = format!("{},{}", cluster.nodes[1].http, cluster.nodes[2].http);
    let mut command = Command::new("timeout");
    command
        .args([
            &TIMEOUT.as_secs().to_string(),
            SCRIPT,
            &others,
            "--partitions",
            "1",
        ])
        .env("PATH", format!("{programs}:{}", std::env::var("PATH")?))
        .env("HOLDFAST_DATA_DIR", &cluster.nodes[0].data);
    Ok(command)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_controller_creates_a_cluster_only_if_no_other_can_have_one() -> Result<()> {
    let mut cluster = Cluster::empty(None)?;
    for _ in 0..3 {
        cluster.allocate_node();
    }
    let identity = cluster.nodes[0].data.join("identity");
    let log = cluster.dir.path().join("bootstrap.log");
    cluster.start_node(1)?;
    let mut first = script(&cluster)?.stderr(File::create(&log)?).spawn()?;
    let waiting = format!("exists from {}\n", cluster.nodes[2].http);
    until("the script waits for the silent controller", TIMEOUT, || async {
        Ok(fs::read_to_string(&log)?.contains(&waiting).then_some(()))
    })
    .await?;
    assert!(!identity.exists());
    cluster.start_node(2)?;
    ensure!(first.wait()?.success(), "{}", fs::read_to_string(&log)?);
    assert!(identity.exists());
    cluster.start_node(0)?;
    cluster.wait_ready(3).await?;

    // It loses its volume while one of the others is down, so that the third has no quorum.
    cluster.kill(0)?;
    cluster.kill(1)?;
    fs::remove_dir_all(&cluster.nodes[0].data)?;
    let second = script(&cluster)?.output()?;
    assert!(second.status.success() && !identity.exists(), "{second:?}");
    Ok(())
}
