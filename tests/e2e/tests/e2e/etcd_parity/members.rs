//! Members, status, hashes and alarms. The values are specific to each server, so their properties are
//! compared instead.

use std::fmt::Debug;

use anyhow::{Context, Result};
use e2e::raw::RawClient;
use etcd_client::proto::{
    PbAlarmRequest, PbAlarmResponse, PbDefragmentRequest, PbDefragmentResponse, PbHashKvRequest,
    PbHashKvResponse, PbHashRequest, PbHashResponse, PbMemberListRequest, PbMemberListResponse,
    PbMoveLeaderRequest, PbMoveLeaderResponse, PbPutRequest, PbPutResponse, PbStatusRequest,
    PbStatusResponse,
};
use tonic::codec::Codec;
use tonic_prost::ProstCodec;

use super::{Servers, format_response};

const MEMBERS: &str = "/etcdserverpb.Cluster/MemberList";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const HASH: &str = "/etcdserverpb.Maintenance/Hash";
const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";

/// Formats named properties, so that a mismatch shows which one differs.
fn properties(all: &[(&str, &dyn Debug)]) -> String {
    let parts: Vec<String> = all
        .iter()
        .map(|(name, value)| format!("{name} {value:?}"))
        .collect();
    parts.join(", ")
}

/// Describes how the member list and the status relate to each other.
async fn member_properties(endpoint: &str) -> Result<String> {
    let mut raw = RawClient::connect(endpoint).await?;
    let list: PbMemberListResponse = raw
        .call(MEMBERS, PbMemberListRequest { linearizable: true })
        .await?;
    let status: PbStatusResponse = raw.call(STATUS, PbStatusRequest::default()).await?;
    let header = status.header.as_ref().context("no header")?;
    let known = |id: u64| list.members.iter().any(|member| member.id == id);
    let mut ids: Vec<u64> = list.members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    ids.dedup();
    let urls = |urls: &[String]| !urls.is_empty() && urls.iter().all(|url| url.starts_with("http://"));
    let is_endpoint = |url: &String| url.ends_with(endpoint);
    let complete = list.members.iter().all(|member| {
        member.id != 0
            && !member.name.is_empty()
            && !member.is_learner
            && urls(&member.peer_ur_ls)
            && urls(&member.client_ur_ls)
    });
    let responder = list.members.iter().find(|member| member.id == header.member_id);
    Ok(properties(&[
        ("ids are distinct", &(ids.len() == list.members.len())),
        ("members are complete", &complete),
        (
            "one cluster",
            &(list.header.as_ref().map(|h| h.cluster_id) == Some(header.cluster_id)),
        ),
        ("the responder is a member", &known(header.member_id)),
        (
            "its client URL is the endpoint",
            &responder.is_some_and(|responder| responder.client_ur_ls.iter().any(is_endpoint)),
        ),
        ("the leader is a member", &known(status.leader)),
        (
            "major version",
            &status.version.split('.').next().map(str::to_owned),
        ),
        ("revision", &header.revision),
        (
            "term",
            &(header.raft_term > 0 && status.raft_term == header.raft_term),
        ),
        (
            "applied",
            &(0 < status.raft_applied_index && status.raft_applied_index <= status.raft_index),
        ),
        (
            "size",
            &(0 < status.db_size_in_use && status.db_size_in_use <= status.db_size),
        ),
        ("learner", &status.is_learner),
        ("errors", &status.errors),
    ]))
}

/// Describes how hashes relate to each other across revisions and members.
async fn hashes(endpoint: &str, others: &[String]) -> Result<String> {
    let mut raw = RawClient::connect(endpoint).await?;
    let mut at = async |revision: i64| -> Result<PbHashKvResponse, tonic::Status> {
        raw.call(HASH_KV, PbHashKvRequest { revision }).await
    };
    let now = at(0).await?;
    let revision = now.header.as_ref().context("no header")?.revision;
    let again = at(revision).await?;
    let before = at(revision - 1).await?;
    let mut equal = true;
    for other in others {
        let mut raw = RawClient::connect(other).await?;
        let peer_hash: PbHashKvResponse = raw.call(HASH_KV, PbHashKvRequest { revision }).await?;
        equal &= peer_hash.hash == now.hash;
    }
    let mut raw = RawClient::connect(endpoint).await?;
    let full_hash: PbHashResponse = raw.call(HASH, PbHashRequest::default()).await?;
    Ok(properties(&[
        ("same revision, same hash", &(now.hash == again.hash)),
        ("other revision, other hash", &(now.hash != before.hash)),
        ("all members agree", &equal),
        ("compacted", &(now.compact_revision, before.compact_revision)),
        ("revision", &(revision, full_hash.header.map(|h| h.revision))),
    ]))
}

