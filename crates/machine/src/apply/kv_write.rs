//! Puts and deletes, as single commands or as part of a larger revision.

mod checks;

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use types::injected_bug::{self, InjectedBug};
use types::limits;

pub use self::checks::check_quota;
pub(super) use self::checks::{
    check_delete, check_key_exists, check_lease, check_put, check_size, put_bytes,
};
use super::budget::{ByteBudget, delete_cost_bytes, kv_cost_bytes};
use super::{CommandError, Context};
use crate::command::{DeleteRangeRequest, KeyValue, PutRequest};
use crate::outcome::{CommandResult, Deleted, Event, EventKind, Events, Put};
use crate::record::key::{self, UserRange};
use crate::record::kv::{self, EventPosition, KvRecord, Namespace};
use crate::record::{Space, decode, encode, versions};
use crate::replay::{LINKED_HISTORY_FORMAT, SPARSE_INDEX_FORMAT};
use crate::view::{View, ViewError};

/// Builds one revision. If an operation is rejected after an earlier one has written, the caller must roll
/// back the overlay, as transactions do. A single put or delete is always rejected before it writes.
pub struct Write<'c, 'v> {
    pub context: &'c mut Context<'v>,
    pub space: Space,
    /// The key space's updated metadata. Its revision is incremented only by [`Write::finish`].
    pub metadata: Namespace,
    events: Vec<Event>,
    /// Total size of the previous key-values in `events`.
    previous_bytes: u64,
    /// Whether previous key-values are omitted from the events because they are too large.
    prev_kvs_omitted: bool,
    /// Budget for the key-values in the response.
    pub(super) response_budget: ByteBudget,
    /// Budget for deleted keys and for values rewritten by `ignore_value`.
    change_budget: ByteBudget,
}

/// A key that is about to be deleted.
struct PendingDelete {
    key: Bytes,
    /// Position of the key's last put.
    position: EventPosition,
    /// The tombstone's [`KvRecord::gap_created`].
    gap_created: Option<i64>,
    lease: i64,
    size_bytes: u64,
    /// Hash of the key's head record.
    hash: u128,
    /// The key-value, if the response or the watch event needs it.
    before: Option<KeyValue>,
}

impl<'c, 'v> Write<'c, 'v> {
    pub fn begin(context: &'c mut Context<'v>, space: Space) -> Result<Write<'c, 'v>, ViewError> {
        let metadata = context.metadata(space)?.clone();
        let budget_bytes = context.budget_bytes();
        Ok(Write {
            context,
            space,
            metadata,
            events: Vec::new(),
            previous_bytes: 0,
            prev_kvs_omitted: false,
            response_budget: ByteBudget::for_response(budget_bytes),
            change_budget: ByteBudget::for_changes(budget_bytes),
        })
    }

    /// Allocates space for exactly `count` events. Watches keep them in memory, including any spare capacity.
    pub fn expect_events(&mut self, count: usize) {
        self.events.reserve_exact(count);
    }

    /// The revision that reads within this write see: the new one once anything has changed.
    pub fn current(&self) -> i64 {
        self.metadata.revision + i64::from(!self.events.is_empty())
    }

    /// The revision assigned to the changes.
    pub fn next(&self) -> i64 {
        self.metadata.revision + 1
    }

    /// Whether a watcher on this node would receive the previous key-value of the next event.
    fn is_watched(&self) -> bool {
        !self.prev_kvs_omitted && (self.context.is_watched)(self.space.namespace.0)
    }

    /// Returns the back pointer to store. It is omitted until the partition has seen the linked format,
    /// because replicas of an older build would write different records.
    fn link(&self, previous: Option<EventPosition>) -> Option<EventPosition> {
        previous.filter(|_| self.context.state.format >= LINKED_HISTORY_FORMAT)
    }

