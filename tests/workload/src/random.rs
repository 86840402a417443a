//! Seeded random numbers. Each consumer has its own stream, so that an extra draw in one does not change the
//! others.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A deterministic stream of random numbers.
#[derive(Debug)]
pub struct RandomStream(StdRng);

impl RandomStream {
    /// Creates the stream for `seed`.
    pub fn new(seed: u64) -> RandomStream {
        RandomStream(StdRng::seed_from_u64(seed))
    }

    /// Creates the stream for the consumer `name` in the run with this `seed`.
    pub fn named(seed: u64, name: &str) -> RandomStream {
        RandomStream::new(seed ^ xxhash_rust::xxh3::xxh3_64(name.as_bytes()))
    }

    /// Returns a number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.random_range(0..bound)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.random_range(low..=high)
    }

    /// Returns true with a probability of one in `times`.
    pub fn once_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// Returns true with a probability of `times` in a million.
    pub fn in_a_million(&mut self, times: u32) -> bool {
        self.below(1_000_000) < u64::from(times)
    }

    /// Picks a random item. The slice must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }
}