async fn compare_hashes(servers: &mut Servers, what: &str) -> Result<()> {
    let etcd = servers.etcd.endpoint.clone();
    let expected = hashes(&etcd, &[]).await.context("etcd")?;
    servers.catch_up().await?;
    let others = servers.cluster.endpoints();
    let ours = servers.next_endpoint().to_owned();
    let got = hashes(&ours, &others).await.context("holdfast")?;
    servers.compare(what, &expected, &got);
    Ok(())
}

/// Sends one request to both and compares only what `body` extracts, because etcd omits some headers.
async fn compare_body<Q, A, B: Debug>(
    servers: &mut Servers,
    what: &str,
    path: &'static str,
    message: Q,
    body: impl Fn(A) -> B,
) -> Result<()>
where
    ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
    Q: Clone + Send + Sync + 'static,
    A: Send + Sync + 'static,
{
    let mut etcd = RawClient::connect(&servers.etcd.endpoint).await?;
    let expected = format_response(etcd.call(path, message.clone()).await.map(&body))?;
    let mut ours = RawClient::connect(servers.next_endpoint()).await?;
    let got = format_response(ours.call(path, message).await.map(&body))?;
    servers.compare(what, &expected, &got);
    Ok(())
}

/// Compares the Cluster and Maintenance APIs.
pub async fn compare(servers: &mut Servers) -> Result<()> {
    for n in 0..5 {
        let message = PbPutRequest {
            key: format!("k{n}").into(),
            value: "v".into(),
            ..PbPutRequest::default()
        };
        servers
            .compare_call::<_, PbPutResponse>("put", "/etcdserverpb.KV/Put", message)
            .await?;
    }
    let expected = member_properties(&servers.etcd.endpoint.clone())
        .await
        .context("etcd")?;
    servers.catch_up().await?;
    for endpoint in servers.cluster.endpoints() {
        let got = member_properties(&endpoint).await.context("holdfast")?;
        servers.compare("members and status", &expected, &got);
    }
    compare_hashes(servers, "hashes").await?;
    let message = etcd_client::proto::PbCompactionRequest {
        revision: 4,
        physical: true,
    };
    servers
        .compare_call::<_, etcd_client::proto::PbCompactionResponse>(
            "compact",
            "/etcdserverpb.KV/Compact",
            message,
        )
        .await?;
    compare_hashes(servers, "hashes after a compaction").await?;
    for revision in [-1, 1, 3, 99] {
        let what = format!("hash at {revision}");
        let body = |hash: PbHashKvResponse| (hash.header.map(|h| h.revision), hash.compact_revision);
        compare_body(servers, &what, HASH_KV, PbHashKvRequest { revision }, body).await?;
    }
    // Lists and clears alarms, of all types and of one.
    for (action, member_id, alarm) in [(0, 0, 0), (0, 0, 1), (0, 0, 2), (0, 99, 1), (2, 0, 1), (2, 99, 2)] {
        let message = PbAlarmRequest {
            action,
            member_id,
            alarm,
        };
        let what = format!("alarm {action} {member_id} {alarm}");
        compare_body(servers, &what, ALARM, message, |response: PbAlarmResponse| {
            response.alarms
        })
        .await?;
    }
    let message = PbDefragmentRequest::default();
    compare_body(
        servers,
        "defragment",
        DEFRAGMENT,
        message,
        |_: PbDefragmentResponse| (),
    )
    .await?;
    for target_id in [0, 99] {
        servers
            .compare_call::<_, PbMoveLeaderResponse>(
                "move leader",
                MOVE_LEADER,
                PbMoveLeaderRequest { target_id },
            )
            .await?;
    }
    Ok(())
}
