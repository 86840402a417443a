//! Session guarantees of the native API: each write is applied once and a retry gets the original response,
//! across leader changes and SIGKILL.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::native::{client, leader, leadership, transfer_leader, wait_voter, with_stable_leaders};
use e2e::{Cluster, retry, until, until_conclusive};
use holdfast_client::v1::cluster_client::ClusterClient;
use holdfast_client::v1::snapshots_client::SnapshotsClient;
use holdfast_client::{NewNamespace, NodeId, PartitionId, v1};
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(60);
const META: PartitionId = PartitionId(0);

/// A fixed series of writes in one session, as sent by an application that assigns its own sequence numbers.
struct Writes {
    session: u64,
}

impl Writes {
    fn number(&self, seq: u64) -> Option<v1::Session> {
        Some(v1::Session {
            client_id: self.session,
            seq,
        })
    }

    /// Sends all writes to one node until each gets a response. A request may time out during an election, and a
    /// restarted node is unavailable at first.
    async fn send(&self, cluster: &Cluster, position: usize, to: NodeId) -> Result<Vec<String>> {
        let what = format!("node {} responds to every write", position + 1);
        until(&what, TIMEOUT, || async {
            self.send_once(&cluster.nodes[position].client, to)
                .await
                .map(Some)
        })
        .await
    }

