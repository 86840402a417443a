//! Range reads at the current or a past revision. The order of steps matches etcd 3.5: fetch, filter, sort,
//! truncate.
//!
//! Do not reword the refusal messages: etcd clients match on them.

mod collect;
pub(crate) mod encoded;

use std::ops::ControlFlow;

use bytes::Bytes;

use self::collect::RangeCollector;
use super::budget::ByteBudget;
use super::{CommandError, refusal, refusal_with_detail};
use crate::command::{RangeRequest, RangeResponse};
use crate::outcome::{Refusal, RefusalKind};
use crate::record::key::UserRange;
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::versions;
use crate::record::{Space, decode};
use crate::view::View;

/// What the caller of [`range`] allows and knows.
#[derive(Clone, Copy)]
pub(crate) struct RangeOptions {
    /// Keep only as many key-values as the limit needs. Otherwise a sorted or filtered range is charged for
    /// all of them, as it is in logs of older formats.
    pub bounded: bool,
    /// The number of keys in the range, if it is known. The scan then ends once it has reached the limit.
    pub count: Option<u64>,
}

/// Stateless validation of a range request.
pub(crate) fn check(request: &RangeRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(refusal(RefusalKind::EmptyKey, "etcdserver: key is not provided"));
    }
    if !(0..=2).contains(&request.sort_order) || !(0..=4).contains(&request.sort_target) {
        return Err(refusal(RefusalKind::Invalid, "etcdserver: invalid sort option"));
    }
    Ok(())
}

/// etcd's `ErrCompacted`, with the compact revision as detail.
pub(crate) fn compacted(metadata: &Namespace) -> Refusal {
    let text = "etcdserver: mvcc: required revision has been compacted";
    refusal_with_detail(RefusalKind::Compacted, text, metadata.compact_revision)
}

/// etcd's `ErrFutureRev`, with the current revision as detail.
pub(crate) fn future(current: i64) -> Refusal {
    refusal_with_detail(
        RefusalKind::FutureRevision,
        "etcdserver: mvcc: required revision is a future revision",
        current,
    )
}

/// Resolves the revision to read at, rejecting a future or compacted one. `current` is the latest visible
/// revision.
pub(crate) fn revision_of(requested: i64, metadata: &Namespace, current: i64) -> Result<i64, Refusal> {
    if requested > current {
        Err(future(current))
    } else if requested <= 0 {
        Ok(current)
    } else if requested < metadata.compact_revision {
        Err(compacted(metadata))
    } else {
        Ok(requested)
    }
}

/// Executes a range request that passed [`check`]. Rejects it if the result exceeds `budget`.
pub(crate) fn range(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    current: i64,
    request: &RangeRequest,
    options: RangeOptions,
    budget: &mut ByteBudget,
) -> Result<RangeResponse, CommandError> {
    let revision = revision_of(request.revision, metadata, current)?;
    let range = UserRange::new(&request.key, &request.range_end);
    let mut found = RangeCollector::new(request, options.bounded, budget);
    let count = match &range {
        UserRange::One(user_key) if revision == current => found.add_one(kv::head(view, space, user_key)?)?,
        UserRange::One(user_key) => found.add_one(versions::record_at(view, space, user_key, revision)?)?,
        _ if revision == current => {
            // The total number of keys is in the metadata.
            let count = options.count.or(range.is_all().then_some(metadata.keys));
            collect_current(view, space, &range, count, &mut found)?
        }
        _ => collect_historical(view, space, &range, revision, options.count, &mut found)?,
    };
    Ok(found.into_response(count))
}

/// Collects the current key-values and returns the number of keys in the range.
fn collect_current(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    known_count: Option<u64>,
    found: &mut RangeCollector<'_>,
) -> Result<u64, CommandError> {
    if let Some(count) = known_count.filter(|_| !found.needs_more()) {
        return Ok(count);
    }
    let (from, to) = range.heads(space);
    let mut count = 0;
    let mut failure = None;
    view.scan(&from, &to, found.fetch.is_reverse(), &mut |_, value| {
        count += 1;
        if found.needs_more() {
            let head = decode("a head record", Bytes::copy_from_slice(value)).map_err(CommandError::from);
            failure = head.and_then(|head| add_head(view, space, head, found)).err();
        } else if known_count.is_some() {
            return ControlFlow::Break(());
        }
        match failure {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        }
    })?;
    failure.map_or(Ok(known_count.unwrap_or(count)), Err)
}

/// Adds a head or an event. An omitted value is read only if the response needs it.
fn add_head(
    view: &dyn View,
    space: Space,
    mut head: KvRecord,
    found: &mut RangeCollector<'_>,
) -> Result<(), CommandError> {
    if found.needs_value(&head.kv) {
        head = kv::resolve(view, space, head)?;
    }
    Ok(found.add(head)?)
}

/// Collects the key-values as of `revision` and returns the number of keys in the range.
fn collect_historical(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    revision: i64,
    known_count: Option<u64>,
    found: &mut RangeCollector<'_>,
) -> Result<u64, CommandError> {
    let mut count = 0;
    let reverse = found.fetch.is_reverse();
    versions::each_live_key::<CommandError>(view, space, range, revision, reverse, |source| {
        count += 1;
        if found.needs_more() {
            add_head(view, space, source.read(view, space, revision)?, found)?;
        } else if known_count.is_some() {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(known_count.unwrap_or(count))
}
