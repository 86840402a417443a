//! The resumable requests of the streaming RPCs of `holdfast.v1.Snapshots`.

use super::{OpenFuture, Remaining, StreamRequest};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::retry::stub;
use crate::v1;
use holdfast_api::v1::snapshots_client::SnapshotsClient;
use tonic::Request;

type Stub = SnapshotsClient<PinnedChannel>;

/// Creates or watches a snapshot job. Once the job's ID is known, the stream resumes by ID, because the
/// session that created the job may expire before it ends.
pub(crate) enum SnapshotJobWatch {
    /// The job's ID is not known yet. The request's session deduplicates retries.
    Create(v1::CreateSnapshotRequest),
    /// The job exists.
    Watch { job: u64, finished: bool },
}

impl StreamRequest<v1::SnapshotJob> for SnapshotJobWatch {
    fn operation(&self) -> &'static str {
        match self {
            SnapshotJobWatch::Create(_) => "Snapshots.Create",
            SnapshotJobWatch::Watch { .. } => "Snapshots.WatchJob",
        }
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::SnapshotJob> {
        let mut stub: Stub = stub(connection);
        match self {
            SnapshotJobWatch::Create(message) => {
                let message = message.clone();
                Box::pin(async move { stub.create(Request::new(message)).await })
            }
            SnapshotJobWatch::Watch { job, .. } => {
                let message = v1::SnapshotJobRequest {
                    job: *job,
                    session: None,
                };
                Box::pin(async move { stub.watch_job(Request::new(message)).await })
            }
        }
    }

    fn record(&mut self, response: &v1::SnapshotJob) {
        *self = SnapshotJobWatch::Watch {
            job: response.id,
            finished: response.ended_ms != 0,
        };
    }

    fn remaining(&self) -> Remaining {
        match self {
            SnapshotJobWatch::Create(_) | SnapshotJobWatch::Watch { finished: false, .. } => Remaining::More,
            SnapshotJobWatch::Watch { finished: true, .. } => Remaining::Nothing,
        }
    }
}

/// A verification. The request lists only the partitions whose results are still missing.
pub(crate) struct VerifyRequest(pub(crate) v1::VerifySnapshotRequest);

impl StreamRequest<v1::VerifiedSnapshot> for VerifyRequest {
    fn operation(&self) -> &'static str {
        "Snapshots.Verify"
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::VerifiedSnapshot> {
        let mut stub: Stub = stub(connection);
        let message = self.0.clone();
        Box::pin(async move { stub.verify(Request::new(message)).await })
    }

    fn record(&mut self, response: &v1::VerifiedSnapshot) {
        self.0
            .partitions
            .retain(|partition| *partition != response.partition);
    }

    fn remaining(&self) -> Remaining {
        if self.0.partitions.is_empty() {
            Remaining::Nothing
        } else {
            Remaining::More
        }
    }
}

/// A namespace restore. A repeated request supersedes an unfinished one, so opening the stream can be
/// retried. An interrupted stream is not reopened, because the restore may have completed.
pub(crate) struct RestoreRequest {
    pub(crate) request: v1::RestoreNamespaceRequest,
    pub(crate) finished: bool,
}

impl StreamRequest<v1::NamespaceRestore> for RestoreRequest {
    fn operation(&self) -> &'static str {
        "Snapshots.RestoreNamespace"
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::NamespaceRestore> {
        let mut stub: Stub = stub(connection);
        let message = self.request.clone();
        Box::pin(async move { stub.restore_namespace(Request::new(message)).await })
    }

    fn record(&mut self, response: &v1::NamespaceRestore) {
        self.finished = self.request.dry_run || response.state() == v1::RestoreState::Done;
    }

    fn remaining(&self) -> Remaining {
        if self.finished {
            Remaining::Nothing
        } else {
            Remaining::More
        }
    }

    fn reconnects(&self) -> bool {
        false
    }
}

/// A prune. A repeated request deletes whatever remains.
pub(crate) struct PruneRequest(pub(crate) v1::PruneSnapshotsRequest);

impl StreamRequest<v1::PrunedSnapshots> for PruneRequest {
    fn operation(&self) -> &'static str {
        "Snapshots.Prune"
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::PrunedSnapshots> {
        let mut stub: Stub = stub(connection);
        let message = self.0;
        Box::pin(async move { stub.prune(Request::new(message)).await })
    }
}
