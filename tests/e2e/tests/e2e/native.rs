//! The native API through the Rust client: every call once, and the lifecycle of namespaces and their
//! settings. Session guarantees are tested in `retries`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::native::{client, leader, transfer_leader, wait_voter};
use e2e::raw::RawClient;
use e2e::{Cluster, retry, until, until_conclusive};
use etcd_client::proto::{PbRangeRequest, PbRangeResponse};
use holdfast_client::{Client, ErrorKind, NewNamespace, NodeId, Options, PartitionId, ReplicaId, v1};
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);
const META: PartitionId = PartitionId(0);
const ONE: PartitionId = PartitionId(1);
const RANGE: &str = "/etcdserverpb.KV/Range";

#[tokio::test(flavor = "multi_thread")]
async fn every_native_call_works() -> Result<()> {
    let mut cluster = Cluster::start(3, 3).await?;
    let api = client(&cluster)?;
    ensure!(api.endpoints() == cluster.endpoints());
    let mut maps = api.watch_map();
    let before = maps.next().await?.revision;

    read_only_calls(&api).await?;
    let frozen = api.set_frozen(true).await?;
    // The client may move to another node, which must not have an older map.
    cluster.wait_ready(3).await?;
    ensure!(frozen > before, "freezing did not advance the map revision");
    ensure!(api.status().await?.frozen);
    leaders(&api).await?;

    cluster.add_node()?;
    cluster.wait_admitted(4).await?;
    replicas(&api).await?;
    nodes(&api).await?;
    namespaces(&cluster, &api).await?;

    let newest = api.map().await?.revision;
    while maps.next().await?.revision < newest {}
    cluster.assert_replicas_equal().await
}

async fn read_only_calls(api: &Client) -> Result<()> {
    let status = api.status().await?;
    ensure!((status.nodes, status.partitions) == (3, 4), "{status:?}");
    ensure!(api.nodes().await?.len() == 3);
    ensure!(api.partitions(&[]).await?.len() == 4);
    let listed = api.partitions(&[ONE]).await?;
    ensure!(listed.len() == 1 && listed[0].id == 1, "{listed:?}");
    let missing = api.partitions(&[PartitionId(99)]).await;
    ensure!(
        missing.is_err_and(|error| error.kind == ErrorKind::NotFound),
        "partition 99 was found"
    );
    let map = api.map().await?;
    ensure!(
        map.cluster_id == status.cluster_id && map.slots.len() == 3,
        "{map:?}"
    );
    ensure!(api.open_session().await?.client_id != api.open_session().await?.client_id);
    let compared = until("every replica reports its hash", TIMEOUT, || async {
        let compared = api.check_consistency(ONE).await?;
        let is_complete = compared.replicas.iter().all(|replica| replica.error.is_empty());
        Ok(is_complete.then_some(compared))
    })
    .await?;
    ensure!(compared.equal && compared.replicas.len() == 3, "{compared:?}");
    let single = api.for_endpoint(&api.endpoints()[1])?;
    ensure!(single.status().await?.node_id == 2);
    Ok(())
}

async fn leaders(api: &Client) -> Result<()> {
    let from = leader(api, ONE).await?;
    let to = NodeId(from.0 % 3 + 1);
    transfer_leader(api, ONE, to).await?;
    let planned = api.balance(true).await?;
    ensure!(
        planned.frozen && planned.moves.iter().all(|step| !step.done),
        "{planned:?}"
    );
    // While frozen, a real run moves nothing either.
    let still = api.balance(false).await?;
    ensure!(still.moves.iter().all(|step| !step.done), "{still:?}");
    Ok(())
}

