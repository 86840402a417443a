//! etcd's operator commands and elections on a cluster: passwords, alarms, `move-leader`, campaigns, locks and streamed ranges.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::raw::RawClient;
use e2e::{Cluster, native, retry, until};
use etcd_client::proto::{
    PbAlarmRequest, PbAlarmResponse, PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeStreamResponse,
};
use etcd_client::{GetOptions, LockOptions};
use holdfast_client::NewNamespace;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);

fn etcdctl(endpoint: &str, line: &str) -> Result<String> {
    let mut command = Command::new("etcdctl");
    command.args([
        "--endpoints",
        endpoint,
        "--dial-timeout=30s",
        "--command-timeout=30s",
    ]);
    let output = command
        .args(line.split(' '))
        .output()
        .context("cannot run etcdctl")?;
    ensure!(
        output.status.success(),
        "etcdctl {line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_a_password_works_while_authentication_is_off() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let node = &cluster.nodes[0].client;
    assert_eq!(etcdctl(node, "--user root:secret put a b")?, "OK\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_restricts_its_namespace_on_every_node_until_it_is_disarmed() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    native::client(&cluster)?
        .put_namespace(NewNamespace::named("team"))
        .await?;
    let put = async |endpoint: &str, namespace| -> Result<Code> {
        let request = PbPutRequest {
            key: b"a".to_vec(),
            ..PbPutRequest::default()
        };
        let mut raw = RawClient::connect(endpoint).await?;
        let put = async || {
            raw.call_in(namespace, "/etcdserverpb.KV/Put", request.clone())
                .await
        };
        let result: Result<PbPutResponse, _> = retry(put).await;
        Ok(result.map_or_else(|status| status.code(), |_| Code::Ok))
    };
    let no_space = PbAlarmRequest {
        action: 1,
        member_id: 2,
        alarm: 1,
    };
    let mut raw = RawClient::connect(&cluster.nodes[0].client).await?;
    let _: PbAlarmResponse =
        retry(async || raw.call("/etcdserverpb.Maintenance/Alarm", no_space).await).await?;
    // The call does not wait for a node that is slow to report.
    cluster.wait_ready(3).await?;
    for node in &cluster.nodes {
        assert_eq!(put(&node.client, None).await?, Code::ResourceExhausted);
        assert_eq!(put(&node.client, Some("team")).await?, Code::Ok);
    }
    assert!(
        cluster
            .holdfast(0, &["status"])?
            .contains("NOSPACE alarm for member 2")
    );
    cluster.kill(0)?;
    cluster.start_node(0)?;
    cluster.wait_ready(3).await?;
    assert_eq!(
        etcdctl(&cluster.nodes[0].client, "alarm list")?.trim(),
        "memberID:2 alarm:NOSPACE"
    );
    etcdctl(&cluster.nodes[1].client, "alarm disarm")?;
    cluster.wait_ready(3).await?;
    for node in &cluster.nodes {
        assert_eq!(put(&node.client, None).await?, Code::Ok);
    }
    Ok(())
}

/// With the meta partition there are three leaders, so every move unbalances the nodes.
#[tokio::test(flavor = "multi_thread")]
async fn balancer_moves_other_leaders_after_move_leader() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let api = native::client(&cluster)?;
    let client = cluster.client(0).await?;
    let partition = api.namespaces().await?[0].partition;
    for target in [1, 2, 3, 1] {
        until("the leader has moved", TIMEOUT, || async {
            Ok(Some(client.clone().move_leader(target).await?))
        })
        .await?;
        // After an election, the balancer returns the leadership to the target.
        until(
            "the leaders are balanced and the target leads",
            TIMEOUT,
            || async {
                let partitions = api.partitions(&[]).await?;
                let mut leaders: Vec<u64> = partitions.iter().map(|p| p.leader_node).collect();
                leaders.sort_unstable();
                let target_leads = partitions
                    .iter()
                    .any(|p| p.id == partition && p.leader_node == target);
                Ok((leaders == [1, 2, 3] && target_leads).then_some(()))
            },
        )
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_whose_lease_ended_while_it_waited_is_not_elected() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    let first = client.lease_grant(600, None).await?.id();
    let second = client.lease_grant(600, None).await?.id();
    client.campaign("election", "first", first).await?;
    let mut waiter = client.clone();
    let campaign = tokio::spawn(async move { waiter.campaign("election", "second", second).await });
    until("the second candidate is queued", TIMEOUT, || async {
        let queue = client
            .clone()
            .get("election/", Some(GetOptions::new().with_prefix()))
            .await?;
        Ok((queue.count() == 2).then_some(()))
    })
    .await?;
    client.lease_revoke(second).await?;
    client.lease_revoke(first).await?;
    let error = campaign.await?.expect_err("the candidate has no key");
    assert!(error.to_string().contains("election: not leader"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_request_that_is_cancelled_at_any_time_leaves_no_key() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    let holder = client.lease_grant(600, None).await?.id();
    client
        .lock("lock", Some(LockOptions::new().with_lease(holder)))
        .await?;
    for round_trips in (0..5).cycle().take(100) {
        let lease = client.lease_grant(600, None).await?.id();
        let mut waiter = client.clone();
        let request = tokio::spawn(async move {
            waiter
                .lock("lock", Some(LockOptions::new().with_lease(lease)))
                .await
        });
        // These reads take about as long as the commit of the request's key.
        for _ in 0..round_trips {
            client
                .get("other", Some(GetOptions::new().with_serializable()))
                .await?;
        }
        request.abort();
    }
    until("only the holder's key is left", TIMEOUT, || async {
        let queue = client
            .clone()
            .get("lock/", Some(GetOptions::new().with_prefix()))
            .await?;
        Ok((queue.count() == 1).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn range_stream_exceeds_the_limit_of_a_range_at_one_revision() -> Result<()> {
    const KEYS: usize = 270;
    let cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    let key = |index: usize| format!("big/{index:03}");
    for index in 0..KEYS {
        client.put(key(index), vec![index as u8; 1 << 20], None).await?;
    }
    let request = PbRangeRequest {
        key: "big/".into(),
        range_end: "big0".into(),
        ..PbRangeRequest::default()
    };
    let mut raw = RawClient::connect(&cluster.nodes[0].client).await?;
    let mut stream = raw
        .stream::<_, PbRangeStreamResponse>("/etcdserverpb.KV/RangeStream", futures::stream::iter([request]))
        .await?;
    let mut received = 0;
    let mut count = 0;
    while let Some(message) = stream.message().await? {
        if received == 0 {
            client.delete(key(KEYS - 1), None).await?;
            client.put(key(KEYS), "later", None).await?;
        }
        let part = message.range_response.context("an empty message")?;
        for kv in part.kvs {
            assert!(kv.key == key(received).as_bytes() && kv.value == vec![received as u8; 1 << 20]);
            received += 1;
        }
        count = part.count;
    }
    assert_eq!((received, count), (KEYS, KEYS as i64));
    Ok(())
}
