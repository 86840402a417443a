//! `holdfast snapshot limits`: the cluster-wide limit on concurrent partition snapshots.

use super::Session;
use crate::failure::Result;
use holdfast_client::v1;

#[derive(clap::Args, Debug)]
pub struct Limits {
    /// Maximum number of partitions snapshotted concurrently in the cluster; 0 restores the default, 1024
    #[arg(long, value_name = "PARTITIONS")]
    concurrency: Option<u32>,
}

/// Changes the limit if one is given, and prints it.
pub async fn run(session: &Session, args: Limits) -> Result {
    let limits = match args.concurrency {
        None => session.call(session.cluster.snapshot_limits()).await?,
        Some(at_once) => {
            let requested = v1::SnapshotLimits { at_once };
            session
                .call(session.cluster.set_snapshot_limits(requested))
                .await?
        }
    };
    let text = format!(
        "At most {} partitions are snapshotted concurrently in the cluster.",
        limits.at_once
    );
    session.output.done(&limits, text)
}
