//! Invocations: their journals, waits, failures and cancellation.

use bytes::Bytes;
use machine::record::encode;

use super::*;

pub(super) fn call(target: &str) -> Step {
    Step {
        target: target.into(),
        is_cancellable: true,
        ..Step::default()
    }
}

pub(super) fn timed(length_ms: u64) -> Step {
    Step {
        kind: StepKind::Sleep as i32,
        due_ms: length_ms,
        is_cancellable: true,
        ..Step::default()
    }
}

pub(super) fn success(payload: &'static str) -> Bytes {
    encode(&Outcome {
        payload: payload.into(),
        ..Outcome::default()
    })
}

fn failure() -> Bytes {
    encode(&Outcome::error(ErrorKind::Failed, "broken"))
}

fn request(step: Option<StepRef>, response: Bytes) -> Response {
    Response {
        request_id: "r".into(),
        response,
        step,
        is_chosen: false,
    }
}

impl App {
    /// Opens an invocation for a call, with its first step.
    pub(super) fn open(&mut self, name: &str, caller: Option<StepRef>, step: Step) -> UpdateResult {
        let start = InvocationStart {
            request: Some(request(caller, Bytes::new())),
            ..InvocationStart::default()
        };
        let update = InvocationUpdate {
            start: Some(start),
            steps: vec![step],
            ..InvocationUpdate::default()
        };
        self.commit(name, |whole| whole.invocation = Some(Box::new(update)))
    }

    pub(super) fn position(&self, name: &str) -> Box<InvocationUpdate> {
        let running = self.record(name).running.expect("an invocation");
        Box::new(InvocationUpdate {
            id: running.id,
            next_step: running.invocation.unwrap().next_step,
            ..InvocationUpdate::default()
        })
    }

    #[track_caller]
    pub(super) fn advance(&mut self, name: &str, change: impl FnOnce(&mut InvocationUpdate)) -> UpdateResult {
        let mut update = self.position(name);
        change(&mut update);
        self.must(name, |whole| whole.invocation = Some(update))
    }

    pub(super) fn begin(&mut self, name: &str, step: Step) -> Option<Outcome> {
        let result = self.advance(name, |update| {
            update.steps = vec![Step {
                number: update.next_step,
                ..step
            }]
        });
        result
            .steps
            .first()
            .and_then(|step| step.result.as_ref())
            .map(Outcome::read)
    }

    pub(super) fn link(&self, name: &str, number: u32) -> Option<StepRef> {
        Some(StepRef {
            entity: name.into(),
            invocation: self.position(name).id,
            number,
            is_retried: false,
        })
    }

    fn respond(&mut self, callee: &str, link: Option<StepRef>, response: Bytes) -> UpdateResult {
        self.commit(callee, |update| {
            (update.responses, update.state) = (vec![request(link, response)], state(1, "changed"))
        })
    }

    pub(super) fn fail(&mut self, name: &str, max_attempts: u32) {
        let position = self.position(name);
        let failure = Failure {
            message: position.id,
            error: "broken".into(),
            max_attempts,
            ..Failure::default()
        };
        self.must(name, |update| {
            (update.invocation, update.failure) = (Some(position), Some(failure))
        });
    }

    pub(super) fn results(&self, name: &str) -> Vec<Option<Bytes>> {
        let mut journals = self.query(EntityQueryKind::Get(name.into())).journals;
        journals
            .remove(0)
            .steps
            .into_iter()
            .map(|step| step.result)
            .collect()
    }

    pub(super) fn progress(&self, name: &str) -> (RequestState, Outcome) {
        let result = self.query(EntityQueryKind::Result(RequestId {
            entity: name.into(),
            request_id: "r".into(),
        }));
        (result.request_state(), result.outcome.unwrap())
    }

    pub(super) fn cancel_request(&mut self, name: &str) {
        assert!(
            self.cancel(Cancel {
                entity: name.into(),
                request_id: "r".into(),
                ..Cancel::default()
            })
            .is_requested
        );
    }
}

