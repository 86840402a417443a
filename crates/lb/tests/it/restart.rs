//! Tests that a restarted load balancer serves immediately, from its cache or from any controller.

use std::time::Duration;

use holdfast_client::v1;
use tokio::time::Instant;

use crate::world::{World, wait_until};

/// Maximum time from startup to the first response.
const STARTUP_LIMIT: Duration = Duration::from_millis(200);

/// Restarts the load balancer until one restart is fast enough, to tolerate a briefly busy machine.
async fn assert_fast_restart(world: &mut World, listen: Option<String>, before: impl AsyncFn(&World)) {
    let mut durations = Vec::new();
    while durations.len() < 10 {
        world.kill().await;
        before(world).await;
        let started = Instant::now();
        world.start(listen.clone()).await;
        assert_eq!(world.get("/").await, (200, "1".to_owned()));
        durations.push(started.elapsed());
        if durations.last() < Some(&STARTUP_LIMIT) {
            return;
        }
    }
    panic!("it took {durations:?}");
}

#[tokio::test]
async fn restarts_without_a_controller() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    // The listen address comes from the service, so the restart needs no override.
    let traffic = v1::Traffic {
        listen: vec![world.address.clone()],
        ..Default::default()
    };
    world.cluster.publish(|change| change.traffic = Some(traffic));
    let (file, address) = (world.data().join("endpoints"), world.address.clone());
    let is_written = || {
        let written = std::fs::read(&file).unwrap_or_default();
        written
            .windows(address.len())
            .any(|part| part == address.as_bytes())
    };
    wait_until("the cache is written", is_written).await;
    world.controller = None;
    assert_fast_restart(&mut world, None, async |_| {}).await;
}

#[tokio::test]
async fn restarts_without_a_cache() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    let listen = Some(world.address.clone());
    assert_fast_restart(&mut world, listen, async |world| {
        // A cache write that was in flight can still add a file, which fails the removal.
        wait_until("the cache is wiped", || {
            std::fs::remove_dir_all(world.data()).is_ok()
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn listeners_follow_the_service_definition() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    let other_address = crate::world::free_address().await;
    let listen = |address: &str| v1::Traffic {
        listen: vec![address.to_owned()],
        ..Default::default()
    };
    world
        .cluster
        .publish(|change| change.traffic = Some(listen(&world.address)));
    world.start(None).await;
    assert_eq!(world.get("/").await.0, 200);
    world
        .cluster
        .publish(|change| change.traffic = Some(listen(&other_address)));
    let before = std::mem::replace(&mut world.address, other_address);
    let limit = Instant::now() + crate::world::TIMEOUT;
    while env::Net::connect(&env::TcpNet, &world.address, STARTUP_LIMIT)
        .await
        .is_err()
        || env::Net::connect(&env::TcpNet, &before, STARTUP_LIMIT)
            .await
            .is_ok()
    {
        assert!(Instant::now() < limit, "the listener did not move");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert_eq!(world.get("/").await.0, 200);
}
