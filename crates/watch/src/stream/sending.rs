//! Sends the responses of a watch stream: events from the feed and from history, progress notifications, and
//! cancellations caused by compaction.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etcd_client::proto::{PbResponseHeader, PbWatchResponse};
use machine::EventKind;
use machine::command::KeyValue;
use machine::outcome::RefusalKind;
use machine::query::{HistoryEvent, HistoryQuery};
use node::ServerError;
use tonic::Status;
use types::injected_bug::{self, InjectedBug};
use types::limits;

use super::requests::{INVALID_WATCH_ID, NEVER_COMPACTED};
use super::{RETRY_DELAY, StreamEnd, WatchStream};
use crate::event::{EncodedEvent, EncodedRevision, EventBatch, ResponsePart};
use crate::feed::JoinResult;
use crate::frame::WatchFrame;
use crate::source::{HistoryPage, is_worth_retrying};
use crate::table::UnsyncedGroup;

/// A chunk is flushed once it has this many responses.
const MAX_CHUNK_FRAMES: usize = 128;
/// A chunk is flushed once its events reach this size. The last response may take it beyond the limit.
const MAX_CHUNK_BYTES: usize = 64 * 1024;

impl WatchStream {
    pub(super) fn frame(&self, id: i64, revision: i64) -> WatchFrame {
        let (cluster_id, member_id) = self.source.identity();
        let raft_term = self.source.term(self.source.location(&self.space));
        let header = PbResponseHeader {
            cluster_id,
            member_id,
            revision,
            raft_term,
        };
        let head = PbWatchResponse {
            header: Some(header),
            watch_id: id,
            ..PbWatchResponse::default()
        };
        WatchFrame {
            head,
            events: Bytes::new(),
        }
    }

    pub(super) fn push(&mut self, frame: WatchFrame) {
        self.chunk_bytes += frame.events.len();
        self.chunk.push(frame);
    }

