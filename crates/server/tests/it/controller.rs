//! Tests of startup, cluster formation, forwarding and restarts.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use env::Env;
use node::StartError;
use node::identity::DataDir;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use server::{Config, Controller, init};
use testkit::Wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::Code;
use types::PartitionId;

pub const WAIT: Wait = Wait::up_to(Duration::from_secs(60)).every(Duration::from_millis(20));

pub fn config(dir: &Path, n: usize) -> Config {
    let mut config = Config::default();
    config.node.data_dir = dir.join(format!("node-{n}"));
    config.listen.client = "127.0.0.1:0".into();
    config.listen.peer = "127.0.0.1:0".into();
    config.listen.http = "127.0.0.1:0".into();
    config.limits.disk_reserve_bytes = 16 << 20;
    config
}

/// Starts a controller again. Its stores stay locked until the runtime has dropped the tasks that the shutdown
/// aborted.
async fn restart(config: &Config) -> Controller {
    let start = async || match Controller::start(config.clone(), Env::production()).await {
        Err(StartError::Storage(error)) if error.source.kind() == ErrorKind::ResourceBusy => Err(error),
        started => Ok(started.expect("started again")),
    };
    WAIT.until_ok("the stores are unlocked", start).await
}

/// Writes a key, and retries if an election leaves the outcome unknown.
async fn put(client: &etcd_client::Client, key: &str, value: &str) {
    WAIT.until("the key is written", async || {
        match client.kv_client().put(key, value, None).await {
            Err(etcd_client::Error::GRpcStatus(status))
                if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) =>
            {
                false
            }
            written => {
                written.expect("written");
                true
            }
        }
    })
    .await;
}

async fn status(node: &Controller) -> v1::StatusResponse {
    let mut client = ClusterClient::connect(format!("http://{}", node.client_address()))
        .await
        .expect("connects");
    client
        .status(v1::StatusRequest {})
        .await
        .expect("responds")
        .into_inner()
}

async fn ready(node: &Controller, nodes: u32, partitions: u32) {
    WAIT.until("all partitions are healthy", async || {
        let status = status(node).await;
        status.nodes == nodes
            && status.partitions == partitions + 1
            && status.partitions_with_leader == partitions + 1
            && status.partitions_under_replicated == 0
    })
    .await;
}

/// Returns the whole HTTP response.
#[expect(clippy::disallowed_methods, reason = "the test is a client of the real port")]
pub async fn http_get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connects");
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sends");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("reads");
    response
}