    /// Writes a key.
    pub fn put(&mut self, request: &PutRequest) -> Result<Put, CommandError> {
        let head_key = key::head(self.space, &request.key);
        let old_head = self.context.overlay.get(&head_key)?;
        let needs_value = || request.prev_kv || request.ignore_value || self.is_watched();
        let read = |old: &Bytes| read_head(&self.context.overlay, self.space, old.clone(), needs_value);
        let old = old_head.as_ref().map(read).transpose()?;
        let old_bytes = old.as_ref().map(KvRecord::size_bytes);
        let lacks_value = old.as_ref().is_some_and(|old| old.value_omitted);
        let gap_created = old.as_ref().and_then(KvRecord::gap);
        let (previous, before) = old.map(|record| (record.position(), record.kv)).unzip();
        let mut prev_kv = before.as_ref().filter(|_| request.prev_kv).cloned();
        if injected_bug::is_enabled(InjectedBug::PreviousForgotten) {
            prev_kv = None;
        }
        if let Some(returned) = &prev_kv {
            self.response_budget.charge(kv_cost_bytes(returned))?;
        }
        let revision = self.next();
        let mut kv = KeyValue {
            key: request.key.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: request.value.clone(),
            lease: request.lease,
        };
        if let Some(before) = &before {
            kv.create_revision = before.create_revision;
            kv.version = before.version + 1;
            if request.ignore_value {
                self.change_budget.charge(kv_cost_bytes(before))?;
                kv.value = before.value.clone();
            }
            if request.ignore_lease {
                kv.lease = before.lease;
            }
        }
        self.attach(&kv, before.as_ref())?;
        let format = self.context.state.format;
        let unindexed = format >= SPARSE_INDEX_FORMAT && !versions::is_indexed(&kv);
        let record = KvRecord {
            kv,
            sub: self.events.len() as u32,
            previous: self.link(previous),
            unindexed,
            gap_created: gap_created.filter(|_| !unindexed),
            ..Default::default()
        };
        let encoded = encode(&record);
        let head = if self.metadata.stores_once(format, record.kv.value.len()) {
            encode(&record.without_value(format))
        } else {
            encoded.clone()
        };
        self.context
            .overlay
            .replace(head_key, old_head.as_deref(), head)?;
        self.metadata.live_bytes += record.size_bytes();
        match old_bytes {
            Some(old_bytes) => self.metadata.live_bytes -= old_bytes,
            None => self.metadata.keys += 1,
        }
        if lacks_value {
            self.omit_prev_kvs();
        }
        self.record(EventKind::Put, record, encoded, before)?;
        Ok(Put { prev_kv })
    }

    fn delete(&mut self, pending: PendingDelete) -> Result<(), ViewError> {
        let head_key = key::head(self.space, &pending.key);
        self.context.overlay.remove_hashed(head_key, pending.hash)?;
        if pending.lease != 0 {
            self.context.overlay.remove_known(
                key::attachment(self.space, pending.lease, &pending.key),
                Bytes::new(),
            )?;
        }
        let kv = KeyValue {
            key: pending.key,
            mod_revision: self.next(),
            ..Default::default()
        };
        let record = KvRecord {
            kv,
            sub: self.events.len() as u32,
            delete: true,
            previous: self.link(Some(pending.position)),
            gap_created: pending.gap_created,
            ..Default::default()
        };
        let encoded = encode(&record);
        self.metadata.keys -= 1;
        self.metadata.live_bytes -= pending.size_bytes;
        if pending.before.is_none() {
            self.omit_prev_kvs();
        }
        self.record(EventKind::Delete, record, encoded, pending.before)
    }

    /// Deletes a range. Any rejection happens before the first key is deleted.
    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> Result<Deleted, CommandError> {
        let range = UserRange::new(&request.key, &request.range_end);
        let mut pending = self.collect_deletes(&range, request.prev_kv)?;
        let deleted = pending.len() as i64;
        let prev_kvs = if request.prev_kv {
            pending
                .iter()
                .filter_map(|pending| pending.before.clone())
                .collect()
        } else {
            Vec::new()
        };
        if injected_bug::is_enabled(InjectedBug::LastKeySpared) && pending.len() > 1 {
            pending.pop();
        }
        for pending in pending {
            self.delete(pending)?;
        }
        Ok(Deleted { deleted, prev_kvs })
    }

