//! Messages, timers and the due index.

use super::*;

fn send(target: &str, payload: &str) -> Action {
    Action {
        payload: payload.to_owned().into(),
        ..action(ActionKind::Send, target)
    }
}

fn timer(name: &str, delay_ms: u64) -> Action {
    Action {
        timer: name.into(),
        delay_ms,
        ..send("", name)
    }
}

fn due(app: &App, name: &str) -> Vec<String> {
    let messages = app.load(name, 0).messages;
    messages
        .iter()
        .map(|message| String::from_utf8_lossy(&message.payload).into())
        .collect()
}

fn scan(app: &App, from: bytes::Bytes, limit: u32) -> (Vec<String>, EntityQueryResult) {
    let result = app.query(EntityQueryKind::Scan(Scan {
        member: 1,
        keep_active: false,
        from,
        limit,
    }));
    (
        result.wakes.iter().map(|wake| wake.entity.clone()).collect(),
        result,
    )
}

#[test]
fn messages_arrive_in_order_and_are_consumed_once() {
    let mut app = App::new();
    let result = app.must("a/1", |update| {
        update.actions = vec![send("b/1", "1"), send("b/1", "2")]
    });
    assert_eq!(
        result.wakes,
        [Wake {
            entity: "b/1".into(),
            delay_ms: 0
        }]
    );
    app.must("b/1", |update| {
        (update.version, update.actions) = (None, vec![send("", "3")])
    });
    assert_eq!(due(&app, "b/1"), ["1", "2", "3"]);
    let messages = app.record("b/1").messages;
    assert_eq!((&*messages[0].sender, &*messages[2].sender), ("a/1", ""));
    app.must("b/1", |update| update.consumed = vec![messages[0].id]);
    let again = app.commit("b/1", |update| update.consumed = vec![messages[0].id]);
    assert_eq!(again.status(), UpdateStatus::Conflict);
    app.must("b/1", |update| {
        update.consumed = vec![messages[1].id, messages[2].id]
    });
    assert_eq!((app.usage().entities, app.usage().bytes), (0, 0));
}

#[test]
fn update_without_a_version_can_only_post() {
    let mut app = App::new();
    let changes: [fn(&mut Update); 3] = [
        |update| update.state = state(1, "x"),
        |update| update.actions = vec![send("b/1", "")],
        |update| {
            update.actions = vec![Action {
                method: FAILED.into(),
                ..send("", "")
            }]
        },
    ];
    for change in changes {
        let result = app.commit("a/1", |update| {
            update.version = None;
            change(update);
        });
        assert_eq!(result.status(), UpdateStatus::Invalid);
    }
}

#[test]
fn timers_are_replaced_cancelled_and_never_early() {
    let mut app = App::new();
    app.must("a/1", |update| {
        update.actions = vec![timer("x", 10), timer("y", 20), timer("z", 30)]
    });
    let cancel = Action {
        timer: "y".into(),
        ..action(ActionKind::CancelTimer, "")
    };
    app.must("a/1", |update| update.actions = vec![timer("x", 40), cancel]);
    app.wait(29);
    assert_eq!(
        (due(&app, "a/1").len(), app.load("a/1", 0).wake_in_ms),
        (0, Some(1))
    );
    app.wait(1);
    assert_eq!(due(&app, "a/1"), ["z"]);
    app.must("b/1", |update| update.actions = vec![send("a/1", "kept")]);
    app.must("a/1", |update| update.delete = true);
    app.wait(100);
    assert_eq!(due(&app, "a/1"), ["kept"]);
}

#[test]
fn full_mailbox_rejects_a_callers_whole_update() {
    let mut app = App::new();
    app.must("a/1", |update| {
        update.actions = vec![send("b/1", ""); ENTITY_MAILBOX_MESSAGES]
    });
    let result = app.commit("a/1", |update| {
        update.state = state(1, "x");
        update.responses = response("r", "");
        update.actions = vec![send("c/1", ""), send("b/1", "")];
    });
    assert!(
        result.status() == UpdateStatus::Exhausted && result.message.contains("256 messages"),
        "{result:?}"
    );
    assert_eq!(app.usage().entities, 1);
    app.must("a/1", |update| {
        (update.responses, update.actions) = (response("r", ""), vec![send("", "")])
    });
    app.must("b/1", |update| update.state = state(1, "calls still work"));
    let large = send("d/1", &"x".repeat(ENTITY_PAYLOAD_BYTES));
    let result = app.commit("a/1", |update| {
        (update.responses, update.actions) = (response("s", ""), vec![large; 3])
    });
    assert_eq!(result.status(), UpdateStatus::Exhausted);
}

