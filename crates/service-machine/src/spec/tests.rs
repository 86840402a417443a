//! Tests that omitted fields get their documented defaults and that explicit values are kept.

use super::*;

#[test]
fn omitted_fields_get_defaults() {
    let mut spec = Spec::default();
    spec.launch.probe = Some(Probe::default());
    spec.traffic.journal = Some(Journal::default());
    let probe = Probe {
        period_ms: 2000,
        timeout_ms: 1000,
        successes: 1,
        failures: 3,
        deadline_ms: 1_200_000,
        unready_timeout_ms: 180_000,
        ..Probe::default()
    };
    let journal = Journal {
        header: "idempotency-key".into(),
        requests: 1000,
        bytes: 65_536,
        keep_ms: 600_000,
    };
    let expected = Spec {
        launch: Launch {
            driver: "exec".into(),
            probe: Some(probe),
            stop_grace_ms: 10_000,
            ..Launch::default()
        },
        scaling: Scaling {
            min: 1,
            max: 1,
            up_delay_ms: 30_000,
            down_delay_ms: 300_000,
            window_ms: 60_000,
            ..Scaling::default()
        },
        placement: Placement {
            host_grace_ms: 30_000,
            ..Placement::default()
        },
        restarts: Restarts {
            max: Some(u32::MAX),
            window_ms: 600_000,
            backoff_min_ms: 1000,
            backoff_max_ms: 60_000,
            jitter_percent: Some(20),
            reset_ms: 600_000,
        },
        update: Update {
            max_unavailable: 1,
            max_failures: Some(3),
            bake_ms: Some(10_000),
            ..Update::default()
        },
        traffic: Traffic {
            drain_ms: Some(300_000),
            queue_size: 1000,
            queue_timeout_ms: 60_000,
            journal: Some(journal),
            weight: 100,
            ..Traffic::default()
        },
        ..Spec::default()
    };
    assert_eq!(spec.with_defaults(), expected);
}

#[test]
fn explicit_values_are_kept() {
    let filled = |min, max, unavailable, surge| {
        let mut spec = Spec::default();
        spec.scaling.min = min;
        spec.scaling.max = max;
        spec.update.max_unavailable = unavailable;
        spec.update.max_surge = surge;
        let spec = spec.with_defaults();
        let scales = spec.scales();
        let scaling = spec.scaling;
        let update = spec.update;
        (
            (scaling.min, scaling.max, scales),
            (update.max_unavailable, update.max_surge),
        )
    };
    assert_eq!(filled(0, 3, 0, 2), ((0, 3, true), (0, 2)));
    assert_eq!(filled(2, 0, 2, 0), ((2, 2, false), (2, 0)));
    assert_eq!(filled(3, 2, 1, 1), ((3, 2, false), (1, 1)));
}
