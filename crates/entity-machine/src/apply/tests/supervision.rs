//! Children, policies and watchers.

use super::*;

fn policy(strategy: Strategy) -> Option<Supervision> {
    Some(Supervision {
        strategy: strategy as i32,
        max_restarts: 3,
        window_ms: 10_000,
        min_backoff_ms: 100,
        max_backoff_ms: 300,
    })
}

fn spawn(app: &mut App, parent: &str, child: &str, strategy: Strategy) -> UpdateStatus {
    let spawn = Action {
        supervision: policy(strategy),
        ..action(ActionKind::Spawn, child)
    };
    let change = |update: &mut Update| {
        (update.actions, update.supervision) = (vec![spawn], policy(Strategy::Escalate))
    };
    app.commit(parent, change).status()
}

fn fail(app: &mut App, name: &str) -> UpdateResult {
    app.must(name, |update| {
        update.failure = Some(Failure {
            error: "boom".into(),
            ..Failure::default()
        })
    })
}

fn notifications(app: &App, name: &str) -> Vec<String> {
    let messages = app.record(name).messages;
    messages
        .iter()
        .map(|message| format!("{} {}", message.method, message.sender))
        .collect()
}

#[test]
fn resume_only_reports_the_failure() {
    let mut app = App::new();
    spawn(&mut app, "p/1", "c/1", Strategy::Resume);
    let version = app.must("c/1", |update| update.state = state(1, "x")).version;
    assert_eq!(fail(&mut app, "c/1").version, version);
    assert_eq!(notifications(&app, "p/1"), ["$failed c/1"]);
    assert_eq!(app.record("p/1").messages[0].payload, "boom");
    for _ in 0..ENTITY_MAILBOX_MESSAGES + 5 {
        fail(&mut app, "c/1");
    }
    assert_eq!(app.record("p/1").pending(), ENTITY_MAILBOX_MESSAGES as u64);
}

#[test]
fn restart_backs_off_and_stops_at_the_limit_of_its_window() {
    let mut app = App::new();
    spawn(&mut app, "p/1", "c/1", Strategy::Restart);
    app.must("w/1", |update| {
        update.actions = vec![action(ActionKind::Watch, "c/1")]
    });
    app.must("c/1", |update| update.state = state(1, "x"));
    fail(&mut app, "c/1");
    app.wait(10_000);
    for backoff_ms in [100, 200, 300] {
        fail(&mut app, "c/1");
        assert_eq!(app.load("c/1", 0).suspended_ms, backoff_ms);
        app.wait(backoff_ms);
    }
    assert!(notifications(&app, "w/1").is_empty());
    fail(&mut app, "c/1");
    let loaded = app.load("c/1", 0);
    assert!(
        loaded.stopped.contains("restart limit") && loaded.state == state(1, "x"),
        "{loaded:?}"
    );
    assert_eq!(notifications(&app, "w/1"), ["$terminated c/1"]);
    assert_eq!(
        app.commit("c/1", |update| update.state = state(1, "y")).status(),
        UpdateStatus::Conflict
    );
    app.must("c/1", |update| update.responses = response("r", "stopped"));
    let resume = |update: &mut Update| update.actions = vec![action(ActionKind::Resume, "c/1")];
    assert_eq!(app.commit("w/1", resume).status(), UpdateStatus::Invalid);
    app.must("p/1", resume);
    app.must("c/1", |update| update.state = state(1, "y"));
}

#[test]
fn escalation_applies_the_ancestors_policy_to_the_whole_path() {
    let mut app = App::new();
    spawn(&mut app, "root/1", "p/1", Strategy::Stop);
    spawn(&mut app, "p/1", "c/1", Strategy::Escalate);
    spawn(&mut app, "p/1", "c/2", Strategy::Escalate);
    let outdated = app.update("p/1");
    assert!(!fail(&mut app, "c/1").escalated);
    let stopped = ["root/1", "p/1", "c/1", "c/2"].map(|name| !app.record(name).stopped.is_empty());
    assert_eq!(stopped, [false, true, true, true]);
    assert_eq!(notifications(&app, "root/1"), ["$failed p/1"]);
    assert_eq!(app.commit_all(vec![outdated])[0].status(), UpdateStatus::Conflict);
    app.must("w/1", |update| {
        update.actions = vec![action(ActionKind::Watch, "c/1")]
    });
    assert_eq!(notifications(&app, "w/1"), ["$terminated c/1"]);
}

