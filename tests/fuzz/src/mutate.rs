//! Cheap, deterministic mutations of seeds, for builds without coverage feedback.

/// A SplitMix64 pseudo-random number generator.
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> SplitMix64 {
        SplitMix64(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound.max(1) as u64) as usize
    }
}

/// Maximum size of an input.
pub const INPUT_BYTES: usize = 1024;

/// Byte values that often change control flow: range boundaries, protobuf tags, varint and sign bits.
const EDGES: [u8; 12] = [0, 1, 2, 0x08, 0x0a, 0x12, 0x7f, 0x80, 0xfe, 0xff, b' ', b'\n'];

/// Replaces `input` with a random seed that has a few mutations.
pub fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], rng: &mut SplitMix64) {
    input.clear();
    input.extend_from_slice(&seeds[rng.below(seeds.len())]);
    for _ in 0..=rng.below(4) {
        change(input, seeds, rng);
    }
    input.truncate(INPUT_BYTES);
}

fn change(input: &mut Vec<u8>, seeds: &[Vec<u8>], rng: &mut SplitMix64) {
    let at = rng.below(input.len() + 1);
    match rng.below(9) {
        0 => input.truncate(at),
        1 => input.insert(at, rng.next_u64() as u8),
        2 => input.insert(at, EDGES[rng.below(EDGES.len())]),
        3 => {
            let other = &seeds[rng.below(seeds.len())];
            let from = rng.below(other.len() + 1);
            input.truncate(at);
            input.extend_from_slice(&other[from..]);
        }
        4 => {
            let to = (at + 1 + rng.below(8)).min(input.len());
            input.drain(at..to);
        }
        5 => {
            let to = (at + 1 + rng.below(16)).min(input.len());
            input.extend_from_within(at..to);
        }
        // A varint of `i64::MAX`, for extreme lengths, revisions and counts.
        6 => drop(input.splice(at..at, [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f])),
        7 => byte(input, at, |_| EDGES[rng.below(EDGES.len())]),
        _ => byte(input, at, |byte| byte ^ 1 << rng.below(8)),
    }
}

fn byte(input: &mut [u8], at: usize, change: impl FnOnce(u8) -> u8) {
    if let Some(byte) = input.get_mut(at) {
        *byte = change(*byte);
    }
}
