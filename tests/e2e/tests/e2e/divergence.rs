//! A replica that diverges without any checksum error is reported, quarantined and replaced.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, http, native, until};
use etcd_client::{AlarmAction, AlarmType, GetOptions};
use machine::Change;
use storage::rocks::{Options, Partitions};
use types::{NodeId, PartitionId};

const TIMEOUT: Duration = Duration::from_secs(60);
const PARTITION: PartitionId = PartitionId(1);
/// etcd's `AlarmType` value.
const CORRUPT: i32 = 2;

const RIGHT: &[u8] = b"the right value";
const WRONG: &[u8] = b"the wrong value";

/// Replaces a value everywhere in a stopped node's state. Writes through the storage API, so that all
/// checksums stay valid. Returns the replica id.
fn change_value(data: &Path) -> Result<u64> {
    let stores = Partitions::open(&storage::partitions_path(data), Options::default())?;
    let held = stores.list()?;
    let held = held.iter().find(|(partition, _)| *partition == PARTITION);
    let (partition, replica) = *held.context("no replica of the partition")?;
    let store = stores.open(partition, replica)?;
    let mut changes = Vec::new();
    store
        .latest()
        .scan(&[0, 0], &[0xff; 8], false, &mut |key, value| {
            let place = value.windows(RIGHT.len()).position(|part| part == RIGHT);
            if let Some(at) = place {
                let mut other = value.to_vec();
                other[at..at + WRONG.len()].copy_from_slice(WRONG);
                changes.push(Change {
                    key: key.to_vec().into(),
                    value: Some(other.into()),
                });
            }
            ControlFlow::Continue(())
        })?;
    ensure!(
        changes.len() == 2,
        "expected a key-value and its event: {changes:?}"
    );
    let applied = store.applied()?.context("nothing is applied")?;
    store.commit(&changes, &applied)?;
    store.flush()?;
    Ok(replica.0)
}

/// Runs `holdfast partition check`. Returns whether the replicas are equal, and each node's hash.
fn check(cluster: &Cluster) -> Result<(bool, Vec<(u64, String)>)> {
    let out = cluster
        .command(0, &["-o", "json", "partitions", "check", "1"])?
        .output()?;
    let report: serde_json::Value = serde_json::from_slice(&out.stdout)?;
    let replicas = report["replicas"].as_array().context("no replicas")?;
    let hash =
        |replica: &serde_json::Value| Some((replica["node"].as_u64()?, replica["hash"].as_str()?.to_owned()));
    let mut hashes: Vec<_> = replicas.iter().filter_map(hash).collect();
    hashes.sort();
    let equal = report["equal"] == true;
    ensure!(out.status.success() == equal, "{}: {report}", out.status);
    Ok((equal, hashes))
}

/// The nodes that raise the CORRUPT alarm, according to the first node.
async fn alarms(cluster: &Cluster) -> Result<Vec<u64>> {
    let mut client = cluster.client(0).await?;
    let response = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    let raised = response
        .alarms()
        .iter()
        .filter(|alarm| alarm.alarm() as i32 == CORRUPT);
    Ok(raised.map(|alarm| alarm.member_id()).collect())
}

/// Restarts a node so that it compares the replicas that it leads every 3 s instead of every minute.
async fn compare_often(cluster: &mut Cluster, position: usize) -> Result<()> {
    cluster.stop(position).await?;
    cluster.nodes[position]
        .extra_args
        .extend(["--set", "limits.compare_replicas_ms=3000"].map(String::from));
    cluster.start_node(position)?;
    cluster.wait_ready(cluster.nodes.len()).await
}

