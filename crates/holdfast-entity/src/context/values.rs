//! The time and random values, which a repeated handler gets again.

use super::Context;
use crate::steps::wall_ms;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

impl Context {
    /// The current time, to the millisecond. A replay gets the same, and a test kit has its own clock.
    pub fn now(&self) -> SystemTime {
        let key = self.readings.fetch_add(1, Ordering::Relaxed).to_string();
        let time_ms = self.steps.virtual_ms().unwrap_or_else(wall_ms);
        UNIX_EPOCH + Duration::from_millis(self.steps.now(self.entity(), &key, time_ms))
    }

    /// A new UUID of version 4, which is the same in each replay and attempt. It follows from the request's ID, so it is no secret.
    pub fn uuid(&self) -> String {
        let mut bytes = self.draw();
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        let hex = format!("{:032x}", u128::from_be_bytes(bytes));
        [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
    }

    /// A random number from 0 up to but excluding 1, which is repeated like [`Context::uuid`].
    pub fn random(&self) -> f64 {
        let bits = u128::from_be_bytes(self.draw()) >> (u128::BITS - f64::MANTISSA_DIGITS);
        bits as f64 / (1_u64 << f64::MANTISSA_DIGITS) as f64
    }

    fn draw(&self) -> [u8; 16] {
        let number = self.draws.fetch_add(1, Ordering::Relaxed);
        let request = match self.request_id() {
            // A read-only call has none, and is never replayed.
            "" => RandomState::new().hash_one(number).to_string(),
            request_id => request_id.to_owned(),
        };
        let origin = format!(
            "{}\n{}\n{number}\n{request}",
            self.entity(),
            self.invocation.method
        );
        let hash = blake3::hash(origin.as_bytes());
        std::array::from_fn(|index| hash.as_bytes()[index])
    }
}
