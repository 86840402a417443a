//! Requests that visit many key spaces, such as listings.
//!
//! A request to a partition without a quorum waits until its deadline. A few of those would occupy every slot of a
//! concurrent listing, and leave no time for the healthy partitions. So each partition first has to confirm one read, all
//! at the same time, and the key spaces of those that do not are given its error without being visited.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use types::PartitionId;

use crate::core::Core;
use crate::error::ServerError;
use crate::key_space::KeySpace;

/// Maximum number of key spaces that are visited concurrently.
const MAX_CONCURRENT_VISITS: usize = 32;
/// While a partition has not confirmed the read, the interval between checks of whether it can have a quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Core {
    /// Calls `visit` for each key space whose partition is available, and returns a result for all, in order. Unavailable
    /// partitions delay it once, however many key spaces they hold.
    pub async fn visit_key_spaces<T, F>(
        &self,
        spaces: Vec<KeySpace>,
        visit: impl Fn(KeySpace) -> F,
    ) -> Vec<(KeySpace, Result<T, ServerError>)>
    where
        F: Future<Output = Result<T, ServerError>>,
    {
        let partitions = spaces.iter().map(|space| space.partition).collect();
        let unavailable = &Mutex::new(self.unavailable_partitions(partitions).await);
        let visit = &visit;
        let visits = futures::stream::iter(spaces).map(|space| async move {
            let known = unavailable.lock().get(&space.partition).cloned();
            let result = match known {
                Some(error) => Err(error),
                None => visit(space.clone()).await,
            };
            // The partition may have failed since it confirmed the read.
            if let Err(error @ ServerError::NoLeader { .. }) = &result {
                unavailable.lock().insert(space.partition, error.clone());
            }
            (space, result)
        });
        visits.buffered(MAX_CONCURRENT_VISITS).collect().await
    }

    async fn unavailable_partitions(
        &self,
        partitions: BTreeSet<PartitionId>,
    ) -> BTreeMap<PartitionId, ServerError> {
        // That outlasts an election, and leaves a third of the time for the visits.
        let limit = self.request_deadline().saturating_duration_since(Instant::now()) * 2 / 3;
        let probes = partitions.into_iter().map(|partition| async move {
            let error = tokio::select! {
                biased;
                // Other errors, such as that of a retired partition, may not concern a request that follows its slot.
                point = self.fetch_read_index(partition) => point.err().filter(ServerError::is_transient)?,
                () = self.quorum_unreachable(partition) => ServerError::NoLeader {
                    partition,
                    text: "a majority of its voters is unreachable".to_owned(),
                },
                () = sleep(limit) => ServerError::NoLeader {
                    partition,
                    text: format!("none has confirmed a read within {} ms", limit.as_millis()),
                },
            };
            Some((partition, error))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn quorum_unreachable(&self, partition: PartitionId) {
        loop {
            sleep(QUORUM_CHECK_INTERVAL).await;
            if !self.reaches_quorum(partition) {
                return;
            }
        }
    }
}
