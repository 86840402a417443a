//! Filters, sorts and truncates the key-values of a range, holding no more of them than the request needs.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use bytes::Bytes;

use crate::apply::budget::{ByteBudget, kv_cost_bytes};
use crate::command::{KeyValue, RangeRequest, RangeResponse};
use crate::outcome::Refusal;
use crate::record::kv::KvRecord;

/// Values of [`RangeRequest::sort_target`] and [`RangeRequest::sort_order`].
const BY_KEY: i32 = 0;
const BY_VALUE: i32 = 4;
const UNSORTED: i32 = 0;
const DESCENDING: i32 = 2;

/// Which key-values a range has to fetch. Each number is one more than the limit, to find out whether to set
/// `more`.
#[derive(Clone, Copy)]
pub(super) enum Fetch {
    Nothing,
    /// Those with the lowest keys.
    First(usize),
    /// Those with the highest keys.
    Last(usize),
    /// Those that come first in the requested order. All key-values have to be examined.
    Top(usize),
    All,
}

impl Fetch {
    fn new(request: &RangeRequest, bounded: bool) -> Fetch {
        let filtered = is_filtered(request);
        let count = limit(request).saturating_add(1);
        match (request.sort_order, request.sort_target) {
            _ if request.count_only => Fetch::Nothing,
            _ if limit(request) == 0 => Fetch::All,
            // As in etcd, a sort target without an order sorts only what was fetched.
            (UNSORTED, _) if !filtered => Fetch::First(count),
            _ if !bounded => Fetch::All,
            (DESCENDING, BY_KEY) if !filtered => Fetch::Last(count),
            (_, BY_KEY) if !filtered => Fetch::First(count),
            _ => Fetch::Top(count),
        }
    }

    pub(super) fn needs_more(self, have: usize) -> bool {
        match self {
            Fetch::Nothing => false,
            Fetch::First(count) | Fetch::Last(count) => have < count,
            Fetch::Top(_) | Fetch::All => true,
        }
    }

    /// Whether keys are to be scanned in descending order.
    pub(super) fn is_reverse(self) -> bool {
        matches!(self, Fetch::Last(_))
    }
}

fn is_filtered(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether the response is the range's first key-values, whole and in the order of their keys.
pub(super) fn is_plain(request: &RangeRequest) -> bool {
    let is_in_key_order = request.sort_target == BY_KEY && request.sort_order != DESCENDING;
    is_in_key_order && !is_filtered(request) && !request.keys_only && !request.count_only
}

/// The request's limit, or 0 for none.
pub(super) fn limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).unwrap_or(0)
}

/// Collects the key-values for a range response.
pub(super) struct RangeCollector<'r> {
    request: &'r RangeRequest,
    pub(super) fetch: Fetch,
    budget: &'r mut ByteBudget,
    kvs: Vec<KeyValue>,
    /// Replaces `kvs` for [`Fetch::Top`]. Its greatest element is the first to be dropped.
    top: BinaryHeap<Ranked<'r>>,
}

impl<'r> RangeCollector<'r> {
    pub(super) fn new(request: &'r RangeRequest, bounded: bool, budget: &'r mut ByteBudget) -> Self {
        RangeCollector {
            request,
            fetch: Fetch::new(request, bounded),
            budget,
            kvs: Vec::new(),
            top: BinaryHeap::new(),
        }
    }

    pub(super) fn needs_more(&self) -> bool {
        self.fetch.needs_more(self.kvs.len())
    }

    /// Whether [`RangeCollector::add`] would look at the value of `kv`.
    pub(super) fn needs_value(&self, kv: &KeyValue) -> bool {
        let request = self.request;
        (!request.keys_only || request.sort_target == BY_VALUE) && matches_filters(request, kv)
    }

    /// Adds a key-value unless the request's filters or its limit exclude it.
    pub(super) fn add(&mut self, record: KvRecord) -> Result<(), Refusal> {
        let request = self.request;
        let mut kv = record.kv;
        if !matches_filters(request, &kv) {
            return Ok(());
        }
        if request.keys_only && request.sort_target != BY_VALUE {
            // Copy the key, because the decoded slice would keep the whole record alive.
            kv.key = Bytes::copy_from_slice(&kv.key);
            kv.value = Bytes::new();
        }
        let cost_bytes = kv_cost_bytes(&kv);
        let Fetch::Top(count) = self.fetch else {
            self.kvs.push(kv);
            return self.budget.charge(cost_bytes);
        };
        let ranked = Ranked { request, kv };
        if self.top.len() == count {
            let Some(last) = self.top.peek().filter(|last| ranked < **last) else {
                return Ok(());
            };
            self.budget.refund(kv_cost_bytes(&last.kv));
            self.top.pop();
        }
        self.top.push(ranked);
        self.budget.charge(cost_bytes)
    }

    /// Adds the result of a single-key lookup and returns the count, 0 or 1.
    pub(super) fn add_one(&mut self, record: Option<KvRecord>) -> Result<u64, Refusal> {
        let count = u64::from(record.is_some());
        if let Some(record) = record.filter(|_| self.needs_more()) {
            self.add(record)?;
        }
        Ok(count)
    }

    /// Builds the response for a range of `count` keys.
    pub(super) fn into_response(self, count: u64) -> RangeResponse {
        let request = self.request;
        let mut kvs = self.kvs;
        kvs.extend(self.top.into_iter().map(|ranked| ranked.kv));
        kvs.sort_unstable_by(|a, b| compare(request, a, b));
        let more = limit(request) > 0 && kvs.len() > limit(request);
        if more {
            kvs.truncate(limit(request));
        }
        if request.keys_only {
            // Values may have been kept for sorting.
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let count = count as i64;
        RangeResponse { kvs, more, count }
    }
}

fn matches_filters(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(
        kv.mod_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        kv.create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// The order of the response. Ties are in ascending order of their keys.
fn compare(request: &RangeRequest, a: &KeyValue, b: &KeyValue) -> Ordering {
    let order = match request.sort_target {
        BY_KEY => a.key.cmp(&b.key),
        1 => a.version.cmp(&b.version),
        2 => a.create_revision.cmp(&b.create_revision),
        3 => a.mod_revision.cmp(&b.mod_revision),
        _ => a.value.cmp(&b.value),
    };
    let descending = request.sort_order == DESCENDING;
    (if descending { order.reverse() } else { order }).then_with(|| a.key.cmp(&b.key))
}

/// A key-value in the order of the response.
struct Ranked<'r> {
    request: &'r RangeRequest,
    kv: KeyValue,
}

impl Ord for Ranked<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.request, &self.kv, &other.kv)
    }
}

impl PartialOrd for Ranked<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ranked<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Ranked<'_> {}
