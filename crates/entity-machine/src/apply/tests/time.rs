//! Timers across failures and outages, and how long request ids are remembered.

use super::invocation::{call, success};
use super::*;

const HOUR_MS: u64 = 60 * 60 * 1000;

impl App {
    fn set_timer(&mut self, timer: &str, delay_ms: u64) {
        let set = Action {
            timer: timer.into(),
            delay_ms,
            ..action(ActionKind::Send, "")
        };
        self.must("a/1", |update| update.actions = vec![set]);
    }

    fn fail_first_message_for_good(&mut self) {
        let failure = Failure {
            message: self.record("a/1").messages[0].id,
            error: "the database is down".into(),
            max_attempts: 1,
            blocks: true,
            ..Failure::default()
        };
        self.must("a/1", |update| update.failure = Some(failure));
    }

    /// Lets time pass for both clocks.
    fn run_for(&mut self, ms: u64) {
        self.0.wall_ms += ms;
        self.wait(ms);
    }

    fn due_in_ms(&self) -> Option<u64> {
        self.load("a/1", 0).wake_in_ms
    }

    fn remembers(&mut self, request_id: &str) -> bool {
        let result = self.commit("a/1", |update| update.responses = response(request_id, "again"));
        result.status() == UpdateStatus::Duplicate
    }
}

#[test]
fn an_outage_counts_for_timers_but_not_for_leases_and_request_ids() {
    let mut app = App::new();
    app.set_timer("due", HOUR_MS);
    app.must("a/1", |update| update.responses = response("r", "first"));
    app.0.wall_ms += HOUR_MS + 5000;
    app.must("b/1", |_| {});
    assert_eq!(app.due_in_ms(), Some(0));
    assert!(app.remembers("r"));
    let observed = app.query(EntityQueryKind::Application(Empty {}));
    assert!(observed.members[0].deadline_ms > observed.clock_ms);
}

#[test]
fn a_timer_that_is_set_after_an_outage_is_not_early() {
    let mut app = App::new();
    app.0.wall_ms += HOUR_MS;
    app.set_timer("due", 10_000);
    app.run_for(9999);
    assert_eq!(app.due_in_ms(), Some(1));
    assert_eq!(app.restored().due_in_ms(), Some(1));
}

#[test]
fn an_outage_counts_after_the_time_has_stepped_back() {
    let mut app = App::new();
    app.0.wall_ms += 100 * HOUR_MS;
    app.set_timer("due", HOUR_MS);
    app.0.wall_ms -= 100 * HOUR_MS;
    app.wait(0);
    assert_eq!(app.due_in_ms(), Some(HOUR_MS));
    app.0.wall_ms += 2 * HOUR_MS;
    app.wait(0);
    assert_eq!(app.due_in_ms(), Some(0));
}

#[test]
fn a_parked_timer_is_retried_for_as_long_as_it_fails() {
    let mut app = App::new();
    app.set_timer("tick", 0);
    for _ in 0..3 {
        app.fail_first_message_for_good();
        app.run_for(ENTITY_PARKED_TIMER_MS - 1);
        assert_eq!((app.due_in_ms(), app.usage().parked), (None, 1));
        app.run_for(1);
        assert_eq!((app.due_in_ms(), app.usage().parked), (Some(0), 0));
    }
}

#[test]
fn a_parked_timer_that_was_set_again_is_left_to_an_operator() {
    let mut app = App::new();
    app.set_timer("tick", 0);
    let failure = Failure {
        message: app.record("a/1").messages[0].id,
        max_attempts: 1,
        ..Failure::default()
    };
    app.must("a/1", |update| update.failure = Some(failure));
    app.set_timer("tick", HOUR_MS);
    app.run_for(ENTITY_PARKED_TIMER_MS);
    assert_eq!((app.usage().parked, app.usage().messages), (1, 1));
}

#[test]
fn a_failed_run_of_a_schedule_blocks_nothing() {
    let mut app = App::new();
    app.set_timer(&format!("{SCHEDULED_RUN}daily"), 0);
    app.set_timer("next", 5000);
    app.fail_first_message_for_good();
    assert_eq!((app.usage().parked, app.due_in_ms()), (0, Some(5000)));
}

#[test]
fn a_chosen_request_id_is_remembered_for_a_day_also_by_a_restore() {
    let mut app = App::new();
    let chosen = |request_id: &str| Response {
        request_id: request_id.into(),
        is_chosen: true,
        ..Response::default()
    };
    app.must("a/1", |update| {
        update.responses = [response("generated", "1"), vec![chosen("call")]].concat()
    });
    let workflow = InvocationUpdate {
        start: Some(InvocationStart {
            request: Some(chosen("workflow")),
            ..InvocationStart::default()
        }),
        steps: vec![call("b/1")],
        ..InvocationUpdate::default()
    };
    app.must("a/1", |update| update.invocation = Some(Box::new(workflow)));
    app.advance("a/1", |update| update.response = Some(success("done")));
    let mut restored = app.restored();
    for app in [&mut app, &mut restored] {
        app.run_for(ENTITY_CHOSEN_RETENTION_MS);
        assert!(app.remembers("call") && app.remembers("workflow"));
    }
    assert!(!app.remembers("generated"));
    app.run_for(ENTITY_CHOSEN_RETENTION_MS);
    assert!(!app.remembers("call"));
}

#[test]
fn a_chosen_request_id_takes_at_most_60_bytes_besides_its_response() {
    let mut app = App::new();
    let remembered = Response {
        request_id: "x".repeat(ENTITY_REQUEST_ID_BYTES),
        response: machine::record::encode(&Outcome {
            request_digest: 7,
            ..Outcome::default()
        }),
        is_chosen: true,
        step: None,
    };
    app.must("a/1", |update| update.responses = vec![remembered]);
    assert!((1..=60).contains(&app.usage().bytes), "{}", app.usage().bytes);
}
