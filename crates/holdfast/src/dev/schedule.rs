//! The snapshot schedule of a new development cluster. It is set only once, so later changes persist.

use crate::context::Context;
use holdfast_client::{Client, Error, Options, v1};

/// Interval between snapshots.
const INTERVAL_MS: u64 = 60 * 60 * 1000;
/// Number of sets to keep.
const KEEP: u32 = 24;

/// Sets the schedule. A failure is only reported, because the cluster works without one.
pub async fn begin(connection: &Context) {
    if let Err(error) = set(connection).await {
        eprintln!("cannot set the snapshot schedule: {error}");
    }
}

async fn set(connection: &Context) -> Result<(), Error> {
    let client = Client::with_credentials(
        &connection.endpoints,
        Options::default(),
        connection.credentials(),
    )?;
    let schedule = v1::SnapshotSchedule {
        interval_ms: INTERVAL_MS,
        keep_last: KEEP,
        ..Default::default()
    };
    client.set_snapshot_schedule(schedule).await.map(drop)
}
