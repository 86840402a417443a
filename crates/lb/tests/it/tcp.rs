//! Tests of TCP listeners: routing by role, failover, queueing and changes of the listeners.

use env::{Connection, Net};
use holdfast_client::v1;
use testkit::{MemoryNet, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::world::{TIMEOUT, World, free_address};

/// A server that sends its id, echoes until the client's stream ends, and then sends a dot.
pub async fn echo(id: u8, address: String) -> JoinSet<()> {
    let mut listener = MemoryNet.listen(&address).await.expect("a free port");
    JoinSet::from_iter([async move {
        let mut connections = JoinSet::new();
        while let Ok(connection) = listener.accept().await {
            connections.spawn(async move {
                let (mut read, mut write) = tokio::io::split(connection);
                write.write_u8(id).await?;
                tokio::io::copy(&mut read, &mut write).await?;
                write.write_u8(b'.').await
            });
        }
    }])
}

/// Shard 0 of component `db` has the primary 1 and the replicas 2 and 3. Shard 1 has the primary 4.
struct Fixture {
    world: World,
    servers: Vec<JoinSet<()>>,
    /// The addresses of the listeners for shard 0's primary, its replicas and any of its instances, and for
    /// shard 1's primary.
    listen: [String; 4],
}

impl Fixture {
    async fn start() -> Fixture {
        let world = World::new(0, v1::Traffic::default()).await;
        let mut servers = Vec::new();
        let mut endpoints = Vec::new();
        let mut listeners = Vec::new();
        for (id, shard, role) in [
            (1, 0, "primary"),
            (2, 0, "replica"),
            (3, 0, "replica"),
            (4, 1, "primary"),
        ] {
            let address = free_address().await;
            servers.push(echo(id, address.clone()).await);
            endpoints.push(v1::Endpoint {
                instance: id.into(),
                component: "db".to_owned(),
                shard,
                role: role.to_owned(),
                addresses: [("data".to_owned(), address)].into(),
                ..Default::default()
            });
            listeners.push(v1::Listener {
                address: free_address().await,
                role: if id == 3 { "" } else { role }.to_owned(),
                port: "data".to_owned(),
                component: "db".to_owned(),
                shard,
            });
        }
        let listen = std::array::from_fn(|index| listeners[index].address.clone());
        let fixture = Fixture {
            world,
            servers,
            listen,
        };
        fixture.change(|change| change.endpoints = endpoints).await;
        fixture
            .change_traffic(|traffic| traffic.listeners = listeners)
            .await;
        fixture.world.wait_for_metric("listeners 5").await;
        fixture
    }

    async fn change(&self, change: impl FnOnce(&mut v1::EndpointsChange)) {
        self.world.publish_and_wait(change).await;
    }

    async fn change_traffic(&self, change: impl FnOnce(&mut v1::Traffic)) {
        self.change(|all| change(all.traffic.get_or_insert_default()))
            .await;
    }

    async fn connect(&self, listener: usize) -> Connection {
        MemoryNet::dial(&self.listen[listener]).expect("connected")
    }

    /// Also returns the id of the server.
    async fn open(&self, listener: usize) -> (Connection, u8) {
        let mut connection = self.connect(listener).await;
        let id = next_byte(&mut connection).await.expect("an id");
        (connection, id)
    }
}

/// Returns `None` if the connection is closed.
pub async fn next_byte(connection: &mut Connection) -> Option<u8> {
    timeout(TIMEOUT, connection.read_u8())
        .await
        .expect("in time")
        .ok()
}

pub async fn is_open(connection: &mut Connection) -> bool {
    connection.write_u8(b'?').await.is_ok() && next_byte(connection).await == Some(b'?')
}

#[tokio::test(start_paused = true)]
async fn routes_by_shard_and_role_to_the_fewest_connections() {
    let fixture = Fixture::start().await;
    let (_busy, busy) = fixture.open(1).await;
    let (_other, other) = fixture.open(1).await;
    assert_eq!((busy.min(other), busy.max(other)), (2, 3));
    assert_eq!(fixture.open(2).await.1, 1);
    assert_eq!(fixture.open(0).await.1, 1);
    assert_eq!(fixture.open(3).await.1, 4);
}

#[tokio::test(start_paused = true)]
async fn large_streams_and_half_close_are_forwarded() {
    let fixture = Fixture::start().await;
    let (mut read, mut write) = tokio::io::split(fixture.open(0).await.0);
    let sent: Vec<u8> = (0..4_000_000_u32).map(|index| (index % 251) as u8).collect();
    let send = async {
        write.write_all(&sent).await?;
        write.shutdown().await
    };
    let mut received = Vec::new();
    let both = async { tokio::try_join!(send, read.read_to_end(&mut received)) };
    timeout(TIMEOUT, both).await.expect("in time").expect("no error");
    assert!(received.pop() == Some(b'.') && received == sent);
    fixture.world.wait_for_metric("connections 0").await;
}

#[tokio::test(start_paused = true)]
async fn failover_closes_old_connections_and_releases_queued_ones() {
    let fixture = Fixture::start().await;
    let (mut any, _) = fixture.open(2).await;
    let (mut old, _) = fixture.open(0).await;
    let (mut other_shard, _) = fixture.open(3).await;
    fixture.change(|change| change.endpoints[0].role.clear()).await;
    assert_eq!(next_byte(&mut old).await, None);
    fixture
        .world
        .wait_for_metric(r#"tcp_closed_total{reason="role_changed"} 1"#)
        .await;

    let mut queued = fixture.connect(0).await;
    let mut impatient = fixture.connect(0).await;
    queued.write_u8(b'q').await.expect("written");
    impatient.write_u8(b'i').await.expect("written");
    fixture.world.wait_for_metric("tcp_queued 2").await;
    drop(impatient);
    fixture
        .world
        .wait_for_metric(r#"tcp_closed_total{reason="abandoned"} 1"#)
        .await;
    fixture
        .change(|change| change.endpoints[2].role = "primary".to_owned())
        .await;
    assert_eq!(next_byte(&mut queued).await, Some(3));
    assert_eq!(next_byte(&mut queued).await, Some(b'q'));
    assert!(is_open(&mut any).await && is_open(&mut other_shard).await);

    // The controllers learn of a local restart late, when connections already lead to the new process.
    fixture
        .change(|change| change.endpoints[2].incarnation += 1)
        .await;
    assert!(is_open(&mut queued).await);
    fixture
        .change(|change| change.endpoints[2].addresses = change.endpoints[1].addresses.clone())
        .await;
    assert_eq!(next_byte(&mut queued).await, None);
}

#[tokio::test(start_paused = true)]
async fn draining_instance_keeps_its_connections_until_it_is_removed() {
    let fixture = Fixture::start().await;
    fixture.change(|change| change.endpoints[1].draining = true).await;
    let (mut replica, id) = fixture.open(1).await;
    assert_eq!((id, fixture.open(1).await.1), (3, 3));
    fixture.change(|change| change.endpoints[0].draining = true).await;
    let (mut any, id) = fixture.open(2).await;
    assert_eq!(id, 3);
    fixture.change(|change| change.endpoints[2].draining = true).await;
    assert!(is_open(&mut replica).await && is_open(&mut any).await);
    fixture.change(|change| drop(change.endpoints.remove(2))).await;
    assert_eq!(
        (next_byte(&mut replica).await, next_byte(&mut any).await),
        (None, None)
    );
}

#[tokio::test(start_paused = true)]
async fn refused_connections_move_on_or_wait_within_the_queue_limits() {
    let mut fixture = Fixture::start().await;
    fixture.servers[0].shutdown().await;
    fixture.servers[1].shutdown().await;
    for _ in 0..3 {
        assert_eq!(fixture.open(1).await.1, 3);
    }
    fixture.change_traffic(|traffic| traffic.held = 1).await;
    let mut queued = fixture.connect(0).await;
    fixture.world.wait_for_metric("tcp_queued 1").await;
    assert_eq!(next_byte(&mut fixture.connect(0).await).await, None);
    fixture
        .world
        .wait_for_metric(r#"tcp_closed_total{reason="queue_full"} 1"#)
        .await;
    let address = fixture.world.cluster.endpoints.borrow().endpoints[0].addresses["data"].clone();
    let _restarted = echo(9, address).await;
    assert_eq!(next_byte(&mut queued).await, Some(9));

    fixture.change_traffic(|traffic| traffic.held_ms = 1).await;
    fixture.change(|change| change.endpoints.clear()).await;
    assert_eq!(next_byte(&mut fixture.connect(0).await).await, None);
    fixture
        .world
        .wait_for_metric(r#"tcp_closed_total{reason="no_instance"} 1"#)
        .await;
}

#[tokio::test(start_paused = true)]
async fn listeners_follow_the_service_and_a_failed_bind_is_retried() {
    let mut fixture = Fixture::start().await;
    let address = free_address().await;
    let occupant = MemoryNet.listen(&address).await.expect("a free port");
    let change = |traffic: &mut v1::Traffic| {
        traffic.listeners[0].shard = 1;
        traffic.listeners[1].address = address.clone();
    };
    fixture.change_traffic(change).await;
    fixture.world.wait_for_metric("listeners_failed 1").await;
    let reasons = fixture.world.monitor().not_ready_reasons();
    assert!(
        reasons[0].starts_with(&format!("cannot listen on {address}: ")),
        "{reasons:?}"
    );
    assert_eq!(fixture.open(0).await.1, 4);
    assert!(MemoryNet::dial(&fixture.listen[1]).is_err());

    drop(occupant);
    fixture.world.wait_for_metric("listeners_failed 0").await;
    fixture.listen[1] = address;
    assert!([2, 3].contains(&fixture.open(1).await.1));
}

#[tokio::test(start_paused = true)]
async fn restarts_from_the_cache_without_a_controller_or_an_http_address() {
    let mut fixture = Fixture::start().await;
    let file = fixture.world.data().join("endpoints");
    let address = fixture.listen[0].clone();
    let is_written = || String::from_utf8_lossy(&std::fs::read(&file).unwrap_or_default()).contains(&address);
    eventually("the cache is written", is_written).await;
    fixture.world.controller = None;
    fixture.world.kill().await;
    fixture.world.address = address;
    fixture.world.start(None).await;
    fixture.world.wait_for_metric("listeners 4").await;
    assert_eq!(fixture.open(0).await.1, 1);
    assert_eq!(fixture.world.monitor().not_ready_reasons(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_open_connection_does_not_block_shutdown() {
    let mut fixture = Fixture::start().await;
    fixture
        .change_traffic(|traffic| traffic.drain_ms = Some(10))
        .await;
    let (mut connection, _) = fixture.open(0).await;
    let balancer = fixture.world.balancer.as_mut().expect("it runs");
    balancer.stop.cancel();
    assert!(matches!(
        timeout(TIMEOUT, &mut balancer.task).await,
        Ok(Ok(Ok(())))
    ));
    assert_eq!(next_byte(&mut connection).await, None);
}
