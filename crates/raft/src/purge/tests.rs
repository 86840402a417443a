//! Tests of the purge and flush decision.

use super::*;

fn check(log: LogUsage, purge: Option<u64>, flush: bool) {
    assert_eq!(
        log.plan(Retention::default()),
        PurgePlan { purge, flush },
        "{log:?}"
    );
}

#[test]
fn purges_only_flushed_and_unneeded_entries() {
    let small = LogUsage {
        applied: 1000,
        last: 1000,
        bytes: 1000,
        ..LogUsage::default()
    };
    check(small, None, false);
    let long = LogUsage {
        applied: 60_000,
        last: 60_000,
        bytes: 6_000_000,
        ..LogUsage::default()
    };
    check(long, None, true);
    check(
        LogUsage {
            flushed: 49_000,
            ..long
        },
        Some(49_000),
        true,
    );
    check(
        LogUsage {
            flushed: 60_000,
            ..long
        },
        Some(50_000),
        false,
    );
    check(
        LogUsage {
            flushed: 60_000,
            min_matched: Some(30_000),
            ..long
        },
        Some(30_000),
        false,
    );
    check(
        LogUsage {
            flushed: 60_000,
            min_matched: Some(0),
            ..long
        },
        None,
        false,
    );
    let endless = LogUsage {
        applied: 260_000,
        last: 260_000,
        ..long
    };
    check(
        LogUsage {
            flushed: 260_000,
            min_matched: Some(0),
            ..endless
        },
        Some(250_000),
        false,
    );
}

#[test]
fn purges_when_either_limit_is_exceeded() {
    let bound = Retention::default();
    let full = LogUsage {
        applied: bound.entries,
        last: bound.entries,
        flushed: bound.entries - bound.kept,
        bytes: bound.bytes,
        ..LogUsage::default()
    };
    check(full, None, false);
    let longer = LogUsage {
        applied: full.applied + 1,
        last: full.last + 1,
        flushed: full.flushed + 1,
        bytes: 1000,
        ..full
    };
    // The flush covers exactly the entries to purge.
    check(longer, Some(longer.flushed), false);
    let larger = LogUsage {
        bytes: bound.bytes + 1,
        ..full
    };
    assert!(larger.plan(bound).purge.is_some());
}

#[test]
fn retains_log_after_in_flight_checkpoint() {
    let sending = LogUsage {
        applied: 500_000,
        last: 500_000,
        flushed: 500_000,
        bytes: 1 << 30,
        min_matched: Some(0),
        snapshot_floor: Some(30_000),
        max_retained_bytes: 2 << 30,
        ..LogUsage::default()
    };
    check(sending, Some(30_000), false);
    check(
        LogUsage {
            purged: 30_000,
            ..sending
        },
        None,
        false,
    );
    let disk_full = LogUsage {
        max_retained_bytes: 1 << 29,
        ..sending
    };
    assert!(
        disk_full.plan(Retention::default()).purge > Some(490_000 - 10_000),
        "{:?}",
        disk_full.plan(Retention::default())
    );
}

#[test]
fn keeps_fewer_entries_when_they_are_large() {
    let large = LogUsage {
        applied: 100,
        last: 100,
        flushed: 100,
        bytes: 100 << 20,
        ..LogUsage::default()
    };
    check(large, Some(94), false);
    check(
        LogUsage {
            purged: 94,
            bytes: 6 << 20,
            ..large
        },
        None,
        false,
    );
}

/// A snapshot of an idle partition ends with the last entry, and is offered to a new replica only while the log has that.
#[test]
fn keeps_the_last_entry_however_large() {
    let huge = LogUsage {
        applied: 10,
        last: 10,
        flushed: 10,
        bytes: 10 << 30,
        ..LogUsage::default()
    };
    check(huge, Some(9), false);
}

#[test]
fn checks_are_frequent_only_while_the_logs_grow_fast() {
    assert_eq!(next_interval(CHECK_INTERVAL, 1 << 20), CHECK_INTERVAL);
    assert_eq!(next_interval(CHECK_INTERVAL, 30 << 20), BUSY_CHECK_INTERVAL);
    assert_eq!(next_interval(BUSY_CHECK_INTERVAL, 3 << 20), BUSY_CHECK_INTERVAL);
    let idle = [0; 4].into_iter().fold(BUSY_CHECK_INTERVAL, next_interval);
    assert_eq!(idle, CHECK_INTERVAL);
}

#[test]
fn unarchived_entries_are_kept_within_both_bounds() {
    let held = |max_bytes, max_retained_bytes| LogUsage {
        applied: 60_000,
        flushed: 60_000,
        last: 60_000,
        bytes: 6_000_000,
        hold: Some(LogHold { after: 7, max_bytes }),
        max_retained_bytes,
        ..LogUsage::default()
    };
    check(held(6_000_000, 6_000_000), Some(7), false);
    check(held(5_999_999, 6_000_000), Some(50_000), false);
    check(held(6_000_000, 5_999_999), Some(50_000), false);
}
