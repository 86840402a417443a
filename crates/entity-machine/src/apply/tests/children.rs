//! Steps that post to other entities, requests that continue as new, and permits.

use super::invocation::{success, timed};
use super::*;

fn child(target: &str) -> Action {
    Action {
        request_id: "r".into(),
        ..action(ActionKind::Send, target)
    }
}

impl App {
    /// Begins a step of `parent/1`, and returns the outcome that it has at once.
    fn post(&mut self, kind: StepKind, action: Action) -> Option<Outcome> {
        if self.record("parent/1").running.is_none() {
            self.open("parent/1", None, timed(0));
        }
        let result = self.advance("parent/1", |update| {
            update.steps = vec![Step {
                number: update.next_step,
                kind: kind as i32,
                target: action.target.clone(),
                is_cancellable: kind == StepKind::Child,
                ..Step::default()
            }];
            update.actions.insert(update.next_step, action);
        });
        result.steps.first()?.result.as_ref().map(Outcome::read)
    }

    /// Makes the first message of an entity its invocation.
    fn open_message(&mut self, name: &str, step: Step) -> UpdateResult {
        let update = InvocationUpdate {
            start: Some(InvocationStart {
                message: self.record(name).messages[0].id,
                ..InvocationStart::default()
            }),
            steps: vec![step],
            ..InvocationUpdate::default()
        };
        self.must(name, |whole| whole.invocation = Some(Box::new(update)))
    }

    fn continue_as_new(&mut self, name: &str) {
        let mut end = self.position(name);
        end.response = Some(success(""));
        self.must(name, |update| {
            update.invocation = Some(end);
            update.actions = vec![action(ActionKind::Continue, "")];
        });
    }

    fn child_error(&self) -> OutcomeError {
        let result = self.results("parent/1").remove(1).expect("the child has ended");
        Outcome::read(&result).error.expect("an error")
    }

    /// Begins an effect with two permits, or begins it again. Returns whether it may run.
    fn ask_for_permit(&mut self, name: &str) -> bool {
        let step = Step {
            kind: StepKind::Run as i32,
            method: "api".into(),
            concurrency: 2,
            due_ms: 30_000,
            ..Step::default()
        };
        let result = match self.record(name).running {
            Some(_) => self.advance(name, |update| update.steps = vec![step]),
            None => self.open(name, None, step),
        };
        result.queued.is_empty()
    }
}

#[test]
fn a_message_that_has_left_is_not_sent_again_after_a_failure() {
    let mut app = App::new();
    assert_eq!(
        app.post(StepKind::Send, action(ActionKind::Send, "b/1")),
        Some(Outcome::default())
    );
    app.fail("parent/1", 5);
    assert_eq!(
        (app.results("parent/1").len(), app.record("b/1").messages.len()),
        (2, 1)
    );
}

#[test]
fn a_child_that_continues_as_new_wakes_its_parent_only_at_its_end() {
    let mut app = App::new();
    assert_eq!(app.post(StepKind::Child, child("b/1")), None);
    app.advance("parent/1", |update| update.awaited = vec![1]);
    app.open_message("b/1", timed(0));
    app.continue_as_new("b/1");
    assert_eq!(app.record("parent/1").due_ms(), None);
    let mut app = app.restored();
    app.advance("b/1", |update| update.response = Some(success("built")));
    assert_eq!(app.results("parent/1")[1], Some(success("built")));
    assert!(app.record("parent/1").due_ms().is_some());
    assert_eq!(app.progress("b/1").1.payload, "built");
}

#[test]
fn a_child_of_an_earlier_run_stores_nothing_in_the_next() {
    let mut app = App::new();
    app.post(StepKind::Child, child("b/1"));
    app.continue_as_new("parent/1");
    app.begin("parent/1", timed(0));
    app.post(StepKind::Child, child("b/2"));
    let id = app.record("b/1").messages[0].id;
    app.must("b/1", |update| update.consumed = vec![id]);
    assert_eq!(app.results("parent/1"), [None, None]);
}

#[test]
fn a_cancellation_outlasts_a_continuation() {
    let mut app = App::new();
    app.open("a/1", None, timed(0));
    app.cancel_request("a/1");
    app.continue_as_new("a/1");
    assert_eq!(app.begin("a/1", timed(5)), Some(Outcome::cancelled()));
}

#[test]
fn cancelling_a_waiting_parent_removes_a_child_that_has_not_begun() {
    let mut app = App::new();
    for _ in 0..100 {
        app.must("b/1", |update| {
            update.actions = vec![action(ActionKind::Send, "")]
        });
    }
    app.post(StepKind::Child, child("b/1"));
    app.advance("parent/1", |update| update.awaited = vec![1]);
    app.cancel_request("parent/1");
    assert_eq!(
        (app.child_error().message.as_str(), app.record("b/1").pending()),
        (CANCELLED, 100)
    );
}

#[test]
fn waiting_for_a_child_that_calls_its_parent_is_a_cycle() {
    let mut app = App::new();
    app.post(StepKind::Child, child("b/1"));
    app.open_message("b/1", super::invocation::call("parent/1"));
    app.advance("parent/1", |update| update.awaited = vec![1]);
    assert_eq!(app.child_error().kind, ErrorKind::Cycle as i32);
    assert!(app.record("parent/1").due_ms().is_some());
}

#[test]
fn the_signals_of_steps_are_bounded() {
    let mut app = App::new();
    let signal = |app: &mut App| {
        app.post(StepKind::Send, action(ActionKind::Signal, "b/1"))
            .unwrap()
            .error
    };
    assert_eq!(signal(&mut app).unwrap().kind, ErrorKind::Invalid as i32);
    app.post(StepKind::Child, child("b/1"));
    assert!((0..ENTITY_MAILBOX_MESSAGES).all(|_| signal(&mut app).is_none()));
    assert_eq!(signal(&mut app).unwrap().kind, ErrorKind::Exhausted as i32);
}

#[test]
fn permits_pass_on_in_order_and_lapse() {
    let mut app = App::new();
    let names = ["a/1", "a/2", "a/3", "a/4"];
    assert_eq!(
        names.map(|name| app.ask_for_permit(name)),
        [true, true, false, false]
    );
    app.advance("a/1", |update| update.response = Some(success("")));
    assert_eq!(["a/4", "a/3"].map(|name| app.ask_for_permit(name)), [false, true]);
    app.wait(30_000);
    assert!(!app.ask_for_permit("a/4"));
    app.wait(5000);
    assert!(app.ask_for_permit("a/4"));
}