    /// Sends all writes to one endpoint and returns the responses, without key revisions.
    async fn send_once(&self, endpoint: &str, to: NodeId) -> Result<Vec<String>> {
        let mut stub: ClusterClient<Channel> = ClusterClient::connect(format!("http://{endpoint}")).await?;
        let mut responses = Vec::new();
        for (seq, quota_bytes) in [(1, 1000), (2, 1 << 20)] {
            let put = v1::PutNamespaceRequest {
                name: "team".to_owned(),
                quota_bytes,
                session: self.number(seq),
                ..Default::default()
            };
            let created = stub.put_namespace(put).await?.into_inner().namespace;
            let created = created.context("no namespace")?;
            responses.push(format!("{} {} {}", created.id, created.name, created.quota_bytes));
        }
        let freeze = v1::SetFrozenRequest {
            frozen: true,
            session: self.number(3),
        };
        responses.push(format!("{:?}", stub.set_frozen(freeze).await?.into_inner()));
        let add = v1::AddReplicaRequest {
            partition: 1,
            node: 4,
            voter: true,
            session: self.number(4),
        };
        responses.push(format!("{:?}", stub.add_replica(add).await?.into_inner()));
        let undrain = v1::NodeRequest {
            node: 1,
            session: self.number(5),
        };
        responses.push(format!("{:?}", stub.undrain_node(undrain).await?.into_inner()));
        let transfer = v1::TransferLeaderRequest {
            partition: 2,
            node: to.0,
            session: self.number(6),
        };
        responses.push(format!(
            "{:?}",
            stub.transfer_leader(transfer).await?.into_inner()
        ));
        Ok(responses)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_get_the_original_responses_after_failovers() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    let api = client(&cluster)?;
    cluster.wait_admitted(4).await?;
    // Node 4 serves requests only once it has the cluster map.
    cluster.wait_ready(4).await?;
    let two = PartitionId(2);
    transfer_leader(&api, META, NodeId(1)).await?;
    let writes = Writes {
        session: api.open_session().await?.client_id,
    };
    let before = transfer_leader(&api, two, NodeId(1)).await?;
    let first = writes.send(&cluster, 1, NodeId(2)).await?;
    until("the leader has moved", TIMEOUT, || async {
        Ok((leadership(&api, two).await? != before).then_some(()))
    })
    .await?;

    // Another client changes the map, and leaders move, both by transfer and by SIGKILL.
    api.put_namespace(NewNamespace::named("other")).await?;
    transfer_leader(&api, META, NodeId(2)).await?;
    let replay = async |cluster: &Cluster, positions: &[usize]| {
        // A transfer that is repeated moves the leader in every round, and an election only in some.
        with_stable_leaders(&api, async || {
            transfer_leader(&api, two, NodeId(3)).await?;
            for position in positions {
                let responses = writes.send(cluster, *position, NodeId(2)).await?;
                assert_eq!(responses, first, "through node {}", position + 1);
            }
            ensure!(
                leader(&api, two).await? == NodeId(3),
                "the leader was moved again"
            );
            Ok(())
        })
        .await
    };
    replay(&cluster, &[0, 1, 2, 3]).await?;
    cluster.kill(1)?;
    replay(&cluster, &[0, 2, 3]).await?;
    cluster.start_node(1)?;
    wait_voter(&api, META, 2).await?;
    replay(&cluster, &[1]).await?;

    // The first quota was not applied again.
    let mut kv = api.kv("team").await?;
    retry(async || kv.put("large", vec![7; 10_000], None).await).await?;
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_completes_a_failed_leader_transfer() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    until_conclusive("a transfer is retried without an election", async || {
        fail_and_retry_transfer(&mut cluster).await
    })
    .await
}

/// Returns `None` if the leader is not where it should be. An election causes that in some rounds, and a defect in all.
async fn fail_and_retry_transfer(cluster: &mut Cluster) -> Result<Option<()>> {
    let api = client(cluster)?;
    let partition = PartitionId(1);
    let target = NodeId(3);
    let session = Some(v1::Session {
        client_id: api.open_session().await?.client_id,
        seq: 1,
    });
    let transfer = async |endpoint: &str| -> Result<NodeId> {
        let mut stub = ClusterClient::connect(format!("http://{endpoint}")).await?;
        let mut request = tonic::Request::new(v1::TransferLeaderRequest {
            partition: partition.0,
            node: target.0,
            session,
        });
        request.set_timeout(Duration::from_secs(4));
        let transferred = stub.transfer_leader(request).await?.into_inner();
        Ok(NodeId(transferred.leader_node))
    };
    let repeat_transfer = async |endpoint: &str| {
        until("the retry succeeds", TIMEOUT, || async {
            transfer(endpoint).await.map(Some)
        })
        .await
    };
    cluster.kill(2)?;
    // After this, no node takes the target for the leader.
    transfer_leader(&api, partition, NodeId(1)).await?;
    let first = transfer(&cluster.nodes[0].client).await;
    ensure!(first.is_err(), "leadership moved to a dead node: {first:?}");
    cluster.start_node(2)?;
    assert_eq!(repeat_transfer(&cluster.nodes[1].client).await?, target);
    if leader(&api, partition).await? != target {
        return Ok(None);
    }
    // After a later transfer, a retry returns the original response and does not move the leader.
    let later = transfer_leader(&api, partition, NodeId(1)).await?;
    for node in &cluster.nodes {
        assert_eq!(repeat_transfer(&node.client).await?, target);
    }
    Ok((leadership(&api, partition).await? == later).then_some(()))
}

#[tokio::test(flavor = "multi_thread")]
async fn balance_runs_once_per_sequence_number() -> Result<()> {
    let cluster = Cluster::start(3, 6).await?;
    let api = client(&cluster)?;
    let stub = ClusterClient::new(cluster.retrying_connection(1).await?);
    let balance = async |client_id: u64, dry_run: bool| {
        let session = Some(v1::Session { client_id, seq: 1 });
        let mut stub = stub.clone();
        let response = stub.balance(v1::BalanceRequest { dry_run, session }).await;
        response.map(|response| response.into_inner().moves)
    };
    let unknown = balance(12345, false)
        .await
        .expect_err("the session was never opened");
    ensure!(
        unknown
            .metadata()
            .contains_key(holdfast_client::metadata::SESSION_EXPIRED)
    );
    let session = api.open_session().await?.client_id;
    balance(session, false).await?;
    api.set_frozen(true).await?;
    // An election can spread the leaders again, and the plan omits those of a node that is slow to report.
    until("there are leaders to balance", TIMEOUT, || async {
        for partition in 1..=6 {
            transfer_leader(&api, PartitionId(partition), NodeId(1)).await?;
        }
        let moves = balance(session, true).await?;
        Ok((!moves.is_empty()).then_some(()))
    })
    .await?;
    // From here on the background balancer moves leaders. The retry must not.
    // The node that gets the retry must not have a stale map, or it would respond with a dry run.
    api.for_endpoint(&cluster.nodes[1].client)?
        .set_frozen(false)
        .await?;
    let again = balance(session, false).await?;
    ensure!(again.is_empty(), "moved again: {again:?}");
    Ok(())
}

/// The namespace is deleted, and then recreated by another client.
#[tokio::test(flavor = "multi_thread")]
async fn retry_gets_the_original_response_after_the_namespace_is_deleted() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    let api = client(&cluster)?;
    let client_id = api.open_session().await?.client_id;
    let number = |seq| Some(v1::Session { client_id, seq });
    let endpoint = format!("http://{}", cluster.nodes[0].client);
    let mut stub = ClusterClient::connect(endpoint.clone()).await?;
    let mut put = async || -> Result<v1::Namespace> {
        let request = v1::PutNamespaceRequest {
            name: "brief".to_owned(),
            quota_bytes: 1000,
            session: number(1),
            ..Default::default()
        };
        let created = stub.put_namespace(request).await?.into_inner().namespace;
        created.context("no namespace")
    };
    let mut snapshots = SnapshotsClient::connect(endpoint).await?;
    let mut take = async || -> Result<u64> {
        let request = v1::CreateSnapshotRequest {
            namespace: "brief".to_owned(),
            session: number(2),
            ..Default::default()
        };
        let mut progress = snapshots.create(request).await?.into_inner();
        Ok(progress.message().await?.context("no job")?.id)
    };
    let first = put().await?;
    let job = take().await?;
    api.delete_namespace("brief").await?;
    let summary = |created: &v1::Namespace| (created.id, created.quota_bytes, created.keys);
    ensure!(
        summary(&put().await?) == summary(&first),
        "the response changed after the delete"
    );
    ensure!(take().await? == job, "the retry created another job");
    let other = api.put_namespace(NewNamespace::named("brief")).await?;
    api.kv("brief").await?.put("key", vec![7; 2000], None).await?;
    ensure!(
        summary(&put().await?) == summary(&first),
        "the response changed after the name was reused"
    );
    let listed = api.namespaces().await?;
    let listed = listed.iter().find(|found| found.name == "brief");
    ensure!(
        listed.is_some_and(|found| found.id == other.id && found.quota_bytes == other.quota_bytes),
        "the retry modified the new namespace: {listed:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_applied_exactly_once_across_kills() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let api = client(&cluster)?;
    let (started, mut done) = tokio::sync::mpsc::unbounded_channel();
    let writer = api.clone();
    let writing = tokio::spawn(async move {
        for number in 0..60u32 {
            let mut new = NewNamespace::named(format!("n{number}"));
            // A second execution would fail, because the namespace exists.
            new.create_only = true;
            writer
                .put_namespace(new)
                .await
                .with_context(|| format!("n{number}"))?;
            if started.send(number).is_err() {
                break;
            }
        }
        anyhow::Ok(())
    });
    for _ in 0..3 {
        for _ in 0..10 {
            done.recv().await.context("the writer ended early")?;
        }
        let other = client(&cluster)?;
        let leads = leader(&other, META).await?.0 as usize - 1;
        cluster.kill(leads)?;
        for _ in 0..8 {
            done.recv().await.context("the writer ended early")?;
        }
        cluster.start_node(leads)?;
        cluster.wait_ready(3).await?;
    }
    while done.recv().await.is_some() {}
    writing.await??;
    let created = api.namespaces().await?;
    let numbered = created.iter().filter(|found| found.name.starts_with('n')).count();
    assert!(numbered == 60, "found {numbered} of 60 namespaces");
    cluster.assert_replicas_equal().await
}