#[test]
fn a_step_takes_effect_once_however_long_its_invocation_lasts() {
    let mut app = App::new();
    app.open("a/1", None, call("b/1"));
    let link = app.link("a/1", 0);
    assert_eq!(
        app.respond("b/1", link.clone(), success("first")).status(),
        UpdateStatus::Committed
    );
    app.wait(10 * ENTITY_RESPONSE_RETENTION_MS);
    for mut app in [app.restored(), app] {
        assert_eq!(
            app.respond("b/1", link.clone(), success("second")).duplicates[0].response,
            success("first")
        );
        assert!(Outcome::read(&app.open("a/1", None, call("c/1")).duplicates[0].response).is_running);
        assert_eq!(
            app.commit("a/1", |update| update.state = state(1, "x")).status(),
            UpdateStatus::Conflict
        );
        assert_eq!(app.manage(ManageKind::Delete, "a/1", 0), Some(RefusalKind::Stale));
        app.advance("a/1", |update| update.response = Some(success("done")));
        assert_eq!(
            app.open("a/1", None, call("c/1")).duplicates[0].response,
            success("done")
        );
        assert_eq!(
            app.respond("b/1", link.clone(), success("late")).status(),
            UpdateStatus::Duplicate
        );
        assert_eq!((app.usage().invocations, app.usage().backlog_bytes), (0, 0));
    }
}

#[test]
fn the_call_that_would_close_a_cycle_of_independent_requests_fails() {
    let mut app = App::new();
    app.open("a/1", None, call("b/1"));
    app.open("b/1", None, call("c/1"));
    let steps = app.open("c/1", None, call("a/1")).steps;
    let error = Outcome::read(steps[0].result.as_ref().unwrap()).error.unwrap();
    assert_eq!(error.message, "cycle of calls: c/1 -> a/1 -> b/1 -> c/1");
    app.fail("b/1", 1);
    assert_eq!(app.begin("c/1", call("a/1")), None, "parking has released b/1");
}

#[test]
fn a_suspended_invocation_is_due_when_its_sleep_or_its_callee_ends() {
    let mut app = App::new();
    app.open("a/1", None, call("b/1"));
    app.open("b/1", app.link("a/1", 0), timed(60_000));
    for name in ["a/1", "b/1"] {
        app.advance(name, |update| update.awaited = vec![0]);
    }
    assert_eq!(
        ["a/1", "b/1"].map(|name| app.load(name, 0).wake_in_ms),
        [None, Some(60_000)]
    );
    app.wait(20_000);
    assert_eq!(app.restored().load("b/1", 0).wake_in_ms, Some(40_000));
    app.wait(40_000);
    let wakes = app
        .advance("b/1", |update| update.response = Some(success("done")))
        .wakes;
    assert_eq!(
        wakes,
        [Wake {
            entity: "a/1".into(),
            delay_ms: 0
        }]
    );
    assert_eq!(app.results("a/1"), [Some(success("done"))]);
}

#[test]
fn a_cancellation_reaches_the_callee_and_spares_the_compensation() {
    let mut app = App::new();
    app.open("a/1", None, call("b/1"));
    app.open("b/1", app.link("a/1", 0), timed(60_000));
    app.advance("a/1", |update| update.awaited = vec![0]);
    app.cancel_request("a/1");
    // The callee was in memory, so its sleep ends when it is suspended.
    app.advance("b/1", |update| update.awaited = vec![0]);
    let cancelled = encode(&Outcome::cancelled());
    assert_eq!(
        (app.results("b/1"), app.load("b/1", 0).wake_in_ms),
        (vec![Some(cancelled.clone())], Some(0))
    );
    app.advance("b/1", |update| update.response = Some(cancelled));
    assert_eq!(app.begin("a/1", call("c/1")), None, "the compensation runs");

    app.open("d/1", None, call("b/1"));
    app.cancel_request("d/1");
    assert_eq!(
        app.begin(
            "d/1",
            Step {
                is_cancellable: false,
                ..call("b/2")
            }
        ),
        None
    );
    assert_eq!(app.begin("d/1", call("b/3")), Some(Outcome::cancelled()));
}

