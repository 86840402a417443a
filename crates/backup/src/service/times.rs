//! `Snapshots.ListRestorableTimes`.
//!
//! Listing weeks of archive can take longer than a client waits. A slow listing therefore outlives its request and is
//! kept, and later requests list only what follows the newest set that it covered.

use std::sync::Arc;
use std::time::Duration;

use proto::v1;
use repository::{Cause, Error, Repository};
use tokio::task::JoinError;
use tokio::time::Instant;
use tonic::Status;

use super::Service;
use crate::restore::{Scope, Timeline, Window};
use crate::status::repository_status;

/// A listing that takes this long is kept.
const SLOW: Duration = Duration::from_secs(1);
/// For how long.
const KEPT: Duration = Duration::from_secs(3600);

/// What a listing of the whole archive has found.
pub(crate) struct Listing {
    at: Instant,
    windows: Vec<Window>,
    size_bytes: u64,
}

/// The last slow listing. It is locked while another one runs.
pub(crate) type ListingCache = Arc<tokio::sync::Mutex<Option<Listing>>>;

/// See `Snapshots.ListRestorableTimes`.
pub(super) async fn list(service: &Service) -> Result<v1::RestorableTimes, Status> {
    let snapshotter = service.require_snapshotter()?;
    let archiving = snapshotter.archives;
    let cache = snapshotter.slow_listing.clone();
    let work = move |repository: Repository| async move {
        let mut cache = cache.lock_owned().await;
        let reading = tokio::spawn(async move { read(&repository, &mut cache).await });
        let stopped =
            |error: JoinError| Error::new("list", "the log archive", Cause::Local(error.to_string()));
        let (timeline, archive_bytes) = reading.await.map_err(stopped)??;
        let intervals = timeline
            .intervals()
            .into_iter()
            .map(|times_ms| v1::RestorableInterval {
                from_ms: *times_ms.start(),
                until_ms: *times_ms.end(),
            });
        Ok(v1::RestorableTimes {
            intervals: intervals.collect(),
            archiving,
            archive_bytes,
        })
    };
    snapshotter
        .query_repository(work)
        .await
        .map_err(repository_status)
}

/// Also returns the size of the archive.
async fn read(repository: &Repository, cache: &mut Option<Listing>) -> Result<(Timeline, u64), Error> {
    if let Some(listing) = cache.as_ref().filter(|listing| listing.at.elapsed() < KEPT) {
        let listed_ms = listing.windows.iter().map(|window| *window.times_ms.end()).max();
        let mut timeline = Timeline::read(repository, Scope::Cluster, listed_ms.unwrap_or(0)).await?;
        timeline.add_earlier(&listing.windows);
        let size_bytes = listing.size_bytes.max(timeline.archive.size_bytes());
        return Ok((timeline, size_bytes));
    }
    let at = Instant::now();
    let timeline = Timeline::read(repository, Scope::Cluster, 0).await?;
    let size_bytes = timeline.archive.size_bytes();
    *cache = (at.elapsed() >= SLOW).then(|| Listing {
        at,
        windows: timeline.windows.clone(),
        size_bytes,
    });
    Ok((timeline, size_bytes))
}
