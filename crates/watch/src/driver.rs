//! Supplies a feed with events, from the local replica if there is one and from another node otherwise.

use std::sync::Arc;
use std::time::Duration;

use crate::feed::{Feed, Origin};
use crate::proxy;
use crate::source::WatchSource;
use node::KeySpace;

/// Delay before a failed attempt to start or proxy a feed is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval between checks of whether this node has gained or lost its replica.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Supplies the feed and runs its leader probe until the task is aborted.
pub async fn run(feed: Arc<Feed>, source: Arc<dyn WatchSource>, space: KeySpace) {
    let follow_moves = async {
        loop {
            let location = source.location(&space);
            let partition = location.partition;
            let located = KeySpace {
                partition,
                ..space.clone()
            };
            feed.set_partition(partition);
            tokio::select! {
                biased;
                () = source.moved(&space, location) => {}
                () = supply(&feed, &source, &located) => {}
            }
            // A copy emits no events, and the local replica of the source may not have applied the last ones.
            feed.set_origin(Origin::None);
        }
    };
    tokio::join!(follow_moves, feed.leader_probe.run(&source, &space));
}

/// Supplies the feed from one partition. Never returns.
async fn supply(feed: &Feed, source: &Arc<dyn WatchSource>, space: &KeySpace) {
    loop {
        if source.is_local(space.partition) {
            feed.set_origin(Origin::Local);
            follow_local_replica(feed, source, space).await;
        } else {
            feed.set_origin(Origin::Remote);
            follow_remote_replica(feed, source, space).await;
        }
    }
}

/// Runs while the replica is local. The apply path pushes the events, so this only sets the feed's starting
/// revision, initially and after each reset. The feed must accept pushes before the applied revision is read.
/// Otherwise a revision applied between the two steps would be lost.
async fn follow_local_replica(feed: &Feed, source: &Arc<dyn WatchSource>, space: &KeySpace) {
    while source.is_local(space.partition) {
        if feed.head().is_none() {
            let epoch = feed.epoch();
            match source.local_revision(space).await {
                Ok(Some(revision)) => feed.start_at(revision, epoch),
                // The replica is being removed, or the key space is moving.
                Ok(None) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(error) => {
                    tracing::warn!(namespace = %space.name, %error, "failed to read the applied revision for watches; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        tokio::select! {
            () = feed.reset.notified() => {}
            () = tokio::time::sleep(REPLICA_CHECK_INTERVAL) => {}
        }
    }
    feed.restart();
}

async fn follow_remote_replica(feed: &Feed, source: &Arc<dyn WatchSource>, space: &KeySpace) {
    let became_local = async {
        while !source.is_local(space.partition) {
            tokio::time::sleep(REPLICA_CHECK_INTERVAL).await;
        }
    };
    let proxying = async {
        loop {
            if let Err(error) = proxy::follow(feed, source, space).await {
                tracing::debug!(namespace = %space.name, %error, "watch proxy stream failed; reconnecting");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = became_local => {}
        () = proxying => {}
    }
}
