//! Sets of user keys, in which permissions on keys are expressed.

use bytes::Bytes;

use crate::record::key::UserRange;

/// The keys with `start <= key < end`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyInterval {
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// `None` is unbounded.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub end: Option<Bytes>,
}

impl KeyInterval {
    fn reaches(&self, end: Option<&[u8]>) -> bool {
        self.end
            .as_deref()
            .is_none_or(|own| end.is_some_and(|end| end <= own))
    }
}

/// A set of keys, as sorted intervals that neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyRanges {
    #[prost(message, repeated, tag = "1")]
    intervals: Vec<KeyInterval>,
}

impl KeyRanges {
    /// The union of some ranges.
    pub fn new(ranges: impl IntoIterator<Item = UserRange>) -> KeyRanges {
        let mut bounds: Vec<_> = ranges.into_iter().map(|range| range.bounds()).collect();
        bounds.retain(|(start, end)| end.as_ref().is_none_or(|end| start < end));
        bounds.sort();
        let mut intervals: Vec<KeyInterval> = Vec::new();
        for (start, end) in bounds {
            // The empty key does not exist, so an interval from the zero byte includes the lowest key.
            let start = if start[..] == [0] { Bytes::new() } else { start };
            match intervals.last_mut() {
                Some(last) if last.reaches(end.as_deref()) => {}
                Some(last) if last.reaches(Some(&start)) => last.end = end,
                _ => intervals.push(KeyInterval { start, end }),
            }
        }
        KeyRanges { intervals }
    }

    /// Whether the set contains every key.
    pub fn is_all(&self) -> bool {
        self.covers(b"", None)
    }

    /// Whether the set contains no key.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Whether the set contains every key of a request's `key` and `range_end`. For an empty range, it must
    /// contain `key`.
    pub fn contains(&self, key: &[u8], range_end: &[u8]) -> bool {
        match range_end {
            [0] => self.covers(key, None),
            end if key < end => self.covers(key, Some(end)),
            _ => self.interval_of(key).is_some(),
        }
    }

    /// Whether the set contains every key of `other`.
    pub fn includes(&self, other: &KeyRanges) -> bool {
        let mut intervals = other.intervals.iter();
        intervals.all(|interval| self.covers(&interval.start, interval.end.as_deref()))
    }

    /// The interval that contains a key.
    pub(crate) fn interval_of(&self, key: &[u8]) -> Option<&KeyInterval> {
        self.last_starting_by(key)
            .filter(|found| found.end.as_deref().is_none_or(|end| key < end))
    }

    fn covers(&self, start: &[u8], end: Option<&[u8]>) -> bool {
        self.last_starting_by(start)
            .is_some_and(|found| found.reaches(end))
    }

    fn last_starting_by(&self, key: &[u8]) -> Option<&KeyInterval> {
        let after = self
            .intervals
            .partition_point(|interval| interval.start.as_ref() <= key);
        self.intervals[..after].last()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bound() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(0u8..3, 0..3).prop_map(Bytes::from)
    }

    /// Every key that can tell two sets with such bounds apart.
    fn universe() -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        for index in 0..21 {
            let key = keys[index].clone();
            keys.extend((0..4).map(|byte| [key.as_slice(), &[byte]].concat()));
        }
        keys.split_off(1)
    }

    proptest! {
        #[test]
        fn agrees_with_a_set_of_keys(
            granted in proptest::collection::vec((bound(), bound()), 0..5),
            (key, end) in (bound(), bound()),
        ) {
            let ranges: Vec<_> = granted.iter().map(|(key, end)| UserRange::new(key, end)).collect();
            let set = KeyRanges::new(ranges.clone());
            let has = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
            let (request, keys) = (UserRange::new(&key, &end), universe());
            let mut requested = keys.iter().filter(|key| request.contains(key)).peekable();
            if requested.peek().is_some() && !key.is_empty() {
                prop_assert_eq!(set.contains(&key, &end), requested.all(|key| has(key)));
            }
            prop_assert_eq!(set.is_all(), keys.iter().all(|key| has(key)));
            for key in &keys {
                prop_assert_eq!(set.contains(key, b""), has(key));
            }
        }
    }
}
