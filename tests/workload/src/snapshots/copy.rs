//! Restores the namespace from a set under a second name, in the live cluster, while clients keep writing to
//! the original. The copy is checked like another snapshot and then deleted.

use checker::snapshots::{Job, Snapshot};
use machine::restore::REVISION_JUMP;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use tonic::{Code, Status};
use types::epoch::RestoreJump;

use super::requests::{self, JOB_TIMEOUT};
use super::{NAME, restored};
use crate::client::Client;

/// The name of the copy. Only the operator client creates one.
const COPY: &str = "snapshots-copy";

/// Restores the copy from the job's set, passes its contents to `found`, and deletes it.
pub(super) async fn restore_and_read(
    client: &Client,
    job: &Job,
    space: &v1::Namespace,
    found: impl FnOnce(Snapshot),
) -> Result<(), String> {
    let restoring = async {
        // An earlier attempt may have left a copy behind.
        remove_namespace(client, COPY).await?;
        found(copy(client, job, space).await?);
        remove_namespace(client, COPY).await
    };
    let result = tokio::time::timeout(JOB_TIMEOUT, restoring).await;
    result.map_err(|_| "timed out restoring the namespace")?
}

async fn copy(client: &Client, job: &Job, space: &v1::Namespace) -> Result<Snapshot, String> {
    let index = restored::index(job, space)?;
    let taken = restore(client, job.set).await?;
    let (revision, pairs) = restored::read_all(client, COPY).await?;
    // An earlier restore that timed out may still be running and may have filled the empty namespace itself.
    if revision < taken + REVISION_JUMP as i64 || revision % (RestoreJump::FAST / 1000) as i64 != 0 {
        return Err(format!(
            "restored revision {taken}, but the copy is at revision {revision}"
        ));
    }
    Ok(Snapshot {
        name: format!("{COPY} of set {}", job.set),
        index,
        space: Some((taken, pairs)),
        ..Snapshot::default()
    })
}

/// Runs the restore and returns the namespace's revision in the set.
async fn restore(client: &Client, set: u64) -> Result<i64, String> {
    let request = v1::RestoreNamespaceRequest {
        set,
        namespace: NAME.to_owned(),
        new_name: COPY.to_owned(),
        ..v1::RestoreNamespaceRequest::default()
    };
    let restored = run_restore(client, request).await;
    Ok(restored.map_err(status_text)?.revision)
}

/// Restores a namespace through any controller, and returns the last status.
pub(crate) async fn run_restore(
    client: &Client,
    request: v1::RestoreNamespaceRequest,
) -> Result<v1::NamespaceRestore, Status> {
    let mut snapshots = requests::client_at(client, client.any_node());
    let mut steps = snapshots.restore_namespace(request).await?.into_inner();
    let mut last = v1::NamespaceRestore::default();
    while let Some(progress) = steps.message().await? {
        last = progress;
    }
    match last.state() {
        v1::RestoreState::Done => Ok(last),
        _ => Err(Status::unknown(format!(
            "the restore stream ended in state {}",
            last.state
        ))),
    }
}

/// Deletes a namespace, if it exists.
pub(crate) async fn remove_namespace(client: &Client, name: &str) -> Result<(), String> {
    let mut cluster = ClusterClient::new(client.channel(client.any_node()));
    let request = v1::DeleteNamespaceRequest {
        name: name.to_owned(),
        session: None,
    };
    match cluster.delete_namespace(request).await {
        Err(status) if status.code() != Code::NotFound => Err(status_text(status)),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn status_text(status: Status) -> String {
    status.to_string()
}
