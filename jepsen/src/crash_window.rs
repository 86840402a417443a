//! Tracks when a crash is expected: while a fault that can crash the process is active, and for a grace
//! period afterwards. A process takes some time to exit after an error, and the fault may heal first.

use std::time::Duration;

use tokio::time::Instant;

/// How long a process may take to exit after a disk error.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The period in which a crash of one process is not a violation.
#[derive(Default)]
pub struct CrashWindow {
    active_faults: u32,
    healed_at: Option<Instant>,
}

impl CrashWindow {
    /// Records the start of a fault that can crash the process.
    pub fn begin(&mut self) {
        self.active_faults += 1;
    }

    /// Records that one such fault has healed.
    pub fn heal(&mut self, now: Instant) {
        self.active_faults = self.active_faults.saturating_sub(1);
        self.healed_at = Some(now);
    }

    /// Records that all such faults have healed.
    pub fn heal_all(&mut self, now: Instant) {
        if self.active_faults > 0 {
            self.active_faults = 1;
            self.heal(now);
        }
    }

    /// Whether such a fault is active.
    pub fn has_active_fault(&self) -> bool {
        self.active_faults > 0
    }

    /// Whether a fault can explain the exit of a process that was still running at `last_polled`.
    pub fn explains_exit(&self, last_polled: Instant) -> bool {
        let in_grace_period =
            |healed: Instant| last_polled.saturating_duration_since(healed) < EXIT_GRACE_PERIOD;
        self.has_active_fault() || self.healed_at.is_some_and(in_grace_period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_is_expected_until_grace_period_ends() {
        let start = Instant::now();
        let mut window = CrashWindow::default();
        assert!(!window.explains_exit(start));
        window.begin();
        window.begin();
        window.heal(start);
        assert!(
            window.explains_exit(start + 10 * EXIT_GRACE_PERIOD),
            "the second fault is active"
        );
        let healed = start + 10 * EXIT_GRACE_PERIOD;
        window.heal_all(healed);
        assert!(!window.has_active_fault() && window.explains_exit(healed + EXIT_GRACE_PERIOD / 2));
        assert!(
            !window.explains_exit(healed + EXIT_GRACE_PERIOD),
            "the grace period is over"
        );
        assert!(
            window.explains_exit(start),
            "the process may have exited at any time since the last poll"
        );
    }
}