/// Starts a cluster whose last node had a value modified on disk while it was stopped. Also returns the id of
/// that node's replica.
async fn start_diverged(nodes: usize) -> Result<(Cluster, u64)> {
    let mut cluster = Cluster::start(nodes as u16, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.retrying_client(0).await?.put("k", RIGHT, None).await?;
    cluster.assert_replicas_equal().await?;
    let last = nodes - 1;
    cluster.stop(last).await?;
    let replica = change_value(&cluster.nodes[last].data)?;
    cluster.start_node(last)?;
    cluster.wait_ready(nodes).await?;
    // The node forwards reads to the leader until its own replica is serving.
    until("the node serves the modified value", TIMEOUT, || async {
        let stale = GetOptions::new().with_serializable();
        let found = cluster.client(last).await?.get("k", Some(stale)).await?;
        ensure!(
            found.kvs()[0].value() == WRONG,
            "the value is unchanged: {found:?}"
        );
        Ok(Some(()))
    })
    .await?;
    ensure!(
        alarms(&cluster).await?.is_empty(),
        "an alarm was raised too early"
    );
    Ok((cluster, replica))
}

/// Followers are preferred for snapshots, but one published by a diverged replica could never be restored.
#[tokio::test(flavor = "multi_thread")]
async fn diverged_replica_is_not_snapshotted() -> Result<()> {
    let (cluster, _) = start_diverged(2).await?;
    // The replica is chosen only after it has caught up and opened the repository, and only while it is a
    // follower, which any election can change.
    until("the diverged replica refuses a snapshot", TIMEOUT, || async {
        cluster.holdfast(0, &["partitions", "transfer", "1", "--to", "1"])?;
        cluster.holdfast(0, &["snapshot", "create", "--wait"])?;
        let refused = cluster
            .log(1)?
            .contains("records do not match the stored state hash");
        Ok(refused.then_some(()))
    })
    .await?;
    cluster.holdfast(0, &["snapshot", "verify"])?;
    Ok(())
}

/// With two replicas there is no majority to decide which is correct. Both are kept, and the divergence is
/// reported by an alarm, its metric and `status`.
#[tokio::test(flavor = "multi_thread")]
async fn divergence_between_two_replicas_is_reported_and_both_are_kept() -> Result<()> {
    let (mut cluster, _) = start_diverged(2).await?;
    for position in 0..2 {
        compare_often(&mut cluster, position).await?;
    }
    let before = cluster.json(0, &["partitions", "show", "1"])?["replicas"].clone();
    cluster.retrying_client(0).await?.put("k", "new", None).await?;
    let leader = until("an alarm is raised", TIMEOUT, || async {
        // An election moves the alarm to the other node, and the status omits a node that is slow to report.
        let leader = *alarms(&cluster).await?.first().context("no alarm")?;
        let metrics = http::get(&cluster.nodes[leader as usize - 1].http, "/metrics")?.1;
        ensure!(metrics.contains("holdfast_alarms 1"), "{metrics}");
        let status = cluster.holdfast(0, &["status"])?;
        ensure!(status.contains("differs from its leader"), "{status}");
        Ok(Some(leader))
    })
    .await?;
    // Only the leader compares replicas, so a former leader clears its alarm.
    let next = 3 - leader;
    let api = native::client(&cluster)?;
    until("only the new leader raises the alarm", TIMEOUT, || async {
        native::transfer_leader(&api, PARTITION, NodeId(next)).await?;
        Ok((alarms(&cluster).await? == [next]).then_some(()))
    })
    .await?;
    let ids = |replicas: &serde_json::Value| {
        let replicas = replicas.as_array().into_iter().flatten();
        replicas.map(|replica| replica["id"].clone()).collect::<Vec<_>>()
    };
    let after = &cluster.json(0, &["partitions", "show", "1"])?["replicas"];
    ensure!(
        ids(&before).len() == 2 && ids(&before) == ids(after),
        "{before}, then {after}"
    );
    Ok(())
}

/// A value is modified on a stopped node's disk. The hashes diverge at the next write to that key, which the
/// check command, the leader's log and an alarm report. The node gets a new replica and quarantines the old
/// state.
#[tokio::test(flavor = "multi_thread")]
async fn replica_that_diverges_from_the_majority_is_quarantined_and_replaced() -> Result<()> {
    let (mut cluster, replica) = start_diverged(3).await?;
    cluster.retrying_client(0).await?.put("k", "new", None).await?;
    let (equal, hashes) = until("every replica reports its hash", TIMEOUT, || async {
        let (equal, hashes) = check(&cluster)?;
        let is_complete = hashes.iter().all(|(_, hash)| !hash.is_empty());
        Ok(is_complete.then_some((equal, hashes)))
    })
    .await?;
    ensure!(!equal && hashes.len() == 3, "{hashes:?}");
    ensure!(
        hashes[0].1 == hashes[1].1 && hashes[0].1 != hashes[2].1,
        "{hashes:?}"
    );
    // Any earlier, the leader's own comparison could have replaced the replica before the check above.
    compare_often(&mut cluster, 0).await?;
    let api = native::client(&cluster)?;
    until("an alarm is raised", TIMEOUT, || async {
        // Only node 1 compares often, and an election can take its leadership.
        native::transfer_leader(&api, PARTITION, NodeId(1)).await?;
        Ok(alarms(&cluster).await?.first().copied())
    })
    .await?;
    until(
        "the replicas are equal and the alarm is cleared",
        TIMEOUT,
        || async {
            let (equal, hashes) = check(&cluster)?;
            Ok((equal && hashes.len() == 3 && alarms(&cluster).await?.is_empty()).then_some(()))
        },
    )
    .await?;
    let logs = [cluster.log(0)?, cluster.log(1)?].concat();
    let entry = logs
        .lines()
        .find(|line| line.contains("replica differs from its leader"));
    let entry = entry.context("the divergence was not logged")?;
    for part in [
        "\"ERROR\"",
        "\"partition\":\"1\"",
        "\"node\":\"3\"",
        &format!("\"replica\":\"{replica}\""),
    ] {
        ensure!(entry.contains(part), "{part} is not in {entry}");
    }
    let copy = cluster.nodes[2].data.join(format!("quarantine/1-{replica}"));
    ensure!(
        cluster.log(2)?.contains(&copy.display().to_string()),
        "the quarantine directory was not logged"
    );
    ensure!(copy.join("CURRENT").exists(), "{} holds no state", copy.display());
    // The check covers the replicas in the cluster map. The Raft group removes its member afterwards.
    until("the diverged replica has left its group", TIMEOUT, || async {
        let list = cluster.json(0, &["partitions", "show", "1"])?;
        ensure!(
            !list.to_string().contains(&format!("\"id\":{replica},")),
            "{list}"
        );
        Ok(Some(()))
    })
    .await?;
    for position in 0..3 {
        let stale = GetOptions::new().with_serializable();
        let found = cluster
            .retrying_client(position)
            .await?
            .get("k", Some(stale))
            .await?;
        ensure!(found.kvs()[0].value() == b"new", "{found:?}");
    }
    Ok(())
}
