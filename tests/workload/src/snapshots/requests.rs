//! Calls to the `Snapshots` service. A snapshot request is retried on random nodes until its job ends, always
//! with the same session and sequence number.

use std::time::Duration;

use checker::history::Outcome;
use checker::snapshots::{Job, Response, TakeRequest};
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::snapshots_client::SnapshotsClient;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::client::{Client, REQUEST_TIMEOUT};

/// How long to wait for a snapshot, pin, prune or restore to finish.
pub(super) const JOB_TIMEOUT: Duration = Duration::from_secs(20);
/// The job label that identifies the request that started the job.
pub(super) const REQUEST_LABEL: &str = "request";

/// Treats an error as an unknown outcome, because the repository may have applied the change.
fn unknown(status: &Status) -> Outcome<()> {
    let code = status.code();
    let message = status.message();
    // A repository that rejects the controller's credentials is an injected fault. It has the same code as a denial of
    // the client, which the recorder reports as a violation if the text starts with that code.
    if code == Code::PermissionDenied && message.contains(&repository::Cause::Credentials.to_string()) {
        return Outcome::Unknown(format!("repository: {message}"));
    }
    Outcome::Unknown(format!("{code:?}: {message}"))
}

/// Returns a client for the service on the given controller.
pub(super) fn client_at(client: &Client, node: usize) -> SnapshotsClient<Channel> {
    SnapshotsClient::new(client.channel(node))
}

/// Returns the value of the request label.
pub(super) fn request_label(order: &TakeRequest) -> String {
    format!("{}.{}", order.session, order.seq)
}

/// Opens a session of the native API and returns its client id.
pub(super) async fn open_session(client: &Client) -> Option<u64> {
    let mut cluster = ClusterClient::new(client.channel(client.any_node()));
    let opening = cluster.open_session(v1::OpenSessionRequest {});
    let opened = tokio::time::timeout(REQUEST_TIMEOUT, opening).await.ok()?.ok()?;
    Some(opened.into_inner().client_id)
}

/// Takes snapshots. Tries `node` first, then random nodes until the outcome is known.
pub(super) async fn take(
    client: &Client,
    mut node: usize,
    namespace: &'static str,
    order: TakeRequest,
) -> Result<Response, Outcome<()>> {
    let mut job = Job::default();
    loop {
        let ended = match create(client_at(client, node), namespace, &order).await {
            Ok(mut stream) => follow(&mut stream, &mut job).await,
            // The session has expired.
            Err(status) if status.code() == Code::FailedPrecondition => return Err(unknown(&status)),
            Err(_) => None,
        };
        let Some(ended) = ended else {
            client.pause(20, 200).await;
            node = client.any_node();
            continue;
        };
        if ended.state() != v1::SnapshotState::Done {
            return Err(Outcome::Unknown(format!(
                "snapshot job {}: {}",
                ended.state, ended.error
            )));
        }
        job.set = ended.set;
        job.taken = ended
            .tasks
            .iter()
            .map(|task| (task.partition, task.log_index))
            .collect();
        return Ok(Response::Taken(job));
    }
}

async fn create(
    mut snapshots: SnapshotsClient<Channel>,
    namespace: &'static str,
    order: &TakeRequest,
) -> Result<Streaming<v1::SnapshotJob>, Status> {
    let one = order.min_index != 0;
    let request = v1::CreateSnapshotRequest {
        namespace: if one { namespace.to_owned() } else { String::new() },
        min_log_index: order.min_index,
        labels: [(REQUEST_LABEL.to_owned(), request_label(order))].into(),
        session: Some(v1::Session {
            client_id: order.session,
            seq: order.seq,
        }),
        ..v1::CreateSnapshotRequest::default()
    };
    let result = tokio::time::timeout(REQUEST_TIMEOUT, snapshots.create(request)).await;
    let response = result.map_err(|_| Status::deadline_exceeded("request timed out"))??;
    Ok(response.into_inner())
}

/// Returns the job's final status, or `None` if the stream fails or ends before that.
async fn follow(stream: &mut Streaming<v1::SnapshotJob>, job: &mut Job) -> Option<v1::SnapshotJob> {
    loop {
        let update = tokio::time::timeout(REQUEST_TIMEOUT, stream.message()).await;
        let update = update.ok()?.ok()??;
        if !job.ids.contains(&update.id) {
            job.ids.push(update.id);
        }
        if update.ended_ms != 0 {
            return Some(update);
        }
    }
}

/// Pins a set.
pub(super) async fn pin(client: &Client, node: usize, set: u64) -> Result<Response, Outcome<()>> {
    let request = v1::PinSnapshotSetRequest {
        set,
        pinned: true,
        session: None,
    };
    let pinned = client_at(client, node).pin_set(request).await;
    let pinned = pinned.map_err(|status| unknown(&status))?.into_inner();
    if pinned.pinned && pinned.id == set {
        Ok(Response::Done)
    } else {
        Err(Outcome::Unknown(format!("set was not pinned: {}", pinned.damage)))
    }
}

/// Deletes old sets.
pub(super) async fn prune(client: &Client, node: usize) -> Result<Response, Outcome<()>> {
    let failed = |status: Status| unknown(&status);
    let request = v1::PruneSnapshotsRequest { dry_run: false };
    let pruning = client_at(client, node).prune(request).await;
    let mut pruning = pruning.map_err(failed)?.into_inner();
    while pruning.message().await.map_err(failed)?.is_some() {}
    Ok(Response::Done)
}

/// Fails if any snapshot job is still running.
pub(super) async fn check_no_running_jobs(client: &Client) -> Result<(), String> {
    let request = v1::ListSnapshotJobsRequest { running_only: true };
    let mut snapshots = client_at(client, client.any_node());
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, snapshots.list_jobs(request)).await;
    let listed = listed.map_err(|_| "timed out listing snapshot jobs")?;
    let listed = listed.map_err(|status| status.to_string())?.into_inner();
    match listed.jobs.first() {
        None => Ok(()),
        Some(job) => Err(format!("snapshot job {} is still running", job.id)),
    }
}