#[test]
fn a_failed_attempt_forgets_its_callees_failures_but_not_their_effects() {
    let mut app = App::new();
    app.must("x/1", |update| {
        update.actions = vec![action(ActionKind::Send, "a/1")]
    });
    let message = app.record("a/1").messages[0].id;
    let open = |app: &mut App| {
        let start = Some(InvocationStart {
            message,
            ..InvocationStart::default()
        });
        let update = InvocationUpdate {
            start,
            steps: vec![call("b/1")],
            ..InvocationUpdate::default()
        };
        app.must("a/1", |whole| whole.invocation = Some(Box::new(update)));
    };
    open(&mut app);
    app.respond("b/1", app.link("a/1", 0), failure());
    app.fail("a/1", 5);
    let record = app.record("a/1");
    assert_eq!(
        (record.running, record.messages[0].attempts),
        (None, 1),
        "nothing has happened, so it is a message again"
    );

    open(&mut app);
    app.respond("b/1", app.link("a/1", 0), success("once"));
    app.begin("a/1", call("c/1"));
    app.respond("c/1", app.link("a/1", 1), failure());
    app.fail("a/1", 2);
    assert_eq!(
        (app.results("a/1"), app.usage().parked),
        (vec![Some(success("once"))], 1)
    );
    assert_eq!(app.manage(ManageKind::RetryParked, "a/1", 0), None);
    assert_eq!(app.position("a/1").id, message);
}

#[test]
fn a_retry_continues_a_compensation_but_repeats_concurrent_failures() {
    for (follows, kept) in [(vec![1], 2), (vec![], 1)] {
        let mut app = App::new();
        let last_try = |target, follows| Step {
            is_last_try: true,
            follows,
            ..call(target)
        };
        app.open("a/1", None, call("charge/1"));
        app.respond("charge/1", app.link("a/1", 0), success("paid"));
        app.begin("a/1", last_try("ship/1", vec![0]));
        app.respond("ship/1", app.link("a/1", 1), failure());
        app.begin("a/1", last_try("refund/1", follows));
        app.respond("refund/1", app.link("a/1", 2), failure());
        app.advance("a/1", |update| update.park = "failed".into());
        assert_eq!(app.manage(ManageKind::RetryParked, "a/1", 0), None);
        assert_eq!(app.results("a/1").len(), kept);
    }
}

#[test]
fn a_parked_invocation_needs_consent_for_a_changed_state_and_answers_when_dropped() {
    let mut app = App::new();
    app.open("a/1", None, timed(0));
    app.advance("a/1", |update| update.park = "diverged".into());
    assert_eq!(app.progress("a/1").0, RequestState::Parked);
    app.must("a/1", |update| update.state = state(1, "x"));
    assert_eq!(
        app.manage(ManageKind::RetryParked, "a/1", 0),
        Some(RefusalKind::Stale)
    );
    let forced = Manage {
        kind: ManageKind::RetryParked as i32,
        entity: "a/1".into(),
        force: true,
        ..Manage::default()
    };
    assert_eq!(app.0.refusal(EntityChange::Manage(forced).into()), None);
    assert_eq!(app.progress("a/1").0, RequestState::Running);
    app.fail("a/1", 1);
    assert_eq!(app.manage(ManageKind::DropParked, "a/1", 0), None);
    let (progress, outcome) = app.progress("a/1");
    assert!(
        progress == RequestState::Done && outcome.is_failure(),
        "{outcome:?}"
    );
}

#[test]
fn a_deposed_owner_can_record_a_result_but_begin_no_step() {
    let mut app = App::new();
    app.open(
        "a/1",
        None,
        Step {
            kind: StepKind::Run as i32,
            ..Step::default()
        },
    );
    app.0.execute(heartbeat(2, 2));
    app.0.execute(assign(1, 2, &[]));
    let link = app.link("a/1", 0);
    app.must("a/1", |update| {
        (update.version, update.responses) = (None, vec![request(link, success("charged"))])
    });
    let position = app.position("a/1");
    assert_eq!(
        app.commit("a/1", |update| update.invocation = Some(position))
            .status(),
        UpdateStatus::NotOwner
    );
}

#[test]
fn only_the_first_cancellation_ends_the_awaited_steps() {
    let mut app = App::new();
    app.open("a/1", None, timed(1000));
    for round in [0, 2] {
        while app.position("a/1").next_step < round + 2 {
            app.begin("a/1", timed(1000));
        }
        app.advance("a/1", |update| update.awaited = vec![round, round + 1]);
        app.cancel_request("a/1");
    }
    let ended: Vec<bool> = app.results("a/1").iter().map(Option::is_some).collect();
    assert_eq!(ended, [true, true, false, false]);
}

