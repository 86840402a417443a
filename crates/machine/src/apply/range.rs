//! Range reads at the current or a past revision. The order of steps matches etcd 3.5: fetch, filter, sort,
//! truncate.
//!
//! Do not reword the refusal messages: etcd clients match on them.

mod collect;
pub(crate) mod encoded;

use std::ops::ControlFlow;

use bytes::Bytes;

use self::collect::{Fetch, RangeCollector};
use super::budget::ByteBudget;
use super::{CommandError, refusal, refusal_with_detail};
use crate::command::{RangeRequest, RangeResponse};
use crate::outcome::{Refusal, RefusalKind};
use crate::record::key::{self, UserRange};
use crate::record::kv::{self, EventPosition, KvRecord, Namespace, Version};
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

/// Number of keys from which a read at a past revision scans the heads. Starting a scan costs several lookups.
const MIN_SCANNED_KEYS: usize = 3;
/// That scan ends once it has skipped as many newer heads as the number of keys divided by this.
const MAX_CHANGED_DIVISOR: usize = 2;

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
        UserRange::One(user_key) => found.add_one(kv::record_at(view, space, user_key, revision)?)?,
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

/// Adds a head. Its value is read only if the response needs it.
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
    let mut positions = Vec::new();
    let mut count = 0;
    let fetch: Fetch = found.fetch;
    versions_at(
        view,
        space,
        range,
        revision,
        fetch.is_reverse(),
        &mut |at, version| {
            count += 1;
            if fetch.needs_more(positions.len()) {
                positions.push(EventPosition {
                    revision: at,
                    sub: version.sub,
                });
            } else if known_count.is_some() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        },
    )?;
    fetch_events(view, space, range, revision, &positions, found)?;
    Ok(known_count.unwrap_or(count))
}

/// Adds the events at `positions`, which are those of the range's first keys at `revision`, in scan order.
///
/// The log is ordered by revision, so it costs a lookup per key. Most keys of a paged listing have not changed since
/// its revision, and a scan of their heads finds the same records much faster.
fn fetch_events(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    revision: i64,
    positions: &[EventPosition],
    found: &mut RangeCollector<'_>,
) -> Result<(), CommandError> {
    let logged = |position: &EventPosition| kv::require_log(view, space, position.revision, position.sub);
    let mut rest = positions.iter();
    let mut changed = 0;
    let mut failure = None;
    let reverse = found.fetch.is_reverse();
    let mut visit = |value: &[u8]| -> Result<bool, CommandError> {
        let head: KvRecord = decode("a head record", Bytes::copy_from_slice(value))?;
        if head.kv.mod_revision > revision {
            changed += 1;
            return Ok(changed <= positions.len() / MAX_CHANGED_DIVISOR);
        }
        for position in rest.by_ref() {
            if *position == head.position() {
                add_head(view, space, head, found)?;
                break;
            }
            found.add(logged(position)?)?;
        }
        Ok(rest.len() > 0)
    };
    if positions.len() >= MIN_SCANNED_KEYS {
        let (from, to) = range.heads(space);
        view.scan(&from, &to, reverse, &mut |_, value| match visit(value) {
            Ok(true) => ControlFlow::Continue(()),
            end => {
                failure = end.err();
                ControlFlow::Break(())
            }
        })?;
    }
    failure.map_or(Ok(()), Err)?;
    rest.try_for_each(|position| Ok(found.add(logged(position)?)?))
}

/// For each key in the range that was live at `revision`, visits its version at that revision.
pub(crate) fn versions_at(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    revision: i64,
    reverse: bool,
    visit: &mut dyn FnMut(i64, Version) -> ControlFlow<()>,
) -> Result<(), ViewError> {
    let (from, to) = range.versions(space);
    let mut key: Vec<u8> = Vec::new();
    let mut best: Option<(i64, Version)> = None;
    let mut failure = None;
    view.scan(&from, &to, reverse, &mut |record_key, value| {
        let parsed = key::split_version(&record_key[key::PREFIX_BYTES..]).and_then(|(escaped, at)| {
            decode::<Version>("a version record", Bytes::copy_from_slice(value))
                .map(|version| (escaped, at, version))
        });
        let (escaped, at, version) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => {
                failure = Some(error);
                return ControlFlow::Break(());
            }
        };
        if escaped != key {
            if let Some((at, version)) = best.take().filter(|(_, version)| !version.delete) {
                visit(at, version)?;
            }
            key.clear();
            key.extend_from_slice(escaped);
        }
        if at <= revision && best.as_ref().is_none_or(|(best_at, _)| at > *best_at) {
            best = Some((at, version));
        }
        ControlFlow::Continue(())
    })?;
    if let Some(error) = failure {
        return Err(error);
    }
    if let Some((at, version)) = best.filter(|(_, version)| !version.delete) {
        let _ = visit(at, version);
    }
    Ok(())
}
