//! Tests of entity commands and queries. `testing` checks the invariants after each command.

mod children;
mod invocation;
mod mailbox;
mod signals;
mod supervision;
mod time;

use types::entity::*;

use crate::*;
use machine::command::{Body, CompactStep, NamespaceSettings};
use machine::outcome::{CommandResult, Empty, RefusalKind};
use machine::query::QueryResult;
use machine::record::{decode, key};
use machine::testing::{Replica, SPACE};
use machine::view::View;
use service_machine::command::Apply;
use service_machine::{Change, Spec};

const MACHINE: machine::Machine = machine::Machine {
    entities: Some(EXTENSION),
    ..service_machine::MACHINE
};

/// A replica with an application, whose only shard member 1 owns at epoch 1.
struct App(Replica);

fn heartbeat(id: u64, stream: u64) -> Body {
    let member = Member {
        id,
        stream,
        address: "http://host:1".into(),
        ..Member::default()
    };
    let ticket_key = vec![id as u8].into();
    EntityChange::Heartbeat(Heartbeat { member, ticket_key }).at_version(SCHEDULES_VERSION)
}

fn assign(generation: u64, owner: u64, expired: &[u64]) -> Body {
    EntityChange::Assign(Assign {
        generation,
        owners: vec![owner],
        expired: expired.to_vec(),
    })
    .into()
}

fn apply(entities: Option<EntityOptions>) -> Body {
    let mut spec = Spec {
        entities,
        ..Spec::default()
    };
    spec.launch.command = vec!["cart".into()];
    let apply = Apply {
        spec: spec.with_defaults(),
        ..Apply::default()
    };
    Body::from(Change::Apply(Box::new(apply)))
}

fn state(schema: u32, text: &str) -> Option<State> {
    Some(State {
        schema,
        data: text.to_owned().into(),
    })
}

fn response(request_id: &str, text: &str) -> Vec<Response> {
    vec![Response {
        request_id: request_id.into(),
        response: text.to_owned().into(),
        ..Response::default()
    }]
}

fn action(kind: ActionKind, target: &str) -> Action {
    Action {
        kind: kind as i32,
        target: target.into(),
        method: "run".into(),
        ..Action::default()
    }
}

impl App {
    fn new() -> App {
        let mut replica = Replica {
            clock_ms: 1000,
            ..Replica::new(MACHINE)
        };
        for body in [
            apply(Some(EntityOptions::default())),
            heartbeat(1, 1),
            assign(0, 1, &[]),
        ] {
            assert_eq!(replica.refusal(body), None);
        }
        App(replica)
    }

    fn record(&self, name: &str) -> Entity {
        read::entity(&self.0.view, SPACE, name)
            .expect("memory")
            .unwrap_or_default()
    }

