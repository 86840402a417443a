//! Tests of the etcd API, using an etcd client against a single in-process node.

use std::marker::PhantomData;
use std::time::Duration;

use env::Env;
use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, DeleteOptions, Error, EventType, GetOptions,
    LeaseGrantOptions, LeaseTimeToLiveOptions, LockOptions, ProclaimOptions, PutOptions, ResignOptions, Txn,
    TxnOp, WatchOptions, WatchStream,
};
use machine::record::{Space, lease};
use node::status;
use server::{Config, Controller, init};
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataValue;

use crate::controller::{WAIT, http_get};

const DEADLINE: Duration = Duration::from_secs(30);

struct Running {
    node: Controller,
    client: Client,
    _dir: tempfile::TempDir,
}

/// Starts a single-node cluster and waits until it serves reads.
async fn start() -> Running {
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = Config::default();
    config.node.data_dir = dir.path().join("data");
    config.listen.client = "127.0.0.1:0".into();
    config.listen.peer = "127.0.0.1:0".into();
    config.listen.http = "127.0.0.1:0".into();
    let env = Env::production();
    init(&config, node::identity::Partitioning::fixed(2), &env).expect("init");
    let node = Controller::start(config, env).await.expect("starts");
    let address = node.client_address().to_owned();
    let mut client = Client::connect([address], None).await.expect("connects");
    WAIT.until_ok("the node serves reads", async || client.get("ready", None).await)
        .await;
    Running {
        node,
        client,
        _dir: dir,
    }
}

fn check<T>(response: Result<T, Error>, code: Code, text: &str) {
    match response {
        Err(Error::GRpcStatus(status)) => assert_eq!((status.code(), status.message()), (code, text)),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the request succeeded; expected error: {text}"),
    }
}

fn check_etcd<T>(response: Result<T, Error>, expected: status::EtcdError) {
    check(response, expected.code, expected.text);
}

