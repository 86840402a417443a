//! Reads a restored key space through the client API.

use checker::revision::{Body, KvPair, Request};
use checker::snapshots::{Job, RestoredState};
use proto::v1;

use crate::client::Client;
use crate::etcd;

/// How many times to try reading a freshly restored key space.
const MAX_ATTEMPTS: u32 = 50;

/// Restores a cluster from the job's set, reads the whole key space and stops the cluster.
pub(super) async fn restore_and_read(
    client: &Client,
    job: &Job,
    space: &v1::Namespace,
) -> Result<RestoredState, String> {
    let index = index(job, space)?;
    let published = client.context.snapshots.as_ref();
    let restorer = &published.ok_or("no snapshot repository is configured")?.restorer;
    let mut restored_client = client.clone();
    restored_client.context.endpoints = vec![
        restorer
            .restore_cluster(super::RestorePoint::Set(job.set))
            .await?,
    ];
    let found = read_all(&restored_client, super::NAME).await;
    restorer.stop_cluster().await;
    let (revision, pairs) = found?;
    Ok(RestoredState {
        index,
        revision,
        pairs,
    })
}

/// Returns the Raft index at which the job snapshotted the key space's partition.
pub(super) fn index(job: &Job, space: &v1::Namespace) -> Result<u64, String> {
    let mut taken = job.taken.iter();
    let taken = taken.find(|(partition, _)| *partition == space.partition);
    let (_, index) = taken.ok_or("the set has no snapshot of the key space")?;
    Ok(*index)
}

/// Returns the revision and all key-values of a freshly restored key space.
pub(crate) async fn read_all(client: &Client, name: &'static str) -> Result<(i64, Vec<KvPair>), String> {
    let everything = Request::Range {
        key: "\0".into(),
        end: Some("\0".into()),
        revision: 0,
        serializable: false,
    };
    let mut last = String::new();
    for _ in 0..MAX_ATTEMPTS {
        let mut etcd = client.etcd(client.any_node(), name).await;
        match etcd::execute(&mut etcd, &everything).await {
            Ok(response) => match response.body {
                Body::Range(pairs) => return Ok((response.revision, pairs)),
                other => return Err(format!("unexpected response {other:?}")),
            },
            Err(failed) => last = format!("{failed:?}"),
        }
        client.pause(100, 300).await;
    }
    Err(format!("failed to read the restored key space: {last}"))
}