async fn replicas(api: &Client) -> Result<()> {
    let four = NodeId(4);
    let added = api.add_replica(ONE, four, false).await?;
    let promoted = api.promote_replica(ONE, ReplicaId(added.replica)).await?;
    ensure!(promoted > added.generation);
    let replica = wait_voter(api, ONE, 4).await?;
    ensure!(replica.id == added.replica, "{replica:?}");
    let removed = api.remove_replica(ONE, ReplicaId(added.replica)).await?;
    ensure!(removed > promoted);
    until("node 4 has no replica of the partition", TIMEOUT, || async {
        let held = api.partitions(&[ONE]).await?.remove(0);
        // Only a leader reports the members that the map no longer has.
        let is_removed = held.replicas.iter().all(|replica| replica.node != 4);
        Ok((held.leader_node != 0 && is_removed).then_some(()))
    })
    .await?;
    // A stream that reconnects during an election can start again at an earlier step.
    until_conclusive("a move reports its steps in order", async || {
        if move_replica(api, NodeId(3), four).await?.is_sorted() {
            return Ok(Some(()));
        }
        move_replica(api, four, NodeId(3)).await?;
        Ok(None)
    })
    .await?;
    wait_voter(api, ONE, 4).await?;
    Ok(())
}

/// Moves a replica of partition 1, and returns the number of steps done in each progress report.
async fn move_replica(api: &Client, from: NodeId, to: NodeId) -> Result<Vec<u32>> {
    let mut steps = api.move_replica(ONE, from, to).await?;
    let mut reports: Vec<v1::Progress> = Vec::new();
    while let Some(step) = steps.next().await? {
        reports.push(step);
    }
    let last = reports.last().context("no progress was reported")?;
    ensure!((last.done, last.total) == (4, 4), "{last:?}");
    Ok(reports.iter().map(|report| report.done).collect())
}

/// Waits until node 4 is listed in this state. The client may have moved to a node with an older map.
async fn wait_node_state(api: &Client, state: &str) -> Result<()> {
    until(&format!("node 4 is {state}"), TIMEOUT, || async {
        let nodes = api.nodes().await?;
        Ok(nodes
            .iter()
            .any(|node| node.id == 4 && node.state == state)
            .then_some(()))
    })
    .await
}

async fn nodes(api: &Client) -> Result<()> {
    let four = NodeId(4);
    let active = api.remove_node(four).await;
    ensure!(
        active.is_err_and(|error| error.kind == ErrorKind::Refused),
        "an active node was removed"
    );
    let mut steps = api.drain_node(four).await?;
    while steps.next().await?.is_some() {}
    api.undrain_node(four).await?;
    wait_node_state(api, "active").await?;
    let mut steps = api.drain_node(four).await?;
    while steps.next().await?.is_some() {}
    api.remove_node(four).await?;
    wait_node_state(api, "removed").await
}

