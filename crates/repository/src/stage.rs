//! Times the stages of a snapshot attempt.

use tokio::time::Instant;

use crate::upload::{Progress, ProgressListener};

/// The stages of an attempt, in order. Time spent waiting for permits is reported separately, as
/// [`Progress::Waited`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Creating the checkpoint.
    Freezing,
    /// Reading the checkpoint and hashing its files.
    Hashing,
    /// Uploading the files that the repository lacks.
    Uploading,
    /// Writing the manifest.
    Publishing,
}

/// Runs `work` and reports its duration, even if it fails.
pub(crate) async fn timed<T>(listener: &ProgressListener, stage: Stage, work: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let output = work.await;
    listener(Progress::StageEnded(stage, start.elapsed().as_millis() as u64));
    output
}