    pub(super) async fn flush_if_full(&mut self) -> Result<(), StreamEnd> {
        if self.chunk.len() >= MAX_CHUNK_FRAMES || self.chunk_bytes >= MAX_CHUNK_BYTES {
            return self.flush().await;
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<(), StreamEnd> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        self.chunk_bytes = 0;
        let chunk = std::mem::take(&mut self.chunk);
        self.out
            .send(Ok(chunk))
            .await
            .map_err(|_| StreamEnd::Disconnected)
    }

    /// Sends each watch the events of `batch` that it has not received yet. If `newest` is set, it replaces
    /// the revision in the header of the last response.
    pub(super) async fn send_batch(
        &mut self,
        tokens: &[u64],
        batch: &EventBatch,
        newest: Option<i64>,
    ) -> Result<(), StreamEnd> {
        let template = self.frame(0, 0);
        let last = batch.last();
        for token in tokens {
            let Some(watch) = self.table.get_mut(*token) else {
                continue;
            };
            if last < watch.next {
                continue;
            }
            let parts = batch.parts(watch.options, watch.next);
            let id = watch.id;
            let fragment = watch.fragment;
            watch.next = last + 1;
            watch.idle &= parts.is_empty();
            if injected_bug::is_enabled(InjectedBug::WatchGap) && last % 50 == 0 {
                continue;
            }
            for (n, part) in parts.iter().enumerate() {
                let revision = if n + 1 == parts.len() {
                    newest.unwrap_or(part.last)
                } else {
                    part.last
                };
                self.push_part(&template, id, revision, part, fragment);
                if injected_bug::is_enabled(InjectedBug::WatchTwice) && last % 50 == 0 {
                    self.push_part(&template, id, revision, part, fragment);
                }
                self.flush_if_full().await?;
            }
        }
        Ok(())
    }

    fn push_part(
        &mut self,
        template: &WatchFrame,
        id: i64,
        revision: i64,
        part: &ResponsePart,
        fragment: bool,
    ) {
        let mut head = template.head.clone();
        head.watch_id = id;
        if let Some(header) = &mut head.header {
            header.revision = revision;
        }
        if !fragment || part.fragment_offsets.is_empty() {
            return self.push(WatchFrame {
                head,
                events: part.bytes.clone(),
            });
        }
        for (events, more) in part.fragments() {
            head.fragment = more;
            self.push(WatchFrame {
                head: head.clone(),
                events,
            });
        }
    }

    /// Joins unsynced watches to the feed, in queue order, until a group has to read history. Starts that
    /// read.
    pub(super) async fn catch_up(&mut self) -> Result<(), StreamEnd> {
        while self.history_read.is_none() {
            let Some(mut group) = self.unsynced.pop_front() else {
                return Ok(());
            };
            self.table.retain_active(&mut group.tokens);
            if group.tokens.is_empty() {
                continue;
            }
            if group.must_read_history {
                self.start_history_read(group);
                continue;
            }
            match self
                .feed
                .join(self.stream, &group.selector, &group.tokens, group.next)
            {
                JoinResult::Live { batch, next } => {
                    if let Some(batch) = batch {
                        self.send_batch(&group.tokens, &batch, None).await?;
                    }
                    for token in &group.tokens {
                        if let Some(watch) = self.table.get_mut(*token) {
                            watch.joined = true;
                            watch.next = watch.next.max(next);
                        }
                    }
                }
                JoinResult::Behind => self.start_history_read(group),
                JoinResult::NotReady => {
                    self.unsynced.push_front(group);
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn start_history_read(&mut self, group: UnsyncedGroup) {
        let query = HistoryQuery {
            from: group.next,
            key: group.selector.key.clone(),
            range_end: group.selector.range_end.clone(),
            limit_bytes: limits::WATCH_RESPONSE_BYTES as u64,
            prev_kv: self.table.any_prev_kv(&group.tokens),
        };
        let source = self.source.clone();
        let space = self.space.clone();
        let stalled = group.stalled;
        let future = Box::pin(async move {
            if stalled {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            source.history(&space, query).await
        });
        self.history_read = Some((group, future));
    }

    pub(super) async fn handle_history_page(
        &mut self,
        page: Result<HistoryPage, ServerError>,
    ) -> Result<(), StreamEnd> {
        let Some((mut group, _)) = self.history_read.take() else {
            return Ok(());
        };
        match page {
            // As in etcd, a key space that was never compacted has compact revision -1. A start revision
            // below -1 counts as compacted, and a watch from -1 has no past events.
            Ok(_) if group.next < NEVER_COMPACTED => {
                self.cancel_compacted(&group.tokens, NEVER_COMPACTED).await
            }
            Ok(_) if group.next == NEVER_COMPACTED => {
                let next_revision = |token: &u64| self.table.get_mut(*token).map(|watch| watch.next);
                let next = group.tokens.iter().filter_map(next_revision).max();
                self.advance_and_requeue(group, next.unwrap_or_default());
                Ok(())
            }
            Ok(page) => {
                let through = page.history.through;
                let newest = (through >= page.revision).then_some(page.revision);
                let batch = batch_of(page.history.events);
                self.send_batch(&group.tokens, &batch, newest).await?;
                group.stalled = through < group.next;
                self.advance_and_requeue(group, through + 1);
                Ok(())
            }
            Err(ServerError::Refused(refusal)) if refusal.kind == RefusalKind::Compacted as i32 => {
                self.cancel_compacted(&group.tokens, refusal.detail).await
            }
            Err(error) if is_worth_retrying(&error) => {
                group.stalled = true;
                self.unsynced.push_back(group);
                Ok(())
            }
            Err(error) => Err(StreamEnd::Failed(Status::from(error))),
        }
    }

    /// Records that the watches have been sent all events before `next`, and queues them to catch up further.
    fn advance_and_requeue(&mut self, mut group: UnsyncedGroup, next: i64) {
        group.must_read_history = false;
        group.next = group.next.max(next);
        for token in &group.tokens {
            if let Some(watch) = self.table.get_mut(*token) {
                watch.next = watch.next.max(group.next);
            }
        }
        self.unsynced.push_back(group);
    }

    async fn cancel_compacted(&mut self, tokens: &[u64], compact_revision: i64) -> Result<(), StreamEnd> {
        let revision = self.feed.head().unwrap_or(compact_revision);
        for token in tokens {
            let Some(watch) = self.table.remove(*token) else {
                continue;
            };
            self.hub.watches.fetch_sub(1, Ordering::Relaxed);
            let mut frame = self.frame(watch.id, revision);
            frame.head.canceled = true;
            frame.head.compact_revision = compact_revision;
            self.push(frame);
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Sends the progress notifications that are due, once all events up to their revision have been sent.
    pub(super) fn send_progress(&mut self) {
        if self.progress_due.is_empty() && !self.progress_requested {
            return;
        }
        let Some(revision) = self.feed.progress(&self.inbox) else {
            return;
        };
        for token in std::mem::take(&mut self.progress_due) {
            let Some(watch) = self.table.get_mut(token) else {
                continue;
            };
            if watch.joined && watch.next <= revision + 1 {
                watch.next = revision + 1;
                let id = watch.id;
                let frame = self.frame(id, revision);
                self.push(frame);
            }
        }
        if self.progress_requested && self.pending.is_empty() && self.table.try_advance_all(revision) {
            self.progress_requested = false;
            if self.table.len() > 0 {
                let frame = self.frame(INVALID_WATCH_ID, revision);
                self.push(frame);
            }
        }
    }
}

/// Encodes events from history as a batch, grouped by revision.
fn batch_of(events: Vec<HistoryEvent>) -> EventBatch {
    let mut revisions: VecDeque<EncodedRevision> = VecDeque::new();
    for event in events {
        let kind = if event.delete {
            EventKind::Delete
        } else {
            EventKind::Put
        };
        let kv: KeyValue = event.kv.unwrap_or_default();
        let encoded = EncodedEvent::new(kind, &kv, event.prev_kv.as_ref());
        match revisions.back_mut() {
            Some(last) if last.revision == kv.mod_revision => last.push(encoded),
            Some(_) | None => {
                revisions.push_back(EncodedRevision::from_events(kv.mod_revision, vec![encoded]))
            }
        }
    }
    let mut batch = EventBatch::default();
    for revision in revisions {
        let revision = Arc::new(revision);
        (0..revision.events.len()).for_each(|n| batch.push(&revision, n));
    }
    batch
}
