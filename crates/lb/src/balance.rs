//! Load balancing algorithms. They are pure: no connections, clock or random number generator.

use holdfast_client::v1;

/// The weight of an instance that gets a full share of traffic, in percent.
pub const FULL_WEIGHT: u32 = 100;
/// The fractional part of the golden ratio, in units of 2^-64.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// An instance that is eligible for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The instance id, which is never reused.
    pub id: u64,
    /// Number of requests in flight at the instance.
    pub load: u32,
    /// Whether it is in the load balancer's own zone.
    pub is_local: bool,
    /// Its share of traffic is this divided by the sum of all weights. Not 0.
    pub weight: u32,
}

impl Candidate {
    /// Returns an endpoint without load, for a load balancer in `zone`. If either zone is empty, the instance
    /// counts as local.
    pub fn idle(endpoint: &v1::Endpoint, zone: &str) -> Candidate {
        Candidate {
            id: endpoint.instance,
            load: 0,
            is_local: zone.is_empty() || endpoint.zone.is_empty() || endpoint.zone == zone,
            weight: weight(endpoint),
        }
    }
}

/// Returns an endpoint's weight. An endpoint without one has full weight.
pub fn weight(endpoint: &v1::Endpoint) -> u32 {
    match endpoint.weight {
        0 => FULL_WEIGHT,
        percent => percent,
    }
}

/// The order in which instances are tried: each tier only if the earlier ones have no eligible instance.
pub const TIERS: std::ops::Range<u8> = 0..3;

/// Returns an instance's tier. The load balancer's own results weigh more than what the controllers do not know.
pub fn tier(is_ejected: bool, is_last_resort: bool) -> u8 {
    if is_ejected { 2 } else { u8::from(is_last_resort) }
}

/// How an instance is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// The instance with the fewest in-flight requests.
    LeastLoad,
    /// Each instance in turn.
    RoundRobin,
    /// Power of two choices: the less loaded of two random instances. This keeps independent load balancers
    /// from all picking the same one.
    TwoChoices,
    /// Rendezvous hashing of a key. When an instance is removed, only its keys move.
    Affinity(u64),
}

/// Chooses an index below `count`. `candidate` returns `None` for an ineligible index. `number` is a counter
/// that increases with each request.
pub fn choose(
    rule: Algorithm,
    count: usize,
    number: u64,
    candidate: impl Fn(usize) -> Option<Candidate>,
) -> Option<usize> {
    let mut eligible = Vec::with_capacity(count);
    eligible.extend((0..count).filter_map(|index| Some((index, candidate(index)?))));
    let (_, first) = *eligible.first()?;
    if eligible.iter().any(|(_, found)| found.weight != first.weight) {
        if let Algorithm::Affinity(key) = rule {
            let score = |found: &Candidate| weighted_score(hash(key, found), found.weight);
            let best = eligible.iter().max_by(|a, b| score(&a.1).total_cmp(&score(&b.1)));
            return best.map(|(index, _)| *index);
        }
        // Scaling the load by the weight would have no effect on idle instances.
        let weight = draw_weight(&eligible, number)?;
        eligible.retain(|(_, found)| found.weight == weight);
    }
    let turn = number.checked_rem(eligible.len() as u64)? as usize;
    match rule {
        Algorithm::LeastLoad => {
            // Rotate the starting index, so that ties are broken in turn.
            let rotation = eligible[turn..].iter().chain(&eligible[..turn]);
            rotation.min_by_key(|(_, found)| cost(found)).copied()
        }
        Algorithm::RoundRobin => Some(eligible[turn]),
        Algorithm::TwoChoices => two_choices(eligible.len() as u64, mix(number), |index| {
            eligible.get(index as usize).copied()
        }),
        Algorithm::Affinity(key) => eligible.into_iter().max_by_key(|(_, found)| hash(key, found)),
    }
    .map(|(index, _)| index)
}

/// Draws one of the instances' weights, in proportion to the total weight of those that have it. Multiples of
/// the golden ratio are spread evenly, so the shares also hold over a few dozen requests.
fn draw_weight(eligible: &[(usize, Candidate)], number: u64) -> Option<u32> {
    let mut weights = eligible.iter().map(|(_, found)| found.weight);
    let total: u64 = weights.clone().map(u64::from).sum();
    let drawn = ((u128::from(number.wrapping_mul(GOLDEN_RATIO)) * u128::from(total)) >> 64) as u64;
    let mut sum = 0;
    weights.find(|weight| {
        sum += u64::from(*weight);
        sum > drawn
    })
}

/// Rendezvous hashing picks the instance for which this is highest.
fn hash(key: u64, candidate: &Candidate) -> u64 {
    mix(key ^ mix(candidate.id))
}

/// The score of weighted rendezvous hashing. For equal weights it has the order of `hash`, so a change of
/// weight moves no keys between instances that keep equal weights.
fn weighted_score(hash: u64, weight: u32) -> f64 {
    (hash as f64 / u64::MAX as f64).ln() / f64::from(weight)
}

fn two_choices(
    count: u64,
    drawn: u64,
    nth: impl Fn(u64) -> Option<(usize, Candidate)>,
) -> Option<(usize, Candidate)> {
    let first = drawn.checked_rem(count)?;
    let Some(offset) = (drawn >> 32).checked_rem(count - 1) else {
        return nth(first);
    };
    let both = [first, (first + 1 + offset) % count];
    both.into_iter()
        .filter_map(nth)
        .min_by_key(|(_, found)| cost(found))
}

/// An instance in another zone is preferred only if it has less than half the load.
fn cost(candidate: &Candidate) -> u64 {
    let load = u64::from(candidate.load);
    if candidate.is_local {
        2 * load
    } else {
        4 * load + 3
    }
}

/// The SplitMix64 finalizer. Affinity depends on it: changing it would remap every client.
pub fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(GOLDEN_RATIO);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests;
