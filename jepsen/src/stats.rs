//! Statistics on gaps between responses: longest gap, percentiles and bootstrap confidence intervals.

use workload::random::RandomStream;

/// Number of bootstrap resamples.
const RESAMPLES: usize = 1000;
/// Minimum number of rounds for a confidence interval.
const MIN_ROUNDS: usize = 5;

/// An interval without responses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Gap {
    /// Time of the last response before the gap.
    pub from: u64,
    /// Time from then until the next response.
    pub length: u64,
}

/// The longest gap in the sorted `times` that overlaps the interval from `from` to `to`. The time before the
/// first response and after the last one is not a gap.
pub fn longest(times: &[u64], from: u64, to: u64) -> Gap {
    let first = times.partition_point(|time| *time <= from).saturating_sub(1);
    let gaps = times[first..].windows(2).take_while(|pair| pair[0] < to);
    let inside = gaps.filter(|pair| pair[1] > from);
    let gaps = inside.map(|pair| Gap {
        from: pair[0],
        length: pair[1] - pair[0],
    });
    gaps.max_by_key(|gap| gap.length).unwrap_or_default()
}

/// The nearest-rank percentile of sorted values.
pub fn percentile<T: Copy>(sorted: &[T], percent: usize) -> Option<T> {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// Bootstrap 95 % confidence interval of a percentile, or `None` if there are too few rounds. It resamples
/// entire rounds, because the samples within a round are correlated.
pub fn confidence_interval(
    rounds: &[Vec<f64>],
    percent: usize,
    rng: &mut RandomStream,
) -> Option<(f64, f64)> {
    if rounds.len() < MIN_ROUNDS {
        return None;
    }
    let mut estimates = Vec::new();
    for _ in 0..RESAMPLES {
        let resample = (0..rounds.len()).flat_map(|_| rng.pick(rounds).iter().copied());
        let mut resample: Vec<f64> = resample.collect();
        resample.sort_unstable_by(f64::total_cmp);
        estimates.extend(percentile(&resample, percent));
    }
    estimates.sort_unstable_by(f64::total_cmp);
    // The 2.5th and 97.5th percentiles of the estimates.
    let low = estimates.get(estimates.len() / 40)?;
    let high = estimates.get(estimates.len() - 1 - estimates.len() / 40)?;
    Some((*low, *high))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_gap_counts_in_full() {
        let times = [10, 20, 50, 60, 160, 170];
        for (from, to, longest_gap) in [
            (12, 18, 10),
            (20, 25, 30),
            (30, 40, 30),
            (49, 61, 100),
            (50, 60, 10),
            (159, 165, 100),
            (0, 15, 10),
            (0, 200, 100),
            // There is no gap before the first response or after the last.
            (0, 5, 0),
            (170, 900, 0),
        ] {
            assert_eq!(longest(&times, from, to).length, longest_gap, "{from} to {to}");
        }
        assert_eq!(
            longest(&times, 0, 200),
            Gap {
                from: 60,
                length: 100
            }
        );
        assert_eq!(longest(&[], 0, 10), Gap::default());
        assert_eq!(longest(&[5], 0, 10), Gap::default());
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let hundred: Vec<u32> = (1..=100).collect();
        for (percent, value) in [(0, 1), (1, 1), (50, 50), (99, 99), (100, 100)] {
            assert_eq!(percentile(&hundred, percent), Some(value), "{percent}");
        }
        assert_eq!(percentile(&[7, 9, 30], 50), Some(9));
        assert_eq!(percentile(&[7, 9, 30], 99), Some(30));
        assert_eq!(percentile::<u32>(&[], 50), None);
    }

    #[test]
    fn confidence_interval_is_wider_when_rounds_differ() {
        let mut rng = RandomStream::named(1, "bounds");
        let width = |rounds: &[Vec<f64>], rng: &mut RandomStream| {
            let (low, high) = confidence_interval(rounds, 50, rng).expect("enough rounds");
            assert!(low <= 50.0 && 50.0 <= high, "{low} to {high}");
            high - low
        };
        // The same values, first with all of them in every round, then with one value per round.
        let alike: Vec<Vec<f64>> = (0..11)
            .map(|_| (0..11).map(|n| f64::from(n) * 10.0).collect())
            .collect();
        let disjoint: Vec<Vec<f64>> = (0..11).map(|n| vec![f64::from(n) * 10.0; 11]).collect();
        assert!(width(&alike, &mut rng) < width(&disjoint, &mut rng));
        assert_eq!(confidence_interval(&alike[..4], 50, &mut rng), None);
    }
}
