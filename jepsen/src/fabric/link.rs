//! One direction of a link. It decides whether and when each packet is delivered, from a rule and its own
//! seeded random stream.
//!
//! A link never reads the clock or inspects a packet's contents.

use workload::random::RandomStream;

/// How a link treats packets. The default delivers all of them immediately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rule {
    /// Fixed delay of each packet.
    pub delay_us: u64,
    /// Maximum additional random delay.
    pub jitter_us: u64,
    /// Loss rate in parts per million.
    pub loss_ppm: u32,
    /// Duplication rate in parts per million.
    pub duplicate_ppm: u32,
    /// Rate, in parts per million, at which packets are held back so that later ones overtake them.
    pub reorder_ppm: u32,
    /// Extra delay of a packet that is held back.
    pub reorder_delay_us: u64,
    /// Bandwidth limit in bytes per second. Zero means unlimited.
    pub rate_bytes: u64,
}

/// Queue size of a rate-limited link. Packets beyond it are tail-dropped, as in a router.
const QUEUE_BYTES: u64 = 256 * 1024;

/// Packet counters of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct PacketCounts {
    /// Packets delivered.
    pub passed: u64,
    /// Packets dropped.
    pub lost: u64,
    /// Packets duplicated.
    #[serde(rename = "twice")]
    pub duplicated: u64,
    /// Packets held back for reordering.
    #[serde(rename = "held")]
    pub reordered: u64,
    /// Packets delivered with a delay.
    pub delayed: u64,
}

/// When a packet is delivered: never, once or twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery {
    /// Delivery time in microseconds since the fabric started, or `None` if the packet is dropped.
    pub first_us: Option<u64>,
    /// Delivery time of the duplicate, if there is one.
    pub second_us: Option<u64>,
}

/// The state of one direction of a link.
#[derive(Debug)]
pub struct Link {
    rng: RandomStream,
    /// Delivery time of the last packet that was not reordered.
    last_us: u64,
    /// Time at which the rate limiter's queue becomes empty.
    free_us: u64,
    /// Packet counters.
    pub count: PacketCounts,
}

impl Link {
    /// Creates the link from one port to another.
    pub fn new(seed: u64, from: usize, to: usize) -> Link {
        Link {
            rng: RandomStream::named(seed, &format!("link {from} {to}")),
            last_us: 0,
            free_us: 0,
            count: PacketCounts::default(),
        }
    }

    /// Decides whether and when a packet of size `bytes` is delivered.
    pub fn decide(&mut self, rule: &Rule, bytes: usize, now_us: u64) -> Delivery {
        let lost = Delivery {
            first_us: None,
            second_us: None,
        };
        if self.rng.in_a_million(rule.loss_ppm) {
            self.count.lost += 1;
            return lost;
        }
        let Some(departure_us) = self.rate_limit(rule, bytes as u64, now_us) else {
            self.count.lost += 1;
            return lost;
        };
        let jitter_us = match rule.jitter_us {
            0 => 0,
            max_jitter => self.rng.below(max_jitter + 1),
        };
        let mut due_us = departure_us + rule.delay_us + jitter_us;
        if self.rng.in_a_million(rule.reorder_ppm) {
            self.count.reordered += 1;
            due_us += rule.reorder_delay_us;
        } else {
            // Jitter alone does not reorder: a packet waits for its predecessor.
            due_us = due_us.max(self.last_us);
            self.last_us = due_us;
        }
        let duplicate = self.rng.in_a_million(rule.duplicate_ppm);
        self.count.passed += 1;
        self.count.duplicated += u64::from(duplicate);
        self.count.delayed += u64::from(due_us > now_us);
        Delivery {
            first_us: Some(due_us),
            second_us: duplicate.then_some(due_us),
        }
    }

    /// Returns when the packet leaves the rate limiter, or `None` if the queue is full.
    fn rate_limit(&mut self, rule: &Rule, bytes: u64, now_us: u64) -> Option<u64> {
        if rule.rate_bytes == 0 {
            self.free_us = now_us;
            return Some(now_us);
        }
        let start_us = self.free_us.max(now_us);
        if (start_us - now_us) * rule.rate_bytes / 1_000_000 > QUEUE_BYTES {
            return None;
        }
        self.free_us = start_us + bytes * 1_000_000 / rule.rate_bytes;
        Some(self.free_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn simulate(seed: u64, rule: &Rule, packets: u64) -> (Vec<Delivery>, PacketCounts) {
        let mut link = Link::new(seed, 1, 2);
        let deliveries = (0..packets).map(|at| link.decide(rule, 1000, at * 10)).collect();
        (deliveries, link.count)
    }

    #[test]
    fn default_rule_delivers_immediately() {
        let (deliveries, count) = simulate(1, &Rule::default(), 100);
        for (at, delivery) in deliveries.iter().enumerate() {
            assert_eq!(
                (delivery.first_us, delivery.second_us),
                (Some(at as u64 * 10), None)
            );
        }
        assert_eq!((count.passed, count.lost, count.delayed), (100, 0, 0));
    }

    #[test]
    fn decisions_depend_only_on_the_seed() {
        let rule = Rule {
            delay_us: 500,
            jitter_us: 300,
            loss_ppm: 100_000,
            duplicate_ppm: 50_000,
            reorder_ppm: 50_000,
            reorder_delay_us: 2000,
            rate_bytes: 0,
        };
        assert_eq!(simulate(7, &rule, 2000), simulate(7, &rule, 2000));
        assert_ne!(simulate(7, &rule, 2000), simulate(8, &rule, 2000));
        let count = simulate(7, &rule, 20_000).1;
        assert!((1800..2200).contains(&count.lost), "{count:?}");
        assert!((700..1100).contains(&count.duplicated), "{count:?}");
        assert!((700..1100).contains(&count.reordered), "{count:?}");
    }

    #[test]
    fn jitter_alone_keeps_the_order() {
        let rule = Rule {
            jitter_us: 5000,
            ..Rule::default()
        };
        let due: Vec<_> = simulate(3, &rule, 500)
            .0
            .iter()
            .map(|delivery| delivery.first_us)
            .collect();
        assert!(due.is_sorted());
    }

    #[test]
    fn rate_limit_delays_and_then_drops() {
        let rule = Rule {
            rate_bytes: 1_000_000,
            ..Rule::default()
        };
        let (deliveries, count) = simulate(3, &rule, 1000);
        assert_eq!(deliveries[0].first_us, Some(1000));
        assert_eq!(deliveries[9].first_us, Some(10_000));
        assert!((200..300).contains(&count.passed), "{count:?}");
        assert_eq!(count.passed + count.lost, 1000);
    }
}
