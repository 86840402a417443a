//! Signals, their race with a timeout, and entities that a parked request blocks.

use super::invocation::{success, timed};
use super::*;

fn wait(name: &str, timeout_ms: u64) -> Step {
    Step {
        kind: StepKind::Wait as i32,
        method: name.into(),
        ..timed(timeout_ms)
    }
}

fn timed_out() -> Option<bytes::Bytes> {
    Some(machine::record::encode(&Outcome::error(
        ErrorKind::Rejected,
        TIMED_OUT,
    )))
}

impl App {
    /// Signals the request `r` of `o/1`.
    fn signal(&mut self, id: &str, name: &str, value: &'static str) -> UpdateStatus {
        let signal = Action {
            method: name.into(),
            payload: value.into(),
            request_id: "r".into(),
            ..action(ActionKind::Signal, "")
        };
        let change = |update: &mut Update| {
            (update.version, update.responses, update.actions) = (None, response(id, ""), vec![signal])
        };
        self.commit("o/1", change).status()
    }

    fn suspend(&mut self, awaited: &[u32]) -> UpdateResult {
        self.advance("o/1", |update| update.awaited = awaited.to_vec())
    }
}

#[test]
fn early_signals_are_taken_once_and_in_order_even_after_a_restore() {
    let mut app = App::new();
    assert_eq!(app.signal("s0", "vote", "0"), UpdateStatus::Invalid);
    app.open("o/1", None, timed(0));
    let sent = [("s1", "1"), ("s1", "1"), ("s2", "2")].map(|(id, value)| app.signal(id, "vote", value));
    assert_eq!(
        sent,
        [
            UpdateStatus::Committed,
            UpdateStatus::Duplicate,
            UpdateStatus::Committed
        ]
    );
    let mut app = app.restored();
    assert_eq!(app.signal("s2", "vote", "2"), UpdateStatus::Duplicate);
    let taken = ["other", "vote", "vote", "vote"]
        .map(|name| app.begin("o/1", wait(name, 1000)).map(|outcome| outcome.payload));
    assert_eq!(taken, [None, Some("1".into()), Some("2".into()), None]);
}

#[test]
fn the_time_of_arrival_decides_between_a_signal_and_the_timeout() {
    for (delay_ms, expected) in [(999, Some(success("1"))), (1001, timed_out())] {
        for is_suspended in [true, false] {
            let mut app = App::new();
            app.open("o/1", None, wait("vote", 1000));
            if is_suspended {
                app.suspend(&[0]);
            }
            app.wait(delay_ms);
            app.signal("s", "vote", "1");
            app.wait(5000);
            assert_eq!(app.suspend(&[0]).wakes[0].delay_ms, 0);
            assert_eq!(app.results("o/1"), std::slice::from_ref(&expected));
        }
    }
}

#[test]
fn of_concurrent_waits_only_one_ends_before_the_handler_has_run_again() {
    let mut app = App::new();
    app.open("o/1", None, wait("yes", u64::MAX));
    app.begin("o/1", wait("no", u64::MAX));
    app.suspend(&[0, 1]);
    assert_eq!(app.record("o/1").due_ms(), None);
    app.signal("s1", "no", "1");
    app.signal("s2", "yes", "2");
    assert_eq!(app.results("o/1"), [None, Some(success("1"))]);
    app.advance("o/1", |update| update.response = Some(success("")));
    assert_eq!(app.record("o/1"), Entity::default());
}

#[test]
fn only_a_signal_that_names_no_request_reaches_the_entitys_continuation() {
    for (sender, expected) in [("o/1", 1), ("o/2", 0)] {
        let mut app = App::new();
        app.open("o/1", None, timed(0));
        app.signal("named", "vote", "1");
        let unnamed = Action {
            is_passed_on: true,
            ..action(ActionKind::Signal, "")
        };
        app.must("o/1", |update| {
            (update.version, update.responses, update.actions) = (None, response("s", ""), vec![unnamed])
        });
        let send = vec![action(ActionKind::Send, "o/1")];
        if sender == "o/1" {
            let mut end = app.position("o/1");
            end.response = Some(success(""));
            app.must("o/1", |update| {
                (update.invocation, update.actions) = (Some(end), send)
            });
        } else {
            app.must(sender, |update| update.actions = send);
            app.advance("o/1", |update| update.response = Some(success("")));
        }
        let entity = app.record("o/1");
        let addressees: Vec<_> = entity.signals.iter().map(|signal| signal.message).collect();
        assert_eq!(addressees, vec![entity.messages[0].id; expected]);
    }
}

#[test]
fn signals_fill_the_mailbox() {
    let mut app = App::new();
    app.open("o/1", None, timed(0));
    for number in 0..ENTITY_MAILBOX_MESSAGES {
        assert_eq!(
            app.signal(&number.to_string(), "vote", ""),
            UpdateStatus::Committed
        );
    }
    assert_eq!(app.signal("more", "vote", ""), UpdateStatus::Exhausted);
}

#[test]
fn a_member_without_signals_does_not_get_a_journal_with_one() {
    let mut app = App::new();
    app.open("o/1", None, wait("vote", 0));
    let entities = vec![LoadOne {
        entity: "o/1".into(),
        messages: true,
        journals: true,
        ..LoadOne::default()
    }];
    let loaded = app
        .query(EntityQueryKind::Load(Load { member: 1, entities }))
        .loaded
        .remove(0);
    assert!(loaded.running.is_none() && loaded.suspended_ms > 0 && app.usage().has_signals);
}

#[test]
fn nothing_passes_a_parked_message_that_blocks() {
    let mut app = App::new();
    let deadline = Action {
        timer: "deadline".into(),
        delay_ms: 1000,
        ..action(ActionKind::Send, "")
    };
    app.must("o/1", |update| {
        update.actions = vec![deadline, action(ActionKind::Send, "")]
    });
    let approval = app.load("o/1", 0).messages[0].id;
    let failure = Failure {
        message: approval,
        max_attempts: 1,
        blocks: true,
        ..Failure::default()
    };
    app.must("o/1", |update| update.failure = Some(failure));
    app.wait(2000);
    let loaded = app.load("o/1", 0);
    assert!(loaded.messages.is_empty() && loaded.running.is_some_and(|running| running.blocks));
    assert_eq!(
        app.commit("o/1", |update| update.state = state(1, "refunded"))
            .status(),
        UpdateStatus::Conflict
    );
    assert_eq!(app.manage(ManageKind::RetryParked, "o/1", 0), None);
    assert_eq!(app.load("o/1", 0).messages[0].id, approval);
}
