//! Work that goes over a whole replica leaves disk and processor to clients for most of the time (docs/rfc/0061).
//!
//! Must never: be used on a thread that serves.

use std::time::{Duration, Instant};

/// So much is done at once: it is over before anybody notices.
const FIRST_BYTES: u64 = 16 << 20;
/// Between two rests.
const PIECE_BYTES: u64 = 1 << 20;
/// A rest is so many times as long as the piece before it.
const TIMES: u32 = 4;
/// And no longer than this: a piece that took long has mostly waited for clients.
const LONGEST: Duration = Duration::from_millis(100);

/// Of one such work.
pub(super) struct Rests {
    /// Until the next one.
    left_bytes: u64,
    begun: Instant,
}

#[expect(clippy::disallowed_methods, reason = "a real disk takes real time")]
impl Rests {
    pub(super) fn new() -> Rests {
        Rests {
            left_bytes: FIRST_BYTES,
            begun: Instant::now(),
        }
    }

    /// For work whose caller sets the pace.
    pub(super) fn none() -> Rests {
        Rests {
            left_bytes: u64::MAX,
            ..Rests::new()
        }
    }

    /// So much more is done. Sleeps if a piece ends with that.
    pub(super) fn after(&mut self, bytes: u64) {
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        if self.left_bytes == 0 {
            std::thread::sleep(LONGEST.min(self.begun.elapsed() * TIMES));
            (self.left_bytes, self.begun) = (PIECE_BYTES, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_work_rests_after_each_piece() {
        let took = Duration::from_millis(5);
        let mut rests = Rests::new();
        for piece_bytes in [FIRST_BYTES, PIECE_BYTES, PIECE_BYTES] {
            rests.begun -= took;
            let begun = rests.begun;
            rests.after(piece_bytes - 1);
            assert_eq!(rests.begun, begun);
            rests.after(1);
            assert!(rests.begun - begun >= took + took * TIMES);
        }
    }
}