    /// Collects the keys in a range, in order. Their values are kept if the request needs them or if they are
    /// small enough for watch events.
    fn collect_deletes(
        &mut self,
        range: &UserRange,
        wants_prev_kv: bool,
    ) -> Result<Vec<PendingDelete>, CommandError> {
        let is_watched = self.is_watched();
        let response_budget = &mut self.response_budget;
        let change_budget = &mut self.change_budget;
        let mut deletes = Vec::new();
        let mut prev_bytes = self.previous_bytes;
        let omitted = self.prev_kvs_omitted;
        let overlay = &self.context.overlay;
        let space = self.space;
        each_head(self.context, space, range, &mut |head_key, value| {
            let record = read_head(overlay, space, Bytes::copy_from_slice(value), || {
                wants_prev_kv || is_watched
            })?;
            let kv = &record.kv;
            change_budget.charge(delete_cost_bytes(&kv.key))?;
            if wants_prev_kv {
                response_budget.charge(kv_cost_bytes(kv))?;
            }
            prev_bytes += record.size_bytes();
            let needed = wants_prev_kv || (!omitted && prev_bytes <= limits::WATCH_PREV_KV_BYTES);
            deletes.push(PendingDelete {
                // Copy the key, because the decoded slice would keep the whole record alive.
                key: Bytes::copy_from_slice(&kv.key),
                position: record.position(),
                gap_created: record.gap(),
                lease: kv.lease,
                size_bytes: record.size_bytes(),
                hash: overlay.hash_of(head_key, value),
                before: (needed && !record.value_omitted).then_some(record.kv),
            });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(deletes)
    }

    /// Whether the budget allows deleting one more key.
    pub fn can_delete(&self, user_key: &[u8]) -> bool {
        self.change_budget.fits(delete_cost_bytes(user_key))
    }

    /// Deletes a key attached to a lease that is being revoked or expired.
    pub fn delete_attached(&mut self, user_key: &[u8], lease: i64) -> Result<(), CommandError> {
        let range = UserRange::One(Bytes::copy_from_slice(user_key));
        match self.collect_deletes(&range, false)?.pop() {
            Some(pending) if pending.lease == lease => Ok(self.delete(pending)?),
            _ => Err(ViewError::new(format!(
                "key {user_key:02x?} is attached to lease {lease}, but its head record disagrees"
            ))
            .into()),
        }
    }

    fn attach(&mut self, kv: &KeyValue, before: Option<&KeyValue>) -> Result<(), ViewError> {
        let old = before.map_or(0, |before| before.lease);
        if old == kv.lease {
            return Ok(());
        }
        if old != 0 {
            self.context
                .overlay
                .remove_known(key::attachment(self.space, old, &kv.key), Bytes::new())?;
        }
        if kv.lease != 0 {
            self.context
                .overlay
                .insert(key::attachment(self.space, kv.lease, &kv.key), Bytes::new())?;
        }
        Ok(())
    }

    /// Writes the history of one change and queues its watch event.
    fn record(
        &mut self,
        kind: EventKind,
        entry: KvRecord,
        encoded: Bytes,
        prev_kv: Option<KeyValue>,
    ) -> Result<(), ViewError> {
        let revision = entry.kv.mod_revision;
        let overlay = &self.context.overlay;
        if !entry.unindexed {
            let version_key = key::version(self.space, &entry.kv.key, revision);
            overlay.insert(version_key, encode(&entry.version()))?;
        }
        overlay.insert(key::log(self.space, revision, entry.sub), encoded)?;
        self.metadata.total_bytes += entry.size_bytes();
        self.previous_bytes += prev_kv.as_ref().map_or(0, bytes_of);
        if self.previous_bytes > limits::WATCH_PREV_KV_BYTES {
            self.omit_prev_kvs();
        }
        self.events.push(Event {
            kind,
            kv: entry.kv,
            prev_kv: prev_kv.filter(|_| !self.prev_kvs_omitted),
        });
        Ok(())
    }

    /// Drops the previous key-values from all events of this revision.
    fn omit_prev_kvs(&mut self) {
        if !self.prev_kvs_omitted {
            self.prev_kvs_omitted = true;
            self.events.iter_mut().for_each(|event| event.prev_kv = None);
        }
    }

    /// Completes the write. The revision is incremented only if something changed.
    pub fn finish(mut self) {
        self.context.used_bytes += self.response_budget.used_bytes() + self.change_budget.used_bytes();
        if !self.events.is_empty() {
            self.metadata.revision += 1;
            if injected_bug::is_enabled(InjectedBug::RevisionStuck) && self.metadata.revision % 20 == 0 {
                self.metadata.revision -= 1;
            }
            self.context.push_events(Events {
                namespace: self.space.namespace.0,
                revision: self.metadata.revision,
                events: self.events,
                prev_kvs_omitted: self.prev_kvs_omitted,
            });
            if injected_bug::is_enabled(InjectedBug::RevisionBack) && self.metadata.revision % 20 == 0 {
                self.metadata.revision -= 10;
            }
        }
        self.context.set_metadata(self.space, self.metadata);
    }
}

/// Decodes a head. An omitted value is read only if it is needed, or if the head lacks its length.
fn read_head(
    view: &dyn View,
    space: Space,
    head: Bytes,
    needs_value: impl FnOnce() -> bool,
) -> Result<KvRecord, ViewError> {
    let head: KvRecord = decode("a head record", head)?;
    if head.value_omitted && (!head.has_size() || needs_value()) {
        kv::resolve(view, space, head)
    } else {
        Ok(head)
    }
}

/// A visitor's result: whether to continue the scan, or the error that ends the command.
type VisitResult = Result<ControlFlow<()>, CommandError>;

/// Visits the head records of a range in key order, one at a time.
pub(super) fn each_head(
    context: &Context<'_>,
    space: Space,
    range: &UserRange,
    visit: &mut dyn FnMut(&[u8], &[u8]) -> VisitResult,
) -> Result<(), CommandError> {
    let overlay = &context.overlay;
    let UserRange::One(user_key) = range else {
        let (from, to) = range.heads(space);
        let mut failure = None;
        overlay.scan(&from, &to, false, &mut |head_key, value| {
            visit(head_key, value).unwrap_or_else(|error| {
                failure = Some(error);
                ControlFlow::Break(())
            })
        })?;
        return failure.map_or(Ok(()), Err);
    };
    let head_key = key::head(space, user_key);
    if let Some(value) = overlay.probe(&head_key)? {
        let _ = visit(&head_key, &value)?;
    }
    Ok(())
}

fn bytes_of(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

/// Handles `Put`.
pub(super) fn put(
    context: &mut Context<'_>,
    space: Space,
    request: &PutRequest,
) -> Result<CommandResult, CommandError> {
    check_put(request)?;
    check_size(request.encoded_len())?;
    let bytes = put_bytes(context, space, request)?;
    check_quota(context.metadata(space)?, bytes)?;
    check_lease(context, space, request.lease)?;
    check_key_exists(context, space, request)?;
    let mut write = Write::begin(context, space)?;
    write.expect_events(1);
    let result = write.put(request)?;
    write.finish();
    Ok(CommandResult::Put(result))
}

/// Handles `DeleteRange`.
pub(super) fn delete_range(
    context: &mut Context<'_>,
    space: Space,
    request: &DeleteRangeRequest,
) -> Result<CommandResult, CommandError> {
    check_delete(request)?;
    check_size(request.encoded_len())?;
    let mut write = Write::begin(context, space)?;
    let deleted = write.delete_range(request)?;
    write.finish();
    Ok(CommandResult::Deleted(deleted))
}