/// Consumes all due messages, and returns their payloads.
fn drain(app: &mut App, name: &str) -> Vec<String> {
    let mut payloads = Vec::new();
    while let messages @ [_, ..] = &app.load(name, 0).messages[..] {
        payloads.extend(due(app, name));
        app.must(name, |update| {
            update.consumed = messages.iter().map(|message| message.id).collect()
        });
    }
    payloads
}

/// Sends 1,000 messages from a handler to `b/1`, and returns their payloads.
fn flood(app: &mut App) -> Vec<String> {
    let payloads: Vec<String> = (0..1000).map(|number| format!("{number:0400}")).collect();
    for chunk in payloads.chunks(ENTITY_ACTIONS) {
        app.must("a/1", |update| {
            update.actions = chunk.iter().map(|payload| send("b/1", payload)).collect()
        });
        app.wait(1);
    }
    payloads
}

#[test]
fn messages_between_entities_overflow_and_keep_their_order() {
    let mut app = App::new();
    let later = Action {
        delay_ms: 5000,
        ..send("b/1", "later")
    };
    app.must("a/1", |update| update.actions = vec![later; 100]);
    let payloads = flood(&mut app);
    assert_eq!(
        (app.usage().messages, app.record("b/1").messages.len()),
        (1100, 64)
    );
    for mut app in [app.restored(), app] {
        assert_eq!(drain(&mut app, "b/1"), payloads);
        app.wait(5000);
        assert_eq!(drain(&mut app, "b/1").len(), 100);
        assert_eq!((app.usage().bytes, app.usage().backlog_bytes), (0, 0));
    }
}

#[test]
fn a_purge_and_a_cancellation_reach_the_overflow() {
    let mut app = App::new();
    let payloads = flood(&mut app);
    let other = Action {
        method: "other".into(),
        ..send("b/1", "kept")
    };
    app.must("a/1", |update| update.actions = vec![other.clone(), other]);
    let cancel = Cancel {
        entity: "b/1".into(),
        ..Cancel::default()
    };
    assert_eq!(
        app.cancel(Cancel {
            message: app.usage().sequence,
            ..cancel.clone()
        })
        .removed,
        1
    );
    assert_eq!(
        app.cancel(Cancel {
            method: "run".into(),
            ..cancel
        })
        .removed,
        payloads.len() as u64
    );
    assert_eq!(drain(&mut app, "b/1"), ["kept"]);
}

#[test]
fn the_budget_stops_callers_and_twice_that_parks_handlers_that_add_more() {
    let mut app = App::new();
    app.configure(EntityOptions {
        max_backlog_bytes: 1000,
        ..EntityOptions::default()
    });
    app.must("a/1", |update| update.actions = vec![send("b/1", ""); 30]);
    let result = app.commit("c/1", |update| {
        (update.responses, update.actions) = (response("r", ""), vec![send("", "")])
    });
    assert!(result.message.contains("max_backlog"), "{result:?}");
    let handle_first = |app: &mut App, sends| {
        let id = app.record("b/1").messages[0].id;
        app.commit("b/1", |update| {
            (update.consumed, update.actions) = (vec![id], vec![send("c/1", ""); sends])
        })
        .status()
    };
    assert_eq!(handle_first(&mut app, 30), UpdateStatus::Committed);
    assert_eq!(handle_first(&mut app, 2), UpdateStatus::Exhausted);
    assert_eq!(app.usage().parked, 1);
    assert_eq!(handle_first(&mut app, 1), UpdateStatus::Committed);
}

#[test]
fn a_failing_message_stays_when_too_many_are_parked() {
    let mut app = App::new();
    flood(&mut app);
    for _ in 0..=ENTITY_MAILBOX_MESSAGES {
        let message = app.record("b/1").messages[0].id;
        app.must("b/1", |update| {
            update.failure = Some(Failure {
                message,
                ..Failure::default()
            })
        });
    }
    assert_eq!((app.usage().parked, app.usage().messages), (256, 744));
    assert_eq!(app.load("b/1", 0).wake_in_ms, Some(ENTITY_RETRY_MAX_MS));
}