#[test]
fn a_dropped_callee_is_not_called_again_and_keeps_its_state_until_then() {
    let mut app = App::new();
    let expiry = Action {
        timer: "$expire".into(),
        ..action(ActionKind::Send, "")
    };
    app.must("b/1", |update| {
        (update.state, update.actions) = (state(1, "x"), vec![expiry])
    });
    app.open("a/1", None, call("b/1"));
    app.open("b/1", app.link("a/1", 0), timed(0));
    app.fail("b/1", 1);
    let timer = app.record("b/1").messages[0].id;
    app.must("b/1", |update| {
        (update.consumed, update.delete) = (vec![timer], true)
    });
    assert_eq!(
        (app.record("b/1").state, app.usage().messages),
        (state(1, "x"), 1)
    );
    assert_eq!(app.manage(ManageKind::DropParked, "b/1", 0), None);
    let outcome = Outcome::read(app.results("a/1")[0].as_ref().unwrap());
    assert!(outcome.error.is_some() && !outcome.is_failure(), "{outcome:?}");
}

#[test]
fn a_sleep_is_cancelled_although_a_later_step_was_first() {
    let mut app = App::new();
    app.open("a/1", None, timed(1000));
    app.cancel_request("a/1");
    assert_eq!(app.begin("a/1", call("b/1")), Some(Outcome::cancelled()));
    app.begin("a/1", timed(1000));
    app.advance("a/1", |update| update.awaited = vec![0, 2]);
    let ended: Vec<bool> = app.results("a/1").iter().map(Option::is_some).collect();
    assert_eq!(ended, [true, true, false]);
}

#[test]
fn a_full_journal_fails_one_step_and_lets_the_handler_compensate() {
    let mut app = App::new();
    app.open("o/1", None, timed(0));
    let large = Step {
        kind: StepKind::Read as i32,
        result: Some(vec![0; ENTITY_PAYLOAD_BYTES].into()),
        ..call("s/1")
    };
    for _ in 0..3 * ENTITY_JOURNAL_BYTES as usize / ENTITY_PAYLOAD_BYTES {
        app.begin("o/1", large.clone());
    }
    let full = app.begin("o/1", call("s/1")).and_then(|outcome| outcome.error);
    assert_eq!(full.map(|error| error.kind), Some(ErrorKind::Invalid as i32));
    assert_eq!(app.begin("o/1", call("s/1")), None);
}

#[test]
fn an_effect_whose_result_cannot_be_stored_is_not_forgotten() {
    let mut app = App::new();
    app.open(
        "o/1",
        None,
        Step {
            kind: StepKind::Run as i32,
            ..Step::default()
        },
    );
    let responses = vec![request(
        app.link("o/1", 0),
        encode(&Outcome::error(ErrorKind::Invalid, "too large")),
    )];
    app.must("o/1", |update| {
        (update.version, update.responses) = (None, responses)
    });
    app.fail("o/1", 1);
    assert_eq!(app.manage(ManageKind::RetryParked, "o/1", 0), None);
    assert_eq!(app.results("o/1").len(), 1);
}

#[test]
fn a_cancellation_that_no_step_can_take_says_so() {
    let mut app = App::new();
    app.open(
        "o/1",
        None,
        Step {
            is_cancellable: false,
            ..call("s/1")
        },
    );
    let cancel = Cancel {
        entity: "o/1".into(),
        request_id: "r".into(),
        ..Cancel::default()
    };
    assert!(app.cancel(cancel.clone()).is_deferred);
    assert_eq!(app.begin("o/1", timed(1000)), Some(Outcome::cancelled()));
    assert!(!app.cancel(cancel).is_deferred);
}

#[test]
fn successes_do_not_displace_failures_from_the_history() {
    let mut app = App::new();
    for number in 0..ENTITY_HISTORY + 2 {
        let name = format!("o/{number}");
        app.open(&name, None, timed(0));
        let response = if number == 0 { failure() } else { success("") };
        app.advance(&name, |update| update.response = Some(response));
    }
    let listed = app
        .query(EntityQueryKind::List(List {
            finished: true,
            ..List::default()
        }))
        .finished;
    assert_eq!(listed.len() as u64, ENTITY_HISTORY + 1);
    let oldest = [&listed[listed.len() - 2], &listed[listed.len() - 1]];
    assert_eq!(
        oldest.map(|finished| (&*finished.entity, finished.error.is_some())),
        [("o/2", false), ("o/0", true)]
    );
}
