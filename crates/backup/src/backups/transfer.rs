//! What `Backups.Upload` and `Backups.Download` have in common.

use futures::{FutureExt, StreamExt, stream};
use node::rpc::RpcStream;
use proto::v1;
use repository::{BackupName, PartId, Repository};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Backups, parse_name};

/// Size of the data in one response.
pub(super) const MESSAGE_BYTES: usize = 512 * 1024;

/// Streams the messages that `work` sends to the channel of `responses`, followed by its error, if any. Dropping
/// the stream cancels the work.
pub(super) fn respond<T: Send + 'static>(
    backups: &Backups,
    responses: mpsc::Receiver<T>,
    work: impl Future<Output = Result<(), Status>> + Send + 'static,
) -> RpcStream<T> {
    let shared = backups.shared.clone();
    let failure = async move {
        let result = shared.draining.run_until_cancelled(work).await;
        let stopping = || Err(Status::unavailable("this controller is shutting down"));
        result.unwrap_or_else(stopping).err().map(Err)
    };
    let failure = failure.into_stream().filter_map(std::future::ready);
    Box::pin(stream::select(ReceiverStream::new(responses).map(Ok), failure))
}

pub(super) async fn send<T>(responses: &mpsc::Sender<T>, message: T) -> Result<(), Status> {
    let sent = responses.send(message).await;
    sent.map_err(|_| Status::cancelled("the agent has disconnected"))
}

pub(super) fn parse_part(part: &v1::BackupPartRequest) -> Result<(BackupName, PartId), Status> {
    let id = PartId::new(&part.component, part.shard).map_err(Status::invalid_argument)?;
    Ok((parse_name(&part.backup)?, id))
}

/// Runs the repository's side of a transfer on the snapshot runtime, and records its failure.
pub(super) async fn run<F>(
    backups: &Backups,
    work: impl FnOnce(Repository) -> F + Send + 'static,
) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let done = backups
        .with_repository(|repository| work(repository).map(Ok))
        .await;
    done.flatten().inspect_err(|status| {
        backups.shared.metrics.backups.failures.inc();
        tracing::warn!(error = status.message(), "failed to transfer a part of a backup");
    })
}