#[test]
fn only_an_announced_message_counts_a_second_death() {
    let mut app = App::new();
    app.must("a/1", |update| {
        update.actions = vec![send("b/1", ""), send("b/1", "")]
    });
    let die = |app: &mut App| {
        app.0
            .execute(EntityChange::Disconnect(Disconnect { member: 1, stream: 1 }).into())
    };
    let suspicions = |app: &App, member| -> Vec<_> {
        app.record("b/1")
            .messages
            .iter()
            .map(|message| message.suspicion(member, app.usage().died_ms))
            .collect()
    };
    assert_eq!(suspicions(&app, 1), [None, None]);
    die(&mut app);
    let first = app.record("b/1").messages[0].id;
    app.must("b/1", |update| update.started = vec![first]);
    assert_eq!(suspicions(&app, 1), [None, Some(1)]);
    assert_eq!(suspicions(&app, 2), [Some(1), Some(1)], "a move is no death");
    app.wait(10);
    die(&mut app);
    assert_eq!(suspicions(&app, 2), [Some(2), Some(1)]);
}

#[test]
fn poison_message_is_retried_first_and_then_parked() {
    let mut app = App::new();
    app.must("a/1", |update| {
        update.actions = vec![send("b/1", "poison"), send("b/1", "next")]
    });
    let message = app.record("b/1").messages[0].id;
    let failure = Some(Failure {
        message,
        error: "é".repeat(ENTITY_ERROR_BYTES),
        max_attempts: 3,
        ..Failure::default()
    });
    for delay_ms in [250, 1000] {
        assert_eq!(
            app.must("b/1", |update| update.failure = failure.clone()).wakes[0].delay_ms,
            delay_ms
        );
        assert!(due(&app, "b/1").is_empty());
        app.wait(delay_ms);
        assert_eq!(due(&app, "b/1"), ["poison", "next"]);
    }
    app.must("b/1", |update| update.failure = failure.clone());
    assert_eq!(due(&app, "b/1"), ["next"]);
    let listed = app
        .query(EntityQueryKind::List(List {
            parked: true,
            ..List::default()
        }))
        .entities;
    assert_eq!(listed[0].record.parked[0].error.len(), ENTITY_ERROR_BYTES);
    assert_eq!(
        app.manage(ManageKind::DropParked, "b/1", message + 1),
        Some(RefusalKind::NotFound)
    );
    assert_eq!(app.manage(ManageKind::RetryParked, "b/1", message), None);
    assert_eq!(due(&app, "b/1"), ["next", "poison"]);
    assert_eq!(app.record("b/1").messages[1].id, message);
    app.must("b/1", |update| {
        update.failure = Some(Failure {
            message,
            ..Failure::default()
        })
    });
    assert_eq!(app.manage(ManageKind::DropParked, "b/1", 0), None);
    assert_eq!((app.usage().messages, app.usage().parked), (1, 0));
}

#[test]
fn scan_from_the_low_water_mark_misses_nothing() {
    let mut app = App::new();
    app.must("a/1", |update| {
        update.actions = vec![send("b/1", ""), send("b/2", ""), timer("later", 60_000)]
    });
    app.must("a/2", |update| {
        update.actions = vec![send("", ""), action(ActionKind::Spawn, "b/3"), send("b/3", "")]
    });
    app.must("a/2", |update| {
        update.actions = vec![action(ActionKind::Stop, "b/3")]
    });
    let (names, first) = scan(&app, "".into(), 2);
    assert_eq!(names, ["a/2", "b/1"]);
    assert_eq!(scan(&app, first.next, 2).0, ["b/2"]);
    for name in ["a/2", "b/1", "b/2"] {
        let id = app.record(name).messages[0].id;
        app.must(name, |update| update.consumed = vec![id]);
    }
    app.wait(5000);
    let (names, second) = scan(&app, first.low_water.clone(), 0);
    assert!(names.is_empty() && second.low_water > first.low_water);
    // Its message was due before the mark.
    assert_eq!(app.manage(ManageKind::Resume, "b/3", 0), None);
    app.wait(54_000);
    assert_eq!(scan(&app, second.low_water, 0).0, ["b/3", "a/1"]);
}

#[test]
fn scan_lists_entities_that_stay_active_to_their_owner() {
    let mut app = App::new();
    app.must("a/1", |update| update.keep_active = Some(true));
    let listed = |app: &App, member| {
        app.query(EntityQueryKind::Scan(Scan {
            member,
            keep_active: true,
            ..Scan::default()
        }))
        .wakes
        .len()
    };
    assert_eq!((listed(&app, 1), listed(&app, 2)), (1, 0));
    app.must("a/1", |update| update.keep_active = Some(false));
    assert_eq!(listed(&app, 1), 0);
}
