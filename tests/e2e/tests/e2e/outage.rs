//! Behaviour without a quorum, and after one returns: leases survive, streams end, and moved nodes find each other.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::etcd::connect_requiring_leader;
use e2e::native::{client, transfer_leader};
use e2e::raw::RawClient;
use e2e::{Cluster, retry, until};
use etcd_client::{GetOptions, PutOptions};
use futures::StreamExt;
use holdfast_client::{NodeId, PartitionId, v1};
use proto::envoy;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};

const TIMEOUT: Duration = Duration::from_secs(60);
const NO_LEADER: &str = "etcdserver: no leader";

/// Starts three nodes with one partition. Node `leader` leads it and the meta partition.
async fn cluster_led_by(leader: u64) -> Result<Cluster> {
    let cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    let api = client(&cluster)?;
    for partition in [PartitionId::META, PartitionId(1)] {
        transfer_leader(&api, partition, NodeId(leader)).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_survives_an_outage_longer_than_its_ttl() -> Result<()> {
    // Nothing renews the lease before the kills or while the node reconnects, and the outage costs it a second.
    const TTL: Duration = Duration::from_secs(8);
    let mut cluster = cluster_led_by(1).await?;
    let mut kv = cluster.client(0).await?;
    let mut holder = cluster.retrying_client(0).await?;
    let lease = holder.lease_grant(TTL.as_secs() as i64, None).await?.id();
    holder
        .put("lock", "held", Some(PutOptions::new().with_lease(lease)))
        .await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let outage_end = Instant::now() + 2 * TTL;
    while Instant::now() < outage_end {
        let renewed = timeout(Duration::from_secs(1), kv.lease_keep_alive(lease)).await;
        assert!(
            !matches!(renewed, Ok(Ok(_))),
            "a lease was renewed without a quorum"
        );
        tokio::task::yield_now().await;
    }
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    let exists = || async { Ok::<_, anyhow::Error>(kv.clone().get("lock", None).await?.count() == 1) };
    until("the lease is renewed", TIMEOUT, || async {
        let renewed = timeout(Duration::from_secs(1), kv.clone().lease_keep_alive(lease)).await?;
        assert!(
            exists().await?,
            "the outage expired the lease: {:?}",
            renewed.err()
        );
        Ok(Some(renewed?))
    })
    .await?;
    until("the abandoned lease expires", TIMEOUT, || async {
        Ok((!exists().await?).then_some(()))
    })
    .await
}

/// Reads a stream until it fails.
async fn failure<T>(what: &str, mut stream: Streaming<T>) -> Result<Status> {
    let failed = async {
        loop {
            if let Err(status) = stream.next().await.context("the stream ended without an error")? {
                return Ok(status);
            }
        }
    };
    timeout(TIMEOUT, failed)
        .await
        .with_context(|| format!("{what} stayed open"))?
}

async fn open<Q, A>(endpoint: &str, path: &'static str, request: Q) -> Result<Streaming<A>>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let requests = futures::stream::iter([request]);
    let requests = if path.starts_with("/envoy") {
        requests.chain(futures::stream::pending()).boxed()
    } else {
        requests.boxed()
    };
    let mut stream = RawClient::connect(endpoint).await?.stream(path, requests).await?;
    stream
        .message()
        .await?
        .with_context(|| format!("{path} sent nothing"))?;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_leader_ends_streams_and_honours_require_leader() -> Result<()> {
    for leader in [1, 2] {
        let mut cluster = cluster_led_by(leader).await?;
        let name = "web".to_owned();
        let endpoint = &cluster.nodes[0].client.clone();
        let apply = v1::ApplyServiceRequest {
            name: name.clone(),
            spec: Some(crate::service_retries::spec("serve")),
            ..Default::default()
        };
        client(&cluster)?.apply_service(apply).await?;
        let request = v1::WatchEndpointsRequest {
            name: name.clone(),
            ..Default::default()
        };
        let endpoints =
            open::<_, v1::EndpointsChange>(endpoint, "/holdfast.v1.Endpoints/Watch", request).await?;
        let request = v1::ServiceRequest {
            name: name.clone(),
            ..Default::default()
        };
        let service = open::<_, v1::ServiceView>(endpoint, "/holdfast.v1.Services/Watch", request).await?;
        let map = open::<_, v1::Map>(endpoint, "/holdfast.v1.Cluster/WatchMap", v1::GetMapRequest {}).await?;
        let request = envoy::DiscoveryRequest {
            resource_names: vec![name],
            ..Default::default()
        };
        let path = "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints";
        let eds = open::<_, envoy::DiscoveryResponse>(endpoint, path, request).await?;
        let mut strict = connect_requiring_leader(endpoint).await?;
        let lease = retry(async || strict.lease_grant(600, None).await).await?.id();
        let (_keeper, mut renewals) = strict.lease_keep_alive(lease).await?;

        cluster.kill(1)?;
        cluster.kill(2)?;
        for status in [
            failure("the endpoints stream", endpoints).await?,
            failure("the service stream", service).await?,
            failure("the map stream", map).await?,
            failure("the Envoy stream", eds).await?,
        ] {
            assert_eq!((status.code(), status.message()), (Code::Unavailable, NO_LEADER));
        }
        let serializable = || Some(GetOptions::new().with_serializable());
        for error in [
            timeout(TIMEOUT, renewals.message()).await?.err(),
            strict.get("key", serializable()).await.err(),
            strict.put("key", "value", None).await.err(),
            strict.member_list().await.err(),
        ] {
            let text = error.context("a call succeeded without a leader")?.to_string();
            assert!(text.contains(NO_LEADER), "{text}");
        }
        cluster.client(0).await?.get("key", serializable()).await?;
    }
    Ok(())
}

/// Gives a stopped node ports that no node has had.
fn move_node(cluster: &mut Cluster, position: usize) -> Result<()> {
    let base = e2e::cluster::free_base_port()?;
    let node = &mut cluster.nodes[position];
    [node.client, node.peer, node.http] = [0, 1, 2].map(|offset| format!("127.0.0.1:{}", base + offset));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_forms_again_after_its_nodes_move_to_new_addresses() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster
        .retrying_client(0)
        .await?
        .put("key", "value", None)
        .await?;
    // A majority moves and reaches the remaining node at its old address. Then all move and have only `--join`.
    for moved in [1..3, 0..3] {
        for position in moved.clone() {
            cluster.kill(position)?;
            move_node(&mut cluster, position)?;
        }
        for position in moved {
            cluster.start_node(position)?;
        }
        cluster.wait_ready(3).await?;
        until("the cluster map has the new addresses", TIMEOUT, || async {
            let listed = client(&cluster)?.nodes().await?;
            let mut pairs = listed.iter().zip(&cluster.nodes);
            Ok(pairs
                .all(|(listed, node)| listed.peer_address == node.peer)
                .then_some(()))
        })
        .await?;
        for position in 0..3 {
            ensure!(
                cluster
                    .retrying_client(position)
                    .await?
                    .get("key", None)
                    .await?
                    .count()
                    == 1
            );
        }
    }
    cluster.assert_replicas_equal().await
}
