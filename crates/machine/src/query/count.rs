//! Derives the count of a range from the count of an earlier, larger range.
//!
//! Every page of a listing reports the number of keys from its start to the end of the range. Counting them
//! for each page would make the listing quadratic. Consecutive pages differ by one page of keys and by the
//! writes in between, so those are counted instead.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::command::RangeRequest;
use crate::record::key::{self, UserRange};
use crate::record::kv::{KvRecord, Namespace};
use crate::record::versions::each_live_key;
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

/// Maximum number of pages between a known count and a request. Other nodes may have served them.
const MAX_SKIPPED_PAGES: u64 = 8;
/// Number of keys that may be skipped in addition, for listings with tiny pages.
const MAX_SKIPPED_KEYS: u64 = 1024;

/// The number of keys that a range had at a revision. It never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeCount {
    start: Bytes,
    /// `None` if the range is unbounded.
    end: Option<Bytes>,
    revision: i64,
    count: u64,
}

impl RangeCount {
    /// Records the count in the response to `request`. `current` is the revision in that response's header.
    pub fn new(request: &RangeRequest, current: i64, count: i64) -> RangeCount {
        let (start, end) = UserRange::new(&request.key, &request.range_end).bounds();
        // Copy the keys, because they may be slices of a large request.
        RangeCount {
            start: Bytes::copy_from_slice(&start),
            end: end.as_deref().map(Bytes::copy_from_slice),
            revision: if request.revision > 0 {
                request.revision
            } else {
                current
            },
            count: count as u64,
        }
    }

    fn contains(&self, start: &Bytes, end: Option<&Bytes>) -> bool {
        let ends_later = |own: &Bytes| end.is_some_and(|end| end <= own);
        self.start <= *start && self.end.as_ref().is_none_or(ends_later)
    }
}

/// Returns the count of a limited range at `revision`, if it can be derived cheaply from one of `known`.
pub(super) fn derive(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    request: &RangeRequest,
    revision: i64,
    known: &[RangeCount],
) -> Result<Option<u64>, ViewError> {
    if request.limit <= 0 || request.range_end.is_empty() {
        return Ok(None);
    }
    let range = UserRange::new(&request.key, &request.range_end);
    let (start, end) = range.bounds();
    if end.as_ref().is_some_and(|end| *end <= start) {
        return Ok(None);
    }
    let usable = known.iter().filter(|known| {
        (metadata.compact_revision..=revision).contains(&known.revision)
            && known.contains(&start, end.as_ref())
    });
    let narrowest = usable.min_by_key(|&known| {
        let end = (known.end.is_none(), &known.end);
        (end, Reverse(&known.start), Reverse(known.revision))
    });
    let Some(base) = narrowest else {
        return Ok(None);
    };
    let before = UserRange::Until(base.start.clone(), start);
    let after = end.map(|end| match &base.end {
        Some(base_end) => UserRange::Until(end, base_end.clone()),
        None => UserRange::From(end),
    });
    let max_skipped = (request.limit as u64).saturating_mul(MAX_SKIPPED_PAGES);
    let max_skipped = max_skipped.saturating_add(MAX_SKIPPED_KEYS);
    let mut skipped = 0;
    for outside in std::iter::once(before).chain(after) {
        each_live_key::<ViewError>(view, space, &outside, base.revision, false, |_| {
            skipped += 1;
            Ok(if skipped > max_skipped {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
    }
    if skipped > max_skipped {
        return Ok(None);
    }
    let change = change_since(view, space, &range, base.revision, revision, base.count)?;
    Ok(change.and_then(|change| base.count.checked_sub(skipped)?.checked_add_signed(change)))
}

/// Returns the keys created minus the keys deleted in a range after revision `from`, up to revision `to`.
/// Returns `None` if there were more than `max_events` events.
fn change_since(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    from: i64,
    to: i64,
    max_events: u64,
) -> Result<Option<i64>, ViewError> {
    let mut change = 0;
    let mut events = 0;
    let mut failure = None;
    let from = key::log(space, from + 1, 0);
    let to = key::log(space, to + 1, 0);
    view.scan(&from, &to, false, &mut |_, value| {
        events += 1;
        match decode::<KvRecord>("a log record", Bytes::copy_from_slice(value)) {
            Ok(event) if !range.contains(&event.kv.key) => {}
            Ok(event) if event.delete => change -= 1,
            Ok(event) => change += i64::from(event.kv.version == 1),
            Err(error) => failure = Some(error),
        }
        if failure.is_some() || events > max_events {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    failure.map_or(Ok((events <= max_events).then_some(change)), Err)
}
