//! Tests of the AIMD limit.

use super::*;

const BASELINE_LOAD: LoadSample = LoadSample {
    writes: 100,
    commit_us: Some(8_000),
    sync_us: Some(2_000),
    free_bytes: 1000,
    busy: true,
    overloaded: false,
};

fn check(limiter: &mut AimdLimiter, load: LoadSample, times: usize, expected: usize) {
    let last = (0..times).map(|_| limiter.observe(&load)).last();
    assert_eq!(last, Some(expected), "{load:?}");
}

#[test]
fn limit_grows_additively_halves_when_slow_and_is_zero_when_full() {
    let mut limiter = AimdLimiter::new(PermitBounds { min: 1, max: 16 }, 100);
    check(&mut limiter, BASELINE_LOAD, 7, 8);
    check(&mut limiter, BASELINE_LOAD, 20, 16);
    let commit_us = Some(13_000);
    check(
        &mut limiter,
        LoadSample {
            commit_us,
            ..BASELINE_LOAD
        },
        1,
        8,
    );
    check(
        &mut limiter,
        LoadSample {
            commit_us,
            ..BASELINE_LOAD
        },
        2,
        2,
    );
    check(&mut limiter, BASELINE_LOAD, 3, 5);
    let sync_us = Some(6_000);
    check(
        &mut limiter,
        LoadSample {
            sync_us,
            ..BASELINE_LOAD
        },
        1,
        2,
    );
    let free_bytes = 99;
    check(
        &mut limiter,
        LoadSample {
            free_bytes,
            ..BASELINE_LOAD
        },
        1,
        0,
    );
    check(&mut limiter, BASELINE_LOAD, 1, 2);
    let idle = LoadSample {
        commit_us: None,
        sync_us: None,
        ..BASELINE_LOAD
    };
    check(&mut limiter, idle, 30, 16);
}

#[test]
fn repository_overload_halves_limit_and_recovers_slowly() {
    let mut limiter = AimdLimiter::new(PermitBounds { min: 1, max: 16 }, 0);
    let overloaded = LoadSample {
        overloaded: true,
        ..BASELINE_LOAD
    };
    check(&mut limiter, BASELINE_LOAD, 20, 16);
    check(&mut limiter, overloaded, 1, 8);
    let cooldown = COOLDOWN_SAMPLES as usize;
    check(&mut limiter, overloaded, cooldown - 1, 8);
    check(&mut limiter, overloaded, 1, 4);
    check(&mut limiter, BASELINE_LOAD, cooldown - 1, 4);
    check(&mut limiter, BASELINE_LOAD, 1, 5);
    check(&mut limiter, BASELINE_LOAD, cooldown, 6);
    check(&mut limiter, overloaded, 1, 3);
    check(&mut limiter, BASELINE_LOAD, 13 * cooldown, 16);
}

#[test]
fn baseline_adapts_to_lasting_slowdown() {
    let mut limiter = AimdLimiter::new(PermitBounds { min: 1, max: 4 }, 0);
    check(&mut limiter, BASELINE_LOAD, 9, 4);
    let slower = LoadSample {
        commit_us: Some(40_000),
        ..BASELINE_LOAD
    };
    check(&mut limiter, slower, 2, 1);
    check(&mut limiter, slower, 60, 4);
}