async fn etcd(node: &Controller) -> etcd_client::Client {
    etcd_client::Client::connect([node.client_address()], None)
        .await
        .expect("connects")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_serves_and_keeps_its_state() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let config = config(dir.path(), 1);
    init(
        &config,
        node::identity::Partitioning::fixed(4),
        &Env::production(),
    )
    .expect("initialised");
    let node = Controller::start(config.clone(), Env::production())
        .await
        .expect("started");
    ready(&node, 1, 4).await;
    etcd(&node).await.put("a", "1", None).await.expect("written");
    let second = Controller::start(config.clone(), Env::production())
        .await
        .err()
        .expect("refused")
        .to_string();
    assert!(second.contains("in use by another process"), "{second}");
    node.shutdown().await;

    let node = restart(&config).await;
    ready(&node, 1, 4).await;
    let got = etcd(&node).await.get("a", None).await.expect("read");
    assert_eq!(got.kvs()[0].value(), b"1");
    let home = node.core().key_space("default").expect("known").partition;
    let state = machine::record::state::read(&*node.core().replica(home).expect("here").view());
    assert_eq!(state.expect("read").format, machine::command::BATCH_FORMAT);
    let metrics = http_get(node.http_address(), "/metrics").await;
    assert!(
        metrics.contains("holdfast_partition_applied{partition=\"0\"}"),
        "{metrics}"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_form_a_cluster_balance_leaders_and_forward() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let first = config(dir.path(), 1);
    init(&first, node::identity::Partitioning::fixed(8), &Env::production()).expect("initialised");
    let first = Controller::start(first, Env::production())
        .await
        .expect("started");
    let peer = until_peer(&first).await;
    let mut nodes = vec![first];
    for n in 2..=3 {
        let mut config = config(dir.path(), n);
        config.cluster.join = vec![peer.clone()];
        nodes.push(
            Controller::start(config, Env::production())
                .await
                .expect("joined"),
        );
    }
    let started = Instant::now();
    for node in &nodes {
        ready(node, 3, 8).await;
    }
    println!("formed in {:?}", started.elapsed());
    WAIT.until("leaders are balanced", async || {
        let mut client = ClusterClient::connect(format!("http://{}", nodes[0].client_address()))
            .await
            .expect("connects");
        let response = client
            .list_nodes(v1::ListNodesRequest {})
            .await
            .expect("responds")
            .into_inner();
        response.nodes.iter().all(|node| node.leaders >= 2)
    })
    .await;
    println!("balanced in {:?}", started.elapsed());
    for (n, node) in nodes.iter().enumerate() {
        let mut client = etcd(node).await;
        for i in 0..20 {
            put(&client, &format!("key-{i}"), &format!("{n}-{i}")).await;
            let got = client.get(format!("key-{i}"), None).await.expect("read");
            let fresh = got.kvs()[0].value() == format!("{n}-{i}").as_bytes();
            assert!(fresh, "a stale read of {n}-{i}: {got:?}");
        }
    }
    for partition in 0..=8 {
        let mut client = ClusterClient::connect(format!("http://{}", nodes[1].client_address()))
            .await
            .expect("connects");
        let request = v1::CheckConsistencyRequest { partition };
        let response = client
            .check_consistency(request)
            .await
            .expect("responds")
            .into_inner();
        assert!(response.equal, "{response:?}");
    }
    for node in nodes {
        node.shutdown().await;
    }
}

/// Waits until a single-node cluster is bootstrapped, and returns the node's peer address.
async fn until_peer(node: &Controller) -> String {
    WAIT.until("the cluster is bootstrapped", async || {
        !node.core().map().nodes.is_empty()
    })
    .await;
    node.core().map().nodes[0].peer_address.clone()
}

fn replica_dirs(config: &Config, partition: u32) -> Vec<String> {
    let dir = storage::partitions_path(&config.node.data_dir).join(partition.to_string());
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_deletes_leftovers_of_a_removed_replica() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let config = config(dir.path(), 1);
    init(
        &config,
        node::identity::Partitioning::fixed(2),
        &Env::production(),
    )
    .expect("initialised");
    let node = Controller::start(config.clone(), Env::production())
        .await
        .expect("started");
    ready(&node, 1, 2).await;
    let partition = PartitionId(2);
    let replica = node.core().replica(partition).expect("open").replica_id();
    node.shutdown().await;
    assert!(!replica_dirs(&config, 2).is_empty());
    let data = DataDir::lock(&config.node.data_dir).expect("locked");
    data.add_tombstone(replica).expect("written");
    drop(data);

    let node = restart(&config).await;
    WAIT.until("the other replicas are open", async || {
        node.core().replica(PartitionId(1)).is_some()
    })
    .await;
    assert!(node.core().replica(partition).is_none());
    assert_eq!(replica_dirs(&config, 2), Vec::<String>::new());
    let opened = node.core().raft().open(partition, replica).await;
    assert!(matches!(opened, Err(raft::RaftError::Removed(_))));
    node.shutdown().await;
}

/// A transient disk error must not cause the meta replica to be replaced. During bootstrap the same error
/// makes startup fail, so the test first waits for bootstrap to finish.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opening_the_meta_replica_is_retried() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let config = config(dir.path(), 1);
    init(
        &config,
        node::identity::Partitioning::fixed(2),
        &Env::production(),
    )
    .expect("initialised");
    let node = Controller::start(config.clone(), Env::production())
        .await
        .expect("started");
    ready(&node, 1, 2).await;
    let bootstrapped = async || !config.node.data_dir.join("first").exists();
    WAIT.until("bootstrap has finished", bootstrapped).await;
    node.shutdown().await;
    let meta = storage::partitions_path(&config.node.data_dir).join("0");
    let marker = meta.join("1.current");
    let aside = meta.join("aside");
    std::fs::rename(&marker, &aside).expect("moved");
    // A link to a directory is unreadable, and one rename replaces it, so no retry finds the marker missing.
    std::os::unix::fs::symlink(".", &marker).expect("linked");

    let node = restart(&config).await;
    assert!(node.core().replica(PartitionId::META).is_none());
    std::fs::rename(&aside, &marker).expect("moved back");
    ready(&node, 1, 2).await;
    node.shutdown().await;
}