#[test]
fn root_escalates_to_the_member_but_an_orphan_uses_its_own_policy() {
    let mut app = App::new();
    spawn(&mut app, "root/1", "c/1", Strategy::Escalate);
    assert!(fail(&mut app, "c/1").escalated);
    app.must("root/1", |update| update.delete = true);
    assert!(!fail(&mut app, "c/1").escalated);
    assert_eq!(notifications(&app, "root/1").len(), 1);
    assert_eq!(
        spawn(&mut app, "root/2", "c/1", Strategy::Stop),
        UpdateStatus::Committed
    );
}

#[test]
fn tree_has_no_cycle_no_second_parent_and_a_limited_depth() {
    let mut app = App::new();
    let mut adopt = |parent: usize, child: usize| {
        spawn(
            &mut app,
            &format!("n/{parent}"),
            &format!("n/{child}"),
            Strategy::Stop,
        )
    };
    for level in 1..ENTITY_DEPTH {
        assert_eq!(adopt(level, level + 1), UpdateStatus::Committed);
    }
    for (parent, child) in [(ENTITY_DEPTH, 99), (3, 1), (1, 1), (1, 3)] {
        assert_eq!(adopt(parent, child), UpdateStatus::Invalid, "{parent} {child}");
    }
}

#[test]
fn watcher_is_notified_once_unless_it_has_withdrawn() {
    let mut app = App::new();
    let watch = action(ActionKind::Watch, "c/1");
    let unwatch = action(ActionKind::Unwatch, "c/1");
    app.must("w/1", |update| {
        update.actions = vec![watch.clone(), watch.clone()]
    });
    app.must("w/2", |update| update.actions = vec![watch, unwatch]);
    app.must("c/1", |update| update.delete = true);
    app.must("c/1", |update| update.delete = true);
    assert_eq!(
        (notifications(&app, "w/1").len(), notifications(&app, "w/2").len()),
        (1, 0)
    );
}

#[test]
fn a_watcher_learns_of_a_recent_deletion_unless_it_revives_the_entity() {
    let mut app = App::new();
    app.must("c/1", |update| update.delete = true);
    let watch = action(ActionKind::Watch, "c/1");
    app.must("w/1", |update| update.actions = vec![watch.clone()]);
    app.must("w/2", |update| {
        update.actions = vec![watch, action(ActionKind::Send, "c/1")]
    });
    assert_eq!(["w/1", "w/2"].map(|name| notifications(&app, name).len()), [1, 0]);
}

#[test]
fn descendants_stop_and_resume_with_their_parent() {
    const CHILDREN: usize = 300;
    let mut app = App::new();
    spawn(&mut app, "root/1", "p/1", Strategy::Stop);
    for number in 0..CHILDREN {
        spawn(&mut app, "p/1", &format!("c/{number}"), Strategy::Stop);
    }
    spawn(&mut app, "c/1", "leaf/1", Strategy::Stop);
    fail(&mut app, "c/0");
    let mut stopped_after = |kind| {
        app.must("root/1", |update| update.actions = vec![action(kind, "p/1")]);
        app.wait(0);
        let listed = app.query(EntityQueryKind::List(List::default())).entities;
        listed
            .iter()
            .filter(|named| !named.record.stopped.is_empty())
            .count()
    };
    assert_eq!(stopped_after(ActionKind::Stop), CHILDREN + 2);
    assert_eq!(stopped_after(ActionKind::Resume), 1);
}

#[test]
fn the_attempts_of_a_message_are_one_failure() {
    let mut app = App::new();
    spawn(&mut app, "p/1", "c/1", Strategy::Restart);
    app.must("p/1", |update| {
        update.actions = vec![action(ActionKind::Send, "c/1")]
    });
    let message = app.record("c/1").messages[0].id;
    for _ in 0..5 {
        app.must("c/1", |update| {
            update.failure = Some(Failure {
                message,
                max_attempts: 5,
                ..Failure::default()
            })
        });
    }
    assert_eq!(
        (app.record("c/1").stopped, notifications(&app, "p/1").len()),
        (String::new(), 1)
    );
}