    fn query(&self, kind: EntityQueryKind) -> EntityQueryResult {
        match self.0.query(kind.into()) {
            QueryResult::Entity(result) => decode("a result", result).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Advances the clock.
    fn wait(&mut self, ms: u64) {
        self.0.clock_ms += ms;
        assert_eq!(self.0.refusal(heartbeat(1, 1)), None);
    }

    fn load(&self, name: &str, version: u64) -> Loaded {
        let entities = vec![LoadOne {
            entity: name.into(),
            version,
            messages: true,
            journals: true,
            signals: true,
            children: true,
            ..LoadOne::default()
        }];
        self.query(EntityQueryKind::Load(Load { member: 1, entities }))
            .loaded
            .remove(0)
    }

    /// An empty update of the entity as it is now.
    fn update(&self, name: &str) -> Update {
        Update {
            entity: name.into(),
            epoch: 1,
            version: Some(self.record(name).version),
            ..Update::default()
        }
    }

    fn commit_all(&mut self, updates: Vec<Update>) -> Vec<UpdateResult> {
        match self
            .0
            .execute(EntityChange::Commit(Commit { member: 1, updates }).at_version(SCHEDULES_VERSION))
        {
            CommandResult::Entities(result) => decode::<CommitResult>("a result", result).unwrap().results,
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self, name: &str, change: impl FnOnce(&mut Update)) -> UpdateResult {
        let mut update = self.update(name);
        change(&mut update);
        self.commit_all(vec![update]).remove(0)
    }

    #[track_caller]
    fn must(&mut self, name: &str, change: impl FnOnce(&mut Update)) -> UpdateResult {
        let result = self.commit(name, change);
        assert_eq!(result.status(), UpdateStatus::Committed, "{result:?}");
        result
    }

    fn manage(&mut self, kind: ManageKind, name: &str, message: u64) -> Option<RefusalKind> {
        let manage = Manage {
            kind: kind as i32,
            entity: name.into(),
            message,
            ..Manage::default()
        };
        self.0.refusal(EntityChange::Manage(manage).into())
    }

    fn cancel(&mut self, cancel: Cancel) -> CancelResult {
        match self.0.execute(EntityChange::Cancel(cancel).into()) {
            CommandResult::Entities(result) => decode("a result", result).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    fn configure(&mut self, options: EntityOptions) {
        assert_eq!(self.0.refusal(apply(Some(options))), None);
        self.wait(0);
    }

    /// Returns a replica into which the entities are restored.
    fn restored(&self) -> App {
        let mut target = App(Replica {
            clock_ms: 50,
            ..Replica::new(MACHINE)
        });
        target.0.execute(apply(Some(EntityOptions::default())));
        let mut previous = None;
        while previous.as_ref().is_none_or(|step: &Import| !step.is_last) {
            let step = read::export(&self.0.view, SPACE, previous.as_ref()).expect("memory");
            assert_eq!(target.0.refusal(EntityChange::Import(step.clone()).into()), None);
            previous = Some(step);
        }
        target.wait(0);
        assert_eq!(target.0.refusal(assign(0, 1, &[])), None);
        target
    }

    fn usage(&self) -> Usage {
        read::usage(&self.0.view, SPACE).expect("memory")
    }
}

#[test]
fn commit_keeps_no_history_and_load_skips_a_known_state() {
    let mut app = App::new();
    let revision = app
        .0
        .reply(machine::testing::command(SPACE, heartbeat(1, 1)))
        .revision;
    let version = app.must("cart/a", |update| update.state = state(1, "x")).version;
    assert_eq!(
        (app.0.outcome.replies[0].revision, app.0.outcome.events.len()),
        (revision, 0)
    );
    assert_eq!(app.load("cart/a", 0).state, state(1, "x"));
    assert_eq!(
        app.load("cart/a", version),
        Loaded {
            epoch: 1,
            version,
            ..Loaded::default()
        }
    );
}

#[test]
fn deposed_owner_neither_commits_nor_reads_even_after_it_returns() {
    let mut app = App::new();
    let version = app.must("cart/a", |update| update.state = state(1, "x")).version;
    app.0.execute(heartbeat(2, 2));
    assert_eq!(app.0.refusal(assign(1, 2, &[])), None);
    assert_eq!(app.load("cart/a", version).epoch, 0);
    assert_eq!(app.commit("cart/a", |_| {}).status(), UpdateStatus::NotOwner);
    assert_eq!(app.0.refusal(assign(2, 1, &[])), None);
    assert_eq!(app.commit("cart/a", |_| {}).status(), UpdateStatus::NotOwner);
    app.must("cart/a", |update| update.epoch = 3);
}

#[test]
fn updates_of_one_commit_fail_independently() {
    let mut app = App::new();
    let write = |name: &str, schema| Update {
        state: state(schema, name),
        ..app.update(name)
    };
    let large = Update {
        state: state(1, &"x".repeat(ENTITY_STATE_BYTES + 1)),
        ..app.update("cart/c")
    };
    let results = app.commit_all(vec![
        write("cart/a", 2),
        write("cart/a", 2),
        large,
        write("nameless", 1),
        write("cart/b", 1),
    ]);
    use UpdateStatus::*;
    let statuses: Vec<_> = results.iter().map(UpdateResult::status).collect();
    assert_eq!(statuses, [Committed, Conflict, Invalid, Invalid, Committed]);
    assert!(results[2].message.contains("262144"), "{results:?}");
    assert_eq!(
        app.commit("cart/a", |update| update.state = state(1, "old"))
            .status(),
        Invalid
    );
    assert_eq!((app.usage().entities, app.usage().schemas["cart"]), (2, 2));
}

#[test]
fn version_is_not_reused_after_a_deletion() {
    let mut app = App::new();
    let first = app.must("cart/a", |update| update.state = state(1, "x")).version;
    assert_eq!(app.manage(ManageKind::Delete, "cart/a", 0), None);
    assert_eq!(
        app.manage(ManageKind::Delete, "cart/a", 0),
        Some(RefusalKind::NotFound)
    );
    assert_ne!(
        app.must("cart/a", |update| update.state = state(1, "y")).version,
        first
    );
}

#[test]
fn request_id_takes_effect_once_within_the_retention() {
    let mut app = App::new();
    let call = |text: &'static str| {
        move |update: &mut Update| (update.state, update.responses) = (state(1, text), response("r", text))
    };
    app.wait(ENTITY_RESPONSE_RETENTION_MS - 1001);
    app.must("cart/a", call("first"));
    app.must("cart/b", call("other entity"));
    let bytes = app.usage().bytes;
    app.wait(ENTITY_RESPONSE_RETENTION_MS);
    assert_eq!(
        app.commit("cart/a", call("second")).duplicates,
        response("r", "first")
    );
    assert_eq!(app.record("cart/a").state, state(1, "first"));
    app.wait(1);
    assert!(app.usage().bytes < bytes);
    app.must("cart/a", call("third"));
}

#[test]
fn a_long_retention_outlasts_its_setting() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let mut app = App::new();
    app.configure(EntityOptions {
        request_retention_ms: DAY_MS,
        ..EntityOptions::default()
    });
    app.wait(DAY_MS - 2000);
    let is_new = |app: &mut App| {
        app.commit("cart/a", |update| update.responses = response("r", "x"))
            .duplicates
            .is_empty()
    };
    assert!(is_new(&mut app));
    app.configure(EntityOptions::default());
    app.wait(DAY_MS);
    assert!(!is_new(&mut app));
    app.wait(1000);
    assert_eq!((app.usage().bytes, app.usage().retentions.len()), (0, 0));
    assert!(is_new(&mut app));
}

#[test]
fn lease_is_shortened_only_by_the_current_stream() {
    let mut app = App::new();
    let disconnect = |stream| EntityChange::Disconnect(Disconnect { member: 1, stream }).into();
    app.0.execute(disconnect(7));
    app.0.clock_ms += ENTITY_MEMBER_GRACE_MS;
    assert_eq!(app.0.refusal(assign(1, 0, &[1])), Some(RefusalKind::Stale));
    app.0.execute(disconnect(1));
    app.0.clock_ms += ENTITY_MEMBER_GRACE_MS;
    for outdated in [assign(0, 0, &[1]), assign(1, 1, &[1]), assign(1, 9, &[])] {
        assert_eq!(app.0.refusal(outdated), Some(RefusalKind::Stale));
    }
    assert_eq!(app.0.refusal(assign(1, 0, &[1])), None);
    app.0.execute(heartbeat(2, 2));
    let observed = app.query(EntityQueryKind::Application(Empty {}));
    assert_eq!(
        (observed.members.len(), &observed.application.ticket_key[..]),
        (1, &[1][..])
    );
}

#[test]
fn removing_the_table_refuses_members_and_keeps_the_state() {
    let mut app = App::new();
    app.must("cart/a", |update| update.state = state(1, "x"));
    assert_eq!(app.0.refusal(apply(None)), None);
    assert_eq!(app.0.refusal(heartbeat(1, 1)), Some(RefusalKind::Stale));
    assert_eq!(app.record("cart/a").state, state(1, "x"));
}

#[test]
fn a_restore_remembers_requests_for_their_retention() {
    let mut source = App::new();
    source.configure(EntityOptions {
        request_retention_ms: 10 * ENTITY_RESPONSE_RETENTION_MS,
        ..EntityOptions::default()
    });
    source.must("cart/a", |update| update.responses = response("r", "first"));
    let mut target = source.restored();
    target.wait(5 * ENTITY_RESPONSE_RETENTION_MS);
    let repeated = target.commit("cart/a", |update| update.responses = response("r", "second"));
    assert_eq!(repeated.duplicates, response("r", "first"));
}

#[test]
fn an_application_has_its_own_quota() {
    let mut app = App::new();
    let mut write = |quota_bytes, name| {
        app.configure(EntityOptions {
            quota_bytes,
            ..EntityOptions::default()
        });
        app.commit(name, |update| update.state = state(1, &"x".repeat(100)))
            .status()
    };
    assert_eq!(write(100, "cart/a"), UpdateStatus::Committed);
    assert_eq!(write(100, "cart/b"), UpdateStatus::Exhausted);
    assert_eq!(write(1000, "cart/b"), UpdateStatus::Committed);
}

#[test]
fn full_quota_allows_only_shrinking() {
    let mut app = App::new();
    app.0.execute(Body::NamespaceConfigure(NamespaceSettings {
        quota_bytes: 50,
        ..Default::default()
    }));
    app.must("cart/a", |update| update.state = state(1, &"x".repeat(100)));
    assert_eq!(
        app.commit("cart/b", |update| update.state = state(1, "x"))
            .status(),
        UpdateStatus::Exhausted
    );
    app.must("cart/a", |update| update.delete = true);
    app.must("cart/b", |update| update.state = state(1, "x"));
}

#[test]
fn listing_pages_through_a_prefix() {
    let mut app = App::new();
    for name in ["car/z", "cart/a", "cart/b", "cart/é", "carts/a"] {
        app.must(name, |update| update.state = state(1, "xy"));
    }
    let page = |after: &str| {
        let list = List {
            prefix: "cart/".into(),
            after: after.into(),
            limit: 2,
            ..List::default()
        };
        let result = app.query(EntityQueryKind::List(list));
        assert!(
            result
                .entities
                .iter()
                .all(|entity| entity.state_bytes == 2 && entity.record.state == state(1, ""))
        );
        (
            result
                .entities
                .into_iter()
                .map(|entity| entity.name)
                .collect::<Vec<_>>(),
            result.next,
        )
    };
    assert_eq!(
        page(""),
        (vec!["cart/a".into(), "cart/b".into()], "cart/b".into())
    );
    assert_eq!(page("cart/b"), (vec!["cart/é".into()], "".into()));
}

#[test]
fn import_copies_entities_and_keeps_the_time_until_a_timer() {
    let mut source = App::new();
    let timer = Action {
        timer: "t".into(),
        delay_ms: 5000,
        ..action(ActionKind::Send, "")
    };
    source.must("cart/timer", |update| update.actions = vec![timer]);
    for id in 0..8 {
        source.must(&format!("cart/{id}"), |update| {
            update.state = state(3, &"x".repeat(ENTITY_STATE_BYTES))
        });
    }
    source.wait(2000);
    let mut target = App(Replica {
        clock_ms: 50,
        ..Replica::new(MACHINE)
    });
    target.0.execute(apply(Some(EntityOptions::default())));
    let mut step = read::export(&source.0.view, SPACE, None).expect("memory");
    let first = EntityChange::Import(step.clone());
    loop {
        assert_eq!(target.0.refusal(EntityChange::Import(step.clone()).into()), None);
        if step.is_last {
            break;
        }
        assert_eq!(target.0.refusal(heartbeat(1, 1)), Some(RefusalKind::Restoring));
        step = read::export(&source.0.view, SPACE, Some(&step)).expect("memory");
    }
    assert_eq!(target.0.refusal(first.clone().into()), None);
    assert_eq!(target.0.refusal(heartbeat(1, 1)), None);
    assert!(step.number > 0 && target.usage().entities == 9);
    assert_eq!(target.record("cart/7"), source.record("cart/7"));
    assert_eq!(target.record("cart/timer").due_ms(), Some(3050));
    assert_eq!(source.0.refusal(first.into()), Some(RefusalKind::Stale));
}

#[test]
fn deleting_the_key_space_removes_all_records() {
    let mut app = App::new();
    app.must("cart/a", |update| {
        (update.actions, update.responses) = (vec![action(ActionKind::Send, "")], response("r", ""))
    });
    app.0.execute(Body::NamespaceDelete(Empty {}));
    for _ in 0..4 {
        app.0.execute(Body::CompactStep(CompactStep { records: 0 }));
    }
    let (from, to) = key::space(SPACE);
    let scanned = app
        .0
        .view
        .scan(&from, &to.expect("a next space"), false, &mut |key, _| {
            panic!("{key:?} remains")
        });
    scanned.expect("memory");
}
