//! Handles the create, cancel and progress requests of a watch stream, in the order in which they arrived.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use node::ServerError;
use node::status;
use tonic::Status;
use types::limits;

use super::{CreateWatch, RETRY_DELAY, StreamEnd, StreamRequest, WatchStream};
use crate::event::EventOptions;
use crate::index::Selector;
use crate::source::is_worth_retrying;
use crate::table::{UnsyncedGroup, Watch};

/// etcd's `mvcc.ErrWatcherDuplicateID`.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The compact revision that etcd reports for a key space that has never been compacted.
pub(super) const NEVER_COMPACTED: i64 = -1;
/// etcd's `mvcc.ErrEmptyWatcherRange`.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// The watch id in responses that do not belong to one watch (etcd's `InvalidWatchID`).
pub(super) const INVALID_WATCH_ID: i64 = -1;

impl WatchStream {
    pub(super) async fn handle_requests(&mut self) -> Result<(), StreamEnd> {
        while let Some(request) = self.pending.front() {
            let current_revision = match request {
                StreamRequest::CreateWatch(create) if create.start_revision == 0 => {
                    match self.current_revision {
                        Some(current_revision) if self.covered_requests > 0 => current_revision,
                        Some(_) | None => {
                            self.start_revision_read();
                            return Ok(());
                        }
                    }
                }
                StreamRequest::CreateWatch(_) | StreamRequest::CancelWatch(_) => match self.feed.head() {
                    Some(head) => head,
                    None => return Ok(()),
                },
                StreamRequest::Progress | StreamRequest::Deny(_) => 0,
            };
            let Some(request) = self.pending.pop_front() else {
                return Ok(());
            };
            self.covered_requests = self.covered_requests.saturating_sub(1);
            if self.covered_requests == 0 {
                self.current_revision = None;
            }
            match request {
                StreamRequest::CreateWatch(create) => self.create(create, current_revision),
                StreamRequest::CancelWatch(id) => self.cancel(id, current_revision),
                StreamRequest::Deny(reason) => self.reject(reason, current_revision),
                // Like etcd, ignore a progress request on a stream without watches.
                StreamRequest::Progress => self.progress_requested |= self.table.len() > 0,
            }
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Starts one linearizable read of the current revision on behalf of all pending requests, unless a read
    /// is already in flight.
    fn start_revision_read(&mut self) {
        if self.revision_read.is_some() {
            return;
        }
        self.covered_requests = self.pending.len();
        self.current_revision = None;
        let source = self.source.clone();
        let space = self.space.clone();
        let require_leader = self.options.require_leader;
        self.revision_read = Some(Box::pin(async move {
            loop {
                match source.revision(&space).await {
                    Ok(revision) => return Ok(revision),
                    Err(ServerError::NoLeader { .. }) if require_leader => {
                        return Err(status::NO_LEADER.into());
                    }
                    Err(error) if is_worth_retrying(&error) => tokio::time::sleep(RETRY_DELAY).await,
                    Err(error) => return Err(Status::from(error)),
                }
            }
        }));
    }

    fn create(&mut self, mut create: CreateWatch, current_revision: i64) {
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0");
        }
        let selector = Selector {
            key: create.key,
            range_end: create.range_end,
        };
        let rejection = if selector.key.len().max(selector.range_end.len()) > limits::KEY_BYTES {
            Some(status::TOO_LARGE.text.to_owned())
        } else if selector.is_empty() {
            Some(EMPTY_RANGE.to_owned())
        } else if self.table.len() >= limits::WATCHES_PER_STREAM {
            Some(format!(
                "etcdserver: at most {} watches on one stream",
                limits::WATCHES_PER_STREAM
            ))
        } else {
            None
        };
        let id = match rejection {
            Some(reason) => return self.reject(reason, current_revision),
            None => match self.table.allocate_id(create.watch_id) {
                Some(id) => id,
                None => return self.reject(DUPLICATE_ID.to_owned(), current_revision),
            },
        };
        let from_now = create.start_revision <= 0;
        let next = if from_now {
            current_revision + 1
        } else {
            create.start_revision
        };
        let event_options = EventOptions {
            prev_kv: create.prev_kv,
            no_put: create.no_put,
            no_delete: create.no_delete,
        };
        let watch = Watch {
            id,
            selector: selector.clone(),
            options: event_options,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            idle: true,
            next,
            joined: false,
        };
        let token = self.table.insert(watch);
        self.hub.watches.fetch_add(1, Ordering::Relaxed);
        let mut frame = self.frame(id, current_revision);
        frame.head.created = true;
        self.push(frame);
        // A watch that starts in the past reads history first, because only history detects compaction.
        let must_read = next <= current_revision || create.start_revision < 0;
        self.unsynced.push_back(UnsyncedGroup {
            selector,
            next: if must_read { create.start_revision } else { next },
            tokens: vec![token],
            must_read_history: must_read,
            stalled: false,
        });
    }

    fn reject(&mut self, reason: String, current_revision: i64) {
        let mut frame = self.frame(INVALID_WATCH_ID, current_revision);
        frame.head.created = true;
        frame.head.canceled = true;
        frame.head.cancel_reason = reason;
        self.push(frame);
    }

    fn cancel(&mut self, id: i64, current_revision: i64) {
        let Some((token, watch)) = self.table.remove_id(id) else {
            return;
        };
        self.hub.watches.fetch_sub(1, Ordering::Relaxed);
        if watch.joined {
            self.feed.leave(self.stream, &watch.selector, token);
        }
        let mut frame = self.frame(id, current_revision);
        frame.head.canceled = true;
        self.push(frame);
    }
}
