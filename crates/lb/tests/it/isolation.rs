//! Tests of a load balancer that is cut off together with a primary.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use env::{Connection, Env, Net, NetListener};
use holdfast_client::v1;
use testkit::{MemoryNet, Wait, virtual_env};
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::tcp::{echo, is_open, next_byte};
use crate::world::{World, free_address};

/// Longer than the load balancer needs to notice anything.
const LONG: Wait = Wait::up_to(Duration::from_secs(45)).every(Duration::from_millis(500));

/// A network without a route to these addresses.
#[derive(Default)]
struct Partition(Mutex<BTreeSet<String>>);

#[tonic::async_trait]
impl Net for Partition {
    async fn connect(&self, address: &str, _: Duration) -> io::Result<Connection> {
        if self.0.lock().expect("lock").contains(address) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        MemoryNet::dial(address)
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        MemoryNet.listen(address).await
    }
}

/// A group whose primary is instance 1.
struct Fixture {
    world: World,
    partition: Arc<Partition>,
    servers: Vec<JoinSet<()>>,
    addresses: Vec<String>,
    listen: String,
}

impl Fixture {
    async fn start(size: u8) -> Fixture {
        let partition = Arc::new(Partition::default());
        let env = Env {
            net: partition.clone(),
            ..virtual_env()
        };
        let listen = free_address().await;
        let traffic = v1::Traffic {
            listeners: vec![v1::Listener {
                address: listen.clone(),
                role: "primary".to_owned(),
                component: "db".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut fixture = Fixture {
            world: World::with_env(0, traffic, env).await,
            partition,
            servers: Vec::new(),
            addresses: Vec::new(),
            listen,
        };
        for id in 1..=size {
            let address = free_address().await;
            fixture.servers.push(echo(id, address.clone()).await);
            fixture.addresses.push(address);
        }
        fixture.elect(1);
        fixture.world.wait_for_endpoints().await;
        fixture.world.wait_for_metric("listeners 2").await;
        fixture
    }

    fn elect(&self, primary: u64) {
        let endpoint = |(instance, address): (u64, &String)| v1::Endpoint {
            instance,
            address: address.clone(),
            component: "db".to_owned(),
            role: if instance == primary { "primary" } else { "replica" }.to_owned(),
            ..Default::default()
        };
        let endpoints = (1..).zip(&self.addresses).map(endpoint).collect();
        self.world.cluster.publish(|change| change.endpoints = endpoints);
    }

    /// Makes exactly these instances unreachable.
    fn cut_off(&self, instances: &[usize]) {
        let addresses = instances.iter().map(|id| self.addresses[id - 1].clone());
        *self.partition.0.lock().expect("lock") = addresses.collect();
    }

    /// Returns the address of the controller.
    fn stop_controller(&mut self) -> String {
        self.world.cluster.isolated.cancel();
        self.world.controller.take().expect("it runs").address.clone()
    }

    async fn open(&self, expected: u8) -> Connection {
        let mut connection = MemoryNet::dial(&self.listen).expect("connected");
        assert_eq!(next_byte(&mut connection).await, Some(expected));
        connection
    }
}

async fn stays_open(connection: &mut Connection) -> bool {
    let closed = LONG.retry(async || {
        if is_open(connection).await {
            Err(())
        } else {
            Ok(())
        }
    });
    closed.await.is_err()
}

#[tokio::test(start_paused = true)]
async fn primary_is_withdrawn_while_neither_a_controller_nor_a_replica_responds() {
    let mut fixture = Fixture::start(3).await;
    let mut connection = fixture.open(1).await;
    fixture.stop_controller();
    fixture.cut_off(&[2, 3]);
    assert!(!stays_open(&mut connection).await);
    let _queued = MemoryNet::dial(&fixture.listen).expect("connected");
    fixture.world.wait_for_metric("tcp_queued 1").await;

    fixture.cut_off(&[2]);
    let is_served = async || {
        let mut connection = MemoryNet::dial(&fixture.listen).expect("connected");
        timeout(Duration::from_secs(1), connection.read_u8())
            .await
            .is_ok_and(|id| id.ok() == Some(1))
    };
    LONG.until("the primary is restored", is_served).await;
}

#[tokio::test(start_paused = true)]
async fn controllers_name_the_primary_when_the_partition_heals() {
    for primary in [1, 2] {
        let mut fixture = Fixture::start(3).await;
        let mut connection = fixture.open(1).await;
        let address = fixture.stop_controller();
        fixture.cut_off(&[2, 3]);
        assert!(!stays_open(&mut connection).await);
        fixture.world.cluster.isolated = Default::default();
        fixture.elect(primary.into());
        fixture.cut_off(&[]);
        let _controller = fixture.world.cluster.serve_at(&MemoryNet, &address).await;
        fixture.world.wait_for_endpoints().await;
        let mut connection = fixture.open(primary).await;
        fixture.cut_off(&[1, 2, 3]);
        assert!(stays_open(&mut connection).await);
    }
}

#[tokio::test(start_paused = true)]
async fn primary_stays_through_lesser_failures() {
    // The group's size, the instances that are unreachable, and whether the controller is too.
    let cases: [(u8, &[usize], bool); 4] = [
        (3, &[2, 3], false),
        (3, &[2], true),
        (3, &[], true),
        (2, &[2], true),
    ];
    for (size, unreachable, stops_controller) in cases {
        let mut fixture = Fixture::start(size).await;
        let mut connection = fixture.open(1).await;
        // A host that refuses connections is reachable.
        fixture.servers.truncate(1);
        fixture.cut_off(unreachable);
        if stops_controller {
            fixture.stop_controller();
        }
        assert!(stays_open(&mut connection).await, "{size} {unreachable:?}");
    }
}