async fn namespaces(cluster: &Cluster, api: &Client) -> Result<()> {
    let mut new = NewNamespace::named("team");
    new.quota_bytes = 1 << 20;
    let created = api.put_namespace(new.clone()).await?;
    ensure!(
        created.name == "team" && created.quota_bytes == 1 << 20,
        "{created:?}"
    );
    new.create_only = true;
    let again = api.put_namespace(new).await;
    ensure!(again.is_err_and(|error| error.kind == ErrorKind::Refused));
    ensure!(api.namespaces().await?.iter().any(|found| found.id == created.id));
    let mut kv = api.kv("team").await?;
    retry(async || kv.put("key", "value", None).await).await?;
    ensure!(retry(async || kv.get("key", None).await).await?.count() == 1);
    // The key exists only in that namespace.
    ensure!(cluster.retrying_client(0).await?.get("key", None).await?.count() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_reach_a_partition_that_was_unavailable_when_they_changed() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    let api = client(&cluster)?;
    cluster.wait_admitted(4).await?;
    cluster.holdfast(0, &["partitions", "move", "1", "--from", "2", "--to", "4"])?;
    transfer_leader(&api, META, NodeId(1)).await?;
    transfer_leader(&api, ONE, NodeId(3)).await?;
    // Without nodes 3 and 4, the meta partition keeps its quorum. Partition 1 loses its quorum and has no
    // leader, because node 4 is paused before the leader dies and so cannot vote.
    cluster.signal(3, libc::SIGSTOP)?;
    cluster.kill(2)?;
    cluster.kill(3)?;
    let options = Options {
        timeout: Duration::from_secs(2),
        ..Options::default()
    };
    let single = Client::new([cluster.nodes[0].client.as_str()], options)?;
    let mut small = NewNamespace::named("small");
    small.quota_bytes = 1000;
    // The meta partition needs both of its remaining voters, so a request may time out before it changes the map.
    until("the map has the new namespace", TIMEOUT, || async {
        let put = single.put_namespace(small.clone()).await;
        assert!(put.is_err(), "a partition without a majority was configured");
        let namespaces = single.map().await?.namespaces;
        let found = namespaces.iter().find(|found| found.name == "small");
        Ok(found.is_some_and(|found| found.quota_bytes == 1000).then_some(()))
    })
    .await?;
    cluster.start_node(2)?;
    cluster.start_node(3)?;
    leader(&api, ONE).await?;
    let kv = api.kv("small").await?;
    until("the quota is enforced", TIMEOUT, || async {
        let refused = kv.clone().put("large", vec![7; 10_000], None).await;
        Ok(refused
            .is_err_and(|error| error.to_string().contains("space exceeded"))
            .then_some(()))
    })
    .await
}

/// One namespace retains a fixed number of revisions, and the others keep their history.
#[tokio::test(flavor = "multi_thread")]
async fn history_is_compacted_per_namespace() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    cluster.holdfast(0, &["namespaces", "create", "short", "--retain-revisions", "50"])?;
    let api = client(&cluster)?;
    let at_two = || Some(etcd_client::GetOptions::new().with_revision(2));
    for name in ["default", "short"] {
        let mut kv = api.kv(name).await?;
        for n in 0..200 {
            kv.put("key", n.to_string(), None).await?;
        }
    }
    let mut short = api.kv("short").await?;
    until("old revisions are compacted", TIMEOUT, || {
        let mut kv = short.clone();
        async move {
            let Err(error) = kv.get("key", at_two()).await else {
                return Ok(None);
            };
            ensure!(error.to_string().contains("has been compacted"), "{error}");
            Ok(Some(()))
        }
    })
    .await?;
    let newest = short.get("key", None).await?;
    ensure!(newest.kvs().first().context("the key is missing")?.value() == b"199");
    let mut default = api.kv("default").await?;
    ensure!(default.get("key", at_two()).await?.count() == 1);
    Ok(())
}

/// The other nodes apply the change slightly later, so they must consult the latest map until then.
#[tokio::test(flavor = "multi_thread")]
async fn new_namespace_is_immediately_visible_on_every_node() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let endpoints = cluster.endpoints();
    let creator = cluster.admin().client_at(&cluster, 0)?;
    let mut others = Vec::new();
    for endpoint in &endpoints[1..] {
        others.push(RawClient::connect(endpoint).await?);
    }
    let read = async |raw: &mut RawClient, namespace| {
        let request = || PbRangeRequest {
            key: b"k".to_vec(),
            ..PbRangeRequest::default()
        };
        retry(async || {
            raw.call_in::<_, PbRangeResponse>(Some(namespace), RANGE, request())
                .await
        })
        .await
    };
    for n in 0..50 {
        let name: &'static str = format!("made-{n}").leak();
        creator.put_namespace(NewNamespace::named(name)).await?;
        for other in &mut others {
            ensure!(read(other, name).await?.kvs.is_empty());
        }
    }
    for other in &mut others {
        let found = read(other, "nobody-made-it");
        let refused = found.await.expect_err("there is no such namespace");
        ensure!(refused.code() == Code::NotFound, "{refused}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_the_nodes_skips_new_key_spaces() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let mut maps = client(&cluster)?.watch_map().nodes_only();
    let first = maps.next().await?;
    assert_eq!((first.nodes.len(), first.namespaces.len()), (1, 0));
    cluster.holdfast(0, &["namespaces", "create", "team"])?;
    cluster.add_node()?;
    assert_eq!(maps.next().await?.nodes.len(), 2);
    Ok(())
}
