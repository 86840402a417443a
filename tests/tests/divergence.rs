//! A replica that differs from the others without anything being damaged: it is told and replaced, and what it held is kept.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etcd_client::{AlarmAction, AlarmType, GetOptions};
use machine::Change;
use storage::rocks::{Options, Partitions};
use tests::{Cluster, http, until};
use types::PartitionId;

const LIMIT: Duration = Duration::from_secs(60);
const PARTITION: PartitionId = PartitionId(1);
/// etcd's number of the alarm.
const CORRUPT: i32 = 2;

const RIGHT: &[u8] = b"the right value";
const WRONG: &[u8] = b"the wrong value";

/// Puts another value in the place of one, wherever a stopped node's state has it: by the stores, so that every checksum is
/// right. Returns the replica.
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
    ensure!(changes.len() == 2, "its newest pair, and its event: {changes:?}");
    let applied = store.applied()?.context("nothing is applied")?;
    store.commit(&changes, &applied)?;
    store.flush()?;
    Ok(replica.0)
}

/// What `holdfast partitions check` prints, by node, and whether it found the replicas equal.
fn check(cluster: &Cluster) -> Result<(bool, Vec<(u64, String)>)> {
    let out = cluster
        .command(0, &["-o", "json", "partitions", "check", "1"])?
        .output()?;
    let said: serde_json::Value = serde_json::from_slice(&out.stdout)?;
    let replicas = said["replicas"].as_array().context("no replicas")?;
    let hash =
        |replica: &serde_json::Value| Some((replica["node"].as_u64()?, replica["hash"].as_str()?.to_owned()));
    let mut hashes: Vec<_> = replicas.iter().filter_map(hash).collect();
    hashes.sort();
    let equal = said["equal"] == true;
    ensure!(out.status.success() == equal, "{}: {said}", out.status);
    Ok((equal, hashes))
}

/// Nodes that raise the alarm, as the first one tells.
async fn alarms(cluster: &Cluster) -> Result<Vec<u64>> {
    let mut client = cluster.client(0).await?;
    let told = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    let raised = told
        .alarms()
        .iter()
        .filter(|alarm| alarm.alarm() as i32 == CORRUPT);
    Ok(raised.map(|alarm| alarm.member_id()).collect())
}

/// A cluster whose last node had a value changed on its disk while it was stopped, and that node's replica.
async fn differing(nodes: usize) -> Result<(Cluster, u64)> {
    let mut cluster = Cluster::start(nodes as u16, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    for position in 0..nodes {
        cluster.stop(position).await?;
        cluster.nodes[position]
            .extra
            .extend(["--set", "limits.compare_replicas_ms=3000"].map(String::from));
        cluster.start_node(position)?;
        cluster.wait_ready(nodes).await?;
    }
    cluster.client(0).await?.put("k", RIGHT, None).await?;
    cluster.assert_replicas_equal().await?;
    let last = nodes - 1;
    cluster.stop(last).await?;
    let replica = change_value(&cluster.nodes[last].data)?;
    cluster.start_node(last)?;
    cluster.wait_ready(nodes).await?;
    let stale = GetOptions::new().with_serializable();
    let found = cluster.client(last).await?.get("k", Some(stale)).await?;
    ensure!(found.kvs()[0].value() == WRONG, "it was not changed: {found:?}");
    ensure!(alarms(&cluster).await?.is_empty(), "an alarm already");
    Ok((cluster, replica))
}

/// A follower is asked first. What it would publish could never be restored.
#[tokio::test(flavor = "multi_thread")]
async fn no_snapshot_is_taken_of_a_replica_that_differs() -> Result<()> {
    let (cluster, _) = differing(2).await?;
    // Not before it has caught up, and has opened the repository; nor while it leads, as it may after any election.
    until("it is asked, and refuses", LIMIT, || async {
        cluster.holdfast(0, &["partitions", "transfer", "1", "--to", "1"])?;
        cluster.holdfast(0, &["snapshot", "create", "--wait"])?;
        let refused = cluster.log(1)?.contains("its records do not have the hash");
        Ok(refused.then_some(()))
    })
    .await?;
    cluster.holdfast(0, &["snapshot", "verify"])?;
    Ok(())
}

/// Of two replicas nobody can say which one is right: people are told, by an alarm, its metric and `status`, and both stay.
#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_that_differ_are_told_and_kept() -> Result<()> {
    let (cluster, _) = differing(2).await?;
    let before = cluster.json(0, &["partitions", "show", "1"])?["replicas"].clone();
    cluster.client(0).await?.put("k", "new", None).await?;
    let leader = until("an alarm", LIMIT, || async {
        Ok(alarms(&cluster).await?.first().copied())
    })
    .await?;
    let metrics = http::get(&cluster.nodes[leader as usize - 1].http, "/metrics")?.1;
    ensure!(metrics.contains("holdfast_alarms 1"), "{metrics}");
    let status = cluster.holdfast(0, &["status"])?;
    ensure!(status.contains("differs from its leader"), "{status}");
    // Whoever leads compares: who does no more has nothing to say.
    let next = 3 - leader;
    cluster.holdfast(0, &["partitions", "transfer", "1", "--to", &next.to_string()])?;
    until("the new leader alone raises it", LIMIT, || async {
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

/// A value changes on one node's disk while the node is stopped. As soon as somebody writes to that key, the hashes differ:
/// the command tells, and the leader's log and its alarm. The node gets another replica, and a copy of what it held stays.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_a_majority_contradicts_is_replaced_and_kept() -> Result<()> {
    let (cluster, replica) = differing(3).await?;
    let mut client = cluster.client(0).await?;
    client.put("k", "new", None).await?;
    let (equal, hashes) = check(&cluster)?;
    ensure!(!equal && hashes.len() == 3, "{hashes:?}");
    ensure!(
        hashes[0].1 == hashes[1].1 && hashes[0].1 != hashes[2].1,
        "{hashes:?}"
    );
    until("an alarm", LIMIT, || async {
        Ok(alarms(&cluster).await?.first().copied())
    })
    .await?;
    until("equal again, and no alarm", LIMIT, || async {
        let (equal, hashes) = check(&cluster)?;
        Ok((equal && hashes.len() == 3 && alarms(&cluster).await?.is_empty()).then_some(()))
    })
    .await?;
    let logs = [cluster.log(0)?, cluster.log(1)?].concat();
    let said = logs
        .lines()
        .find(|line| line.contains("replica differs from its leader"));
    let said = said.context("the logs say nothing")?;
    for part in [
        "\"ERROR\"",
        "\"partition\":\"1\"",
        "\"node\":\"3\"",
        &format!("\"replica\":\"{replica}\""),
    ] {
        ensure!(said.contains(part), "{part} is not in {said}");
    }
    let copy = cluster.nodes[2].data.join(format!("quarantine/1-{replica}"));
    ensure!(
        cluster.log(2)?.contains(&copy.display().to_string()),
        "it does not say where"
    );
    ensure!(copy.join("CURRENT").exists(), "{} holds no state", copy.display());
    let list = cluster.json(0, &["partitions", "show", "1"])?;
    ensure!(
        !list.to_string().contains(&format!("\"id\":{replica},")),
        "{list}"
    );
    for position in 0..3 {
        let stale = GetOptions::new().with_serializable();
        let found = cluster.client(position).await?.get("k", Some(stale)).await?;
        ensure!(found.kvs()[0].value() == b"new", "{found:?}");
    }
    Ok(())
}
