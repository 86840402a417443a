//! Tests of load reports for the autoscaler and for gates on traffic.

use holdfast_client::v1;
use hyper::Method;
use testkit::{MemoryNet, eventually};
use tokio::io::AsyncWriteExt;

use crate::world::World;

#[tokio::test(start_paused = true)]
async fn all_requests_are_reported_once() {
    let world = World::new(2, v1::Traffic::default()).await;
    for _ in 0..25 {
        assert_eq!(world.get("/").await.0, 200);
    }
    let reports = || world.cluster.reports.lock().expect("lock").clone();
    eventually("all requests are reported", || {
        reports().iter().map(|report| report.requests).sum::<u64>() >= 25
    })
    .await;
    let sum = |field: fn(&v1::LoadReport) -> u64| reports().iter().map(field).sum::<u64>();
    assert_eq!(
        (sum(|report| report.requests), sum(|report| report.answered)),
        (25, 25)
    );
    assert!(sum(|report| report.latency_us) > 0 && reports().iter().all(|report| report.reporter == "lb-1"));
}

/// Gives each instance the version at its index.
async fn set_versions(world: &World, versions: &[u64]) {
    let set = |change: &mut v1::EndpointsChange| {
        for (endpoint, version) in change.endpoints.iter_mut().zip(versions) {
            endpoint.version = *version;
        }
    };
    world.publish_and_wait(set).await;
}

/// The sum of all reports for a version.
fn reported(world: &World, version: u64) -> v1::VersionLoad {
    let mut sum = v1::VersionLoad::default();
    let reports = world.cluster.reports.lock().expect("lock");
    for load in reports.iter().filter_map(|report| report.versions.get(&version)) {
        sum.requests += load.requests;
        sum.errors += load.errors;
        sum.latency_us += load.latency_us;
    }
    sum
}

/// Waits for two more reports, so that anything counted twice would show, and returns a version's requests and errors.
async fn settled(world: &World, version: u64) -> (u64, u64) {
    for _ in 0..2 {
        let count = || world.cluster.reports.lock().expect("lock").len();
        let before = count();
        eventually("another report arrives", || count() > before).await;
    }
    let load = reported(world, version);
    (load.requests, load.errors)
}

#[tokio::test(start_paused = true)]
async fn server_errors_and_broken_connections_count_for_the_version() {
    let world = World::new(1, v1::Traffic::default()).await;
    set_versions(&world, &[4]).await;
    assert_eq!(world.get("/").await.0, 200);
    assert_eq!(world.get("/full").await.0, 503);
    assert_eq!(world.send(Method::POST, "/break", "").await.0, 502);
    assert_eq!(settled(&world, 4).await, (3, 2));
    assert!(reported(&world, 4).latency_us > 0);
}

#[tokio::test(start_paused = true)]
async fn refused_connection_is_an_error_although_the_retry_succeeds() {
    let mut world = World::new(2, v1::Traffic::default()).await;
    set_versions(&world, &[1, 2]).await;
    world.instances.pop().expect("two instances").kill().await;
    for _ in 0..10 {
        assert_eq!(world.get("/").await.0, 200);
    }
    assert_eq!(settled(&world, 1).await, (10, 0));
    let dead = reported(&world, 2);
    assert!(dead.errors > 0 && dead.errors == dead.requests, "{dead:?}");
}

#[tokio::test(start_paused = true)]
async fn request_counts_for_the_version_at_its_start() {
    let world = World::new(1, v1::Traffic::default()).await;
    set_versions(&world, &[1]).await;
    let instance = &world.instances[0];
    let change_version = async {
        eventually("the request arrives", || !instance.requests().is_empty()).await;
        set_versions(&world, &[2]).await;
        instance.state.release.notify_one();
    };
    let (response, ()) = tokio::join!(world.get("/wait"), change_version);
    assert_eq!(response.0, 200);
    assert_eq!(world.get("/full").await.0, 503);
    assert_eq!(instance.connections(), 1, "the connection is kept");
    assert_eq!(settled(&world, 1).await, (1, 0));
    assert_eq!(settled(&world, 2).await, (1, 1));
}

#[tokio::test(start_paused = true)]
async fn client_that_goes_away_is_no_error() {
    let world = World::new(1, v1::Traffic::default()).await;
    set_versions(&world, &[1]).await;
    let instance = &world.instances[0];
    let mut client = MemoryNet::dial(&world.address).expect("it listens");
    let partial = b"POST /wait HTTP/1.1\r\nhost: web\r\ncontent-length: 100\r\n\r\nhalf";
    client.write_all(partial).await.expect("written");
    eventually("the request arrives", || !instance.requests().is_empty()).await;
    drop(client);
    assert_eq!(world.get("/").await.0, 200);
    assert_eq!(settled(&world, 1).await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn request_that_a_client_gives_up_on_is_an_error() {
    let world = World::new(1, v1::Traffic::default()).await;
    set_versions(&world, &[1]).await;
    let timeout = std::time::Duration::from_secs(2);
    assert!(tokio::time::timeout(timeout, world.get("/wait")).await.is_err());
    eventually("it is reported", || reported(&world, 1).errors == 1).await;
    assert!(reported(&world, 1).latency_us >= 1_000_000);
}
