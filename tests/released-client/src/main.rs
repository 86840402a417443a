//! A program written against the released `holdfast-client`. Usage: `released-client ENDPOINT`.
//!
//! If it stops compiling, so do users' programs: restore the item in the client instead of editing this crate.
//! The modules name the public items, and this file makes real calls. `tests/compat` runs it against a new cluster.

mod items;
mod messages;
mod methods;

use std::time::Duration;

use holdfast_client::{
    Client, ErrorKind, NewNamespace, NewSnapshot, Options, PartitionId, ServiceName, Spread, connect_kv,
    ignore_not_found, v1,
};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const NAMESPACE: &str = "team-a";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let endpoint = std::env::args().nth(1).ok_or("usage: released-client ENDPOINT")?;
    let options = Options {
        timeout: Duration::from_secs(30),
        spread: Spread::RoundRobin,
        ..Options::default()
    };
    let client = Client::new([endpoint.as_str()], options)?;
    cluster(&client).await?;
    keys(&client, &endpoint).await?;
    let queue = ServiceName::new(NAMESPACE, "queue");
    services(&client, &queue).await?;
    jobs(&client, &queue).await?;
    snapshots(&client).await
}

async fn cluster(client: &Client) -> Outcome {
    assert_eq!(client.status().await?.nodes, 1);
    assert_eq!(client.nodes().await?.len(), 1);
    assert_eq!(client.watch_map().next().await?.nodes.len(), 1);
    assert!(client.check_consistency(PartitionId::META).await?.equal);
    assert_eq!(client.partitions(&[PartitionId::META]).await?.len(), 1);
    let namespace = client.put_namespace(NewNamespace::named(NAMESPACE)).await?;
    assert_eq!(namespace.name, NAMESPACE);
    let again = NewNamespace {
        create_only: true,
        ..NewNamespace::named(NAMESPACE)
    };
    let rejection = client.put_namespace(again).await.err();
    assert_eq!(rejection.map(|error| error.kind), Some(ErrorKind::Refused));
    Ok(())
}

async fn keys(client: &Client, endpoint: &str) -> Outcome {
    let mut writer = client.kv(NAMESPACE).await?;
    writer.put("greeting", "hello", None).await?;
    let mut reader = connect_kv([endpoint], NAMESPACE, Options::default()).await?;
    let response = reader.get("greeting", None).await?;
    let stored = response.kvs().first().ok_or("the key is missing")?;
    assert_eq!(stored.value_str()?, "hello");
    Ok(())
}

async fn services(client: &Client, queue: &ServiceName) -> Outcome {
    assert!(ignore_not_found(client.service(queue).await)?.is_none());
    let launch = v1::Launch {
        driver: "queue".to_owned(),
        ..Default::default()
    };
    let spec = v1::Spec {
        launch: Some(launch),
        external: true,
        ..Default::default()
    };
    let request = v1::ApplyServiceRequest {
        namespace: queue.namespace.clone(),
        name: queue.name.clone(),
        spec: Some(spec),
        ..Default::default()
    };
    assert_eq!(client.apply_service(request).await?.version, 1);
    client.scale_service(queue, Some(3)).await?;
    client.set_service_state(queue, v1::Desired::Running).await?;
    let mut changes = client.watch_service(queue).await?;
    let view = changes.next().await?.ok_or("the watch ended")?;
    assert_eq!(view.service.and_then(|service| service.scaled), Some(3));
    Ok(())
}

async fn jobs(client: &Client, queue: &ServiceName) -> Outcome {
    let submitted = client.submit_job(queue, "token", "data").await?;
    let claimed = client.claim_job(queue, "worker", 0, 30_000).await?;
    assert_eq!(claimed.map(|job| job.id), Some(submitted.id));
    let report = v1::TellJobRequest {
        namespace: queue.namespace.clone(),
        name: queue.name.clone(),
        job: submitted.id,
        worker: "worker".to_owned(),
        state: v1::JobState::JobDone as i32,
        ..Default::default()
    };
    assert_eq!(client.report_job(report).await?.state(), v1::JobState::JobDone);
    Ok(())
}

async fn snapshots(client: &Client) -> Outcome {
    let mut progress = client.create_snapshot(NewSnapshot::default()).await?;
    while progress.next().await?.is_some() {}
    let set = client.snapshot_set(None).await?;
    let mut reports = client
        .verify_snapshot_set(holdfast_client::SnapshotSetId(set.id), &[], 100)
        .await?;
    let mut verified = 0;
    while let Some(report) = reports.next().await? {
        assert!(report.error.is_empty(), "{}", report.error);
        verified += 1;
    }
    assert_eq!(verified, set.partitions.len());
    Ok(())
}
