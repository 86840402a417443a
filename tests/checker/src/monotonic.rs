//! Monotonic reads of a number: a later read never returns a lower value.

/// A read: history index, call time, return time (both in nanoseconds) and the value returned.
pub type Observation = (usize, u64, u64, u64);

/// Finds reads that returned less than a read that completed before they started. Returns pairs of history
/// indexes: the offending read and the earlier one.
pub fn find_regressions(reads: &[Observation]) -> Vec<(usize, usize)> {
    let mut events = Vec::with_capacity(2 * reads.len());
    for (nth, (_, call_ns, return_ns, _)) in reads.iter().enumerate() {
        // Calls sort before returns, so events with equal timestamps count as concurrent.
        events.push((*call_ns, false, nth));
        events.push((*return_ns, true, nth));
    }
    events.sort_unstable();
    let mut highest: Option<Observation> = None;
    let mut regressions = Vec::new();
    for (_, returned, nth) in events {
        let read = reads[nth];
        match (returned, highest) {
            (true, Some(known)) if known.3 >= read.3 => {}
            (true, _) => highest = Some(read),
            (false, Some(known)) if known.3 > read.3 => regressions.push((read.0, known.0)),
            (false, _) => {}
        }
    }
    regressions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_requires_a_completed_higher_read() {
        assert_eq!(
            find_regressions(&[(0, 0, 10, 5), (1, 20, 30, 5), (2, 40, 50, 7)]),
            []
        );
        assert_eq!(
            find_regressions(&[(0, 0, 10, 5), (1, 5, 30, 4)]),
            [],
            "concurrent"
        );
        assert_eq!(
            find_regressions(&[(0, 0, 10, 5), (1, 10, 30, 4)]),
            [],
            "equal timestamps"
        );
        assert_eq!(
            find_regressions(&[(7, 11, 30, 4), (3, 0, 10, 5), (9, 40, 50, 5)]),
            [(7, 3)]
        );
    }
}