fn revision(header: Option<&etcd_client::ResponseHeader>) -> i64 {
    header.expect("a header").revision()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_their_errors() {
    let running = start().await;
    let mut c = running.client.clone();
    let put = c.put("a", "1", None).await.expect("put");
    assert_eq!(revision(put.header()), 2);
    let header = put.header().expect("header");
    assert_eq!(header.member_id(), 1);
    assert!(header.cluster_id() != 0 && header.raft_term() > 0);
    let put = c
        .put("a", "2", Some(PutOptions::new().with_prev_key()))
        .await
        .expect("put");
    assert_eq!(put.prev_key().map(|kv| kv.value().to_vec()), Some(b"1".to_vec()));
    let got = c.get("a", None).await.expect("get");
    assert_eq!(
        (got.count(), got.kvs()[0].version(), got.kvs()[0].mod_revision()),
        (1, 2, 3)
    );
    let old = c
        .get("a", Some(GetOptions::new().with_revision(2).with_serializable()))
        .await
        .expect("get");
    assert_eq!(old.kvs()[0].value(), b"1");

    check_etcd(c.put("", "x", None).await, status::EMPTY_KEY);
    check_etcd(
        c.get("a", Some(GetOptions::new().with_revision(99))).await,
        status::FUTURE_REVISION,
    );
    check_etcd(
        c.put("a", "x", Some(PutOptions::new().with_ignore_value())).await,
        status::VALUE_PROVIDED,
    );
    check_etcd(
        c.put("no", "", Some(PutOptions::new().with_ignore_value())).await,
        status::KEY_NOT_FOUND,
    );
    check_etcd(
        c.put("a", "x", Some(PutOptions::new().with_lease(404))).await,
        status::LEASE_NOT_FOUND,
    );
    check_etcd(
        c.put("a", vec![0u8; 2 * 1024 * 1024], None).await,
        status::TOO_LARGE,
    );
    let twice = Txn::new().and_then([TxnOp::put("a", "1", None), TxnOp::put("a", "2", None)]);
    check_etcd(c.txn(twice).await, status::DUPLICATE_KEY);

    let done = c
        .compact(3, Some(CompactionOptions::new().with_physical()))
        .await
        .expect("compact");
    assert_eq!(revision(done.header()), 3);
    check_etcd(
        c.get("a", Some(GetOptions::new().with_revision(2))).await,
        status::COMPACTED,
    );
    check_etcd(c.compact(3, None).await, status::COMPACTED);
    check_etcd(c.compact(99, None).await, status::FUTURE_REVISION);
    let deleted = c
        .delete("a", Some(DeleteOptions::new().with_prev_key()))
        .await
        .expect("delete");
    assert_eq!((deleted.deleted(), deleted.prev_kvs().len()), (1, 1));
    running.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_and_read_only_transactions() {
    let running = start().await;
    let mut c = running.client.clone();
    let txn = Txn::new()
        .when([Compare::version("k", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("k", "1", None), TxnOp::get("k", None)])
        .or_else([TxnOp::get("k", None)]);
    let first = c.txn(txn.clone()).await.expect("txn");
    assert!(first.succeeded() && first.op_responses().len() == 2 && revision(first.header()) == 2);
    assert!(!c.txn(txn).await.expect("txn").succeeded());
    let read = Txn::new()
        .when([Compare::value("k", CompareOp::Equal, "1")])
        .and_then([TxnOp::get("k", None)]);
    let before = running.node.core().applied(space(&running).partition);
    let read = c.txn(read).await.expect("txn");
    assert!(read.succeeded() && revision(read.header()) == 2);
    assert_eq!(
        running.node.core().applied(space(&running).partition),
        before,
        "a read-only transaction must not be written to the log"
    );
    running.node.shutdown().await;
}

fn space(running: &Running) -> node::KeySpace {
    running.node.core().key_space("default").expect("exists")
}

#[tokio::test(flavor = "multi_thread")]
async fn leases() {
    let running = start().await;
    let mut c = running.client.clone();
    let granted = c
        .lease_grant(60, Some(LeaseGrantOptions::new().with_id(7)))
        .await
        .expect("grant");
    assert_eq!((granted.id(), granted.ttl()), (7, 60));
    check_etcd(
        c.lease_grant(60, Some(LeaseGrantOptions::new().with_id(7))).await,
        status::LEASE_EXISTS,
    );
    check_etcd(
        c.lease_grant(9_000_000_001, None).await,
        status::LEASE_TTL_TOO_LARGE,
    );
    check_etcd(c.lease_revoke(404).await, status::LEASE_NOT_FOUND);
    let own = c.lease_grant(60, None).await.expect("grant");
    assert!(own.id() > 0);
    c.put("l", "v", Some(PutOptions::new().with_lease(7)))
        .await
        .expect("put");
    let keys = Some(LeaseTimeToLiveOptions::new().with_keys());
    let ttl = c.lease_time_to_live(7, keys.clone()).await.expect("ttl");
    assert!(ttl.ttl() > 50 && ttl.granted_ttl() == 60 && ttl.keys() == [b"l".to_vec()]);
    let none = c.lease_time_to_live(404, keys).await.expect("ttl");
    assert_eq!((none.ttl(), none.granted_ttl()), (-1, 0));
    assert_eq!(c.leases().await.expect("leases").leases().len(), 2);

    let (mut keeper, mut responses) = c.lease_keep_alive(7).await.expect("keep alive");
    let stored = || {
        let space = space(&running);
        let replica = running.node.core().replica(space.partition).expect("a replica");
        let space = Space::from_wire(u32::from(space.slot.0), space.id.0).expect("a key space");
        lease::read(&*replica.view(), space, 7).expect("readable")
    };
    let first = stored();
    assert!(first.is_some_and(|lease| lease.covered));
    for _ in 0..20 {
        keeper.keep_alive().await.expect("sent");
    }
    for _ in 0..20 {
        let response = responses.message().await.expect("no error").expect("a response");
        assert_eq!((response.id(), response.ttl()), (7, 60));
    }
    assert_eq!(stored(), first, "only the first renewal is logged");
    // The first response for an unknown lease has a TTL of 0, which the client turns into an error.
    match c.lease_keep_alive(404).await {
        Err(Error::LeaseKeepAliveError(text)) => assert_eq!(text, "lease not found"),
        other => panic!("{other:?}"),
    }
    c.lease_revoke(7).await.expect("revoke");
    assert_eq!(c.get("l", None).await.expect("get").count(), 0);
    keeper.keep_alive().await.expect("sent");
    let response = responses.message().await.expect("no error").expect("a response");
    assert_eq!(response.ttl(), 0, "a revoked lease is not renewed from memory");
    running.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_and_members() {
    let running = start().await;
    let mut c = running.client.clone();
    c.put("a", "1", None).await.expect("put");
    let status = c.status().await.expect("status");
    assert!(status.version().starts_with("3.6.") && status.leader() == 1 && status.raft_term() > 0);
    assert!(status.db_size() > 0 && status.raft_index() > 0);
    let members = c.member_list().await.expect("members");
    assert_eq!(members.members().len(), 1);
    assert!(members.members()[0].client_urls()[0].starts_with("http://127.0.0.1:"));
    assert!(!members.members()[0].is_learner());
    let hash = c.hash_kv(0).await.expect("hash").hash();
    assert_eq!(c.hash_kv(2).await.expect("hash").hash(), hash);
    c.hash().await.expect("hash");
    c.defragment().await.expect("defragment succeeds as a no-op");
    let get = etcd_client::AlarmAction::Get;
    let alarms = c
        .alarm(get, etcd_client::AlarmType::None, None)
        .await
        .expect("alarms");
    assert!(alarms.alarms().is_empty());
    check_etcd(c.move_leader(99).await, status::BAD_TRANSFEREE);
    let refused = c
        .member_add(["http://127.0.0.1:1"], None)
        .await
        .expect_err("refused");
    let Error::GRpcStatus(status) = refused else {
        panic!("{refused}")
    };
    assert!(status.code() == Code::Unimplemented && status.message().contains("holdfast node"));
    let refused = c.auth_enable().await.expect_err("refused");
    let Error::GRpcStatus(status) = refused else {
        panic!("{refused}")
    };
    assert!(status.code() == Code::FailedPrecondition && status.message().contains("root user"));
    running.node.shutdown().await;
}

/// Returns a raw gRPC client, for requests that the etcd client cannot send.
async fn raw(running: &Running) -> tonic::client::Grpc<tonic::transport::Channel> {
    let address = format!("http://{}", running.node.client_address());
    let channel = tonic::transport::Channel::from_shared(address)
        .expect("an address")
        .connect()
        .await;
    let mut grpc = tonic::client::Grpc::new(channel.expect("connects"));
    grpc.ready().await.expect("ready");
    grpc
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_unknown_namespace() {
    use etcd_client::proto::{PbRangeRequest, PbRangeResponse};
    let running = start().await;
    let mut grpc = raw(&running).await;
    let mut request = tonic::Request::new(PbRangeRequest {
        key: b"k".to_vec(),
        ..PbRangeRequest::default()
    });
    request
        .metadata_mut()
        .insert(proto::metadata::NAMESPACE, MetadataValue::from_static("nowhere"));
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let codec = Messages::<PbRangeRequest, PbRangeResponse>::new();
    let status = grpc.unary(request, path, codec).await.expect_err("refused");
    assert_eq!(
        (status.code(), status.message()),
        (Code::NotFound, "namespace 'nowhere' does not exist")
    );
    running.node.shutdown().await;
}

/// A prost codec. The etcd client library does not export its own.
struct Messages<Q, A>(PhantomData<(Q, A)>);

impl<Q, A> Messages<Q, A> {
    fn new() -> Self {
        Messages(PhantomData)
    }
}

impl<Q: prost::Message + 'static, A: prost::Message + Default + 'static> tonic::codec::Codec
    for Messages<Q, A>
{
    type Encode = Q;
    type Decode = A;
    type Encoder = Self;
    type Decoder = Self;
    fn encoder(&mut self) -> Self {
        Messages::new()
    }
    fn decoder(&mut self) -> Self {
        Messages::new()
    }
}

impl<Q: prost::Message, A> tonic::codec::Encoder for Messages<Q, A> {
    type Item = Q;
    type Error = tonic::Status;
    fn encode(&mut self, item: Q, out: &mut tonic::codec::EncodeBuf<'_>) -> Result<(), tonic::Status> {
        item.encode(out)
            .map_err(|error| tonic::Status::internal(error.to_string()))
    }
}

impl<Q, A: prost::Message + Default> tonic::codec::Decoder for Messages<Q, A> {
    type Item = A;
    type Error = tonic::Status;
    fn decode(&mut self, from: &mut tonic::codec::DecodeBuf<'_>) -> Result<Option<A>, tonic::Status> {
        A::decode(from)
            .map(Some)
            .map_err(|error| tonic::Status::internal(error.to_string()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_accept_compressed_requests() {
    use etcd_client::proto::{PbWatchRequest, PbWatchRequestUnion, PbWatchResponse};
    let running = start().await;
    let mut grpc = raw(&running).await.send_compressed(CompressionEncoding::Gzip);
    let create = PbWatchRequestUnion::CreateRequest(Default::default());
    let request = PbWatchRequest {
        request_union: Some(create),
    };
    let requests = futures::StreamExt::chain(futures::stream::iter([request]), futures::stream::pending());
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let codec = Messages::<PbWatchRequest, PbWatchResponse>::new();
    let responses = grpc.streaming(tonic::Request::new(requests), path, codec).await;
    let created = responses.expect("opens").into_inner().message().await;
    assert!(created.expect("no error").expect("a response").created);
    running.node.shutdown().await;
}

async fn next(stream: &mut WatchStream) -> etcd_client::WatchResponse {
    let message = tokio::time::timeout(DEADLINE, stream.message())
        .await
        .expect("in time");
    message.expect("no error").expect("not ended")
}

#[tokio::test(flavor = "multi_thread")]
async fn watches() {
    let running = start().await;
    let mut c = running.client.clone();
    c.put("w/1", "a", None).await.expect("put");
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut stream = c.watch("w/", Some(options)).await.expect("watch");
    let created = next(&mut stream).await;
    assert!(created.created() && revision(created.header()) == 2);
    c.put("w/1", "b", None).await.expect("put");
    c.delete("w/1", None).await.expect("delete");
    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(next(&mut stream).await.events().to_vec());
    }
    assert_eq!(events[0].event_type(), EventType::Put);
    assert_eq!(
        events[0].prev_kv().map(|kv| kv.value().to_vec()),
        Some(b"a".to_vec())
    );
    assert_eq!(events[1].event_type(), EventType::Delete);
    assert_eq!(events[1].kv().map(etcd_client::KeyValue::mod_revision), Some(4));

    stream.request_progress().await.expect("sent");
    let progress = next(&mut stream).await;
    assert!(progress.watch_id() == -1 && revision(progress.header()) == 4 && progress.events().is_empty());

    let past = WatchOptions::new()
        .with_prefix()
        .with_start_revision(2)
        .with_watch_id(9);
    stream.watch("w/", Some(past)).await.expect("sent");
    assert!(next(&mut stream).await.created());
    let mut received = 0;
    while received < 3 {
        let response = next(&mut stream).await;
        assert_eq!(response.watch_id(), 9);
        received += response.events().len();
    }
    stream.cancel(9).await.expect("sent");
    assert!(next(&mut stream).await.canceled());

    c.compact(4, None).await.expect("compact");
    let compacted = WatchOptions::new().with_start_revision(3);
    stream.watch("w/1", Some(compacted)).await.expect("sent");
    assert!(next(&mut stream).await.created());
    let end = next(&mut stream).await;
    assert!(end.canceled() && end.compact_revision() == 4);
    running.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks() {
    let running = start().await;
    let mut c = running.client.clone();
    let lease = |id| Some(LockOptions::new().with_lease(id));
    for id in [1, 2] {
        c.lease_grant(60, Some(LeaseGrantOptions::new().with_id(id)))
            .await
            .expect("grant");
    }
    let first = c.lock("m", lease(1)).await.expect("lock");
    assert_eq!(first.key(), b"m/1");
    let again = c.lock("m", lease(1)).await.expect("a session may lock twice");
    assert_eq!(again.key(), first.key());
    let mut other = running.client.clone();
    let waiting = tokio::spawn(async move { other.lock("m", lease(2)).await });
    WAIT.until("the second client is queued", async || {
        c.get("m/2", None).await.expect("get").count() > 0
    })
    .await;
    assert!(!waiting.is_finished());
    c.unlock(first.key()).await.expect("unlock");
    let second = tokio::time::timeout(DEADLINE, waiting)
        .await
        .expect("in time")
        .expect("no panic");
    assert_eq!(second.expect("lock").key(), b"m/2");

    // A cancelled waiter's key is deleted.
    let mut other = running.client.clone();
    let waiting = tokio::spawn(async move { other.lock("m", lease(1)).await });
    // The key appears earlier, but a request that is cancelled before it waits leaves its key to the lease.
    WAIT.until("the waiter watches its predecessor", async || {
        let metrics = http_get(running.node.http_address(), "/metrics").await;
        metrics.contains("\nholdfast_watch_streams 1")
    })
    .await;
    assert_eq!(c.get("m/1", None).await.expect("get").count(), 1);
    waiting.abort();
    WAIT.until("the key of the cancelled request is deleted", async || {
        c.get("m/1", None).await.expect("get").count() == 0
    })
    .await;
    let unleased = c
        .lock("fresh", None)
        .await
        .expect("locks with an implicit session");
    assert!(unleased.key().starts_with(b"fresh/"));
    check(
        c.lock("m", lease(404)).await,
        Code::Unknown,
        status::LEASE_NOT_FOUND.text,
    );
    running.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn elections() {
    let running = start().await;
    let mut c = running.client.clone();
    for id in [1, 2] {
        c.lease_grant(60, Some(LeaseGrantOptions::new().with_id(id)))
            .await
            .expect("grant");
    }
    check(c.leader("e").await, Code::Unknown, "election: no leader");
    let mut observed = c.observe("e").await.expect("observe");
    let won = c.campaign("e", "one", 1).await.expect("campaign");
    let leader = won.leader().expect("a leader key").clone();
    assert_eq!((leader.key(), leader.lease()), (&b"e/1"[..], 1));
    // An observer is guaranteed to see every value only after its first message.
    let mut values = Vec::new();
    let first = tokio::time::timeout(DEADLINE, observed.message()).await;
    let first = first.expect("in time").expect("no error").expect("not ended");
    values.extend(first.kv().map(|kv| kv.value().to_vec()));
    let mut other = running.client.clone();
    let waiting = tokio::spawn(async move { other.campaign("e", "two", 2).await });
    let options = Some(ProclaimOptions::new().with_leader(leader.clone()));
    c.proclaim("still one", options.clone()).await.expect("proclaim");
    let now = c.leader("e").await.expect("leader");
    assert_eq!(
        now.kv().map(|kv| kv.value().to_vec()),
        Some(b"still one".to_vec())
    );
    WAIT.until("the second client is queued", async || {
        c.get("e/2", None).await.expect("get").count() > 0
    })
    .await;
    c.resign(Some(ResignOptions::new().with_leader(leader)))
        .await
        .expect("resign");
    let second = tokio::time::timeout(DEADLINE, waiting)
        .await
        .expect("in time")
        .expect("no panic");
    assert_eq!(second.expect("campaign").leader().map(|l| l.lease()), Some(2));
    check(
        c.proclaim("late", options).await,
        Code::Unknown,
        "election: not leader",
    );
    while values.last().is_none_or(|v| v != b"two") {
        let response = tokio::time::timeout(DEADLINE, observed.message())
            .await
            .expect("in time");
        let response = response.expect("no error").expect("not ended");
        values.extend(response.kv().map(|kv| kv.value().to_vec()));
    }
    assert_eq!(values, [&b"one"[..], b"still one", b"two"]);
    running.node.shutdown().await;
}
