//! An in-memory replica for the unit tests of the state machine's crates. It applies commands, runs queries and checks all invariants after
//! each batch.

use types::{NamespaceId, Slot};

use crate::command::{BATCH_FORMAT, Batch, Body, Command, PutRequest};
use crate::outcome::{CommandResult, LogPosition, Outcome, Reply};
use crate::query::{Query, QueryKind, QueryOptions, QueryResult};
use crate::record::Space;
use crate::{Machine, MemView};

/// The key space that tests use.
pub const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};

/// A replica whose clocks the test sets.
#[derive(Default)]
pub struct Replica {
    /// By default, the core alone.
    pub machine: Machine,
    pub view: MemView,
    pub clock_ms: u64,
    pub wall_ms: u64,
    pub index: u64,
    /// The batch format to use; `None` selects the newest.
    pub format: Option<u32>,
    /// What the last batch returned.
    pub outcome: Outcome,
}

impl Replica {
    pub fn new(machine: Machine) -> Replica {
        Replica {
            machine,
            ..Replica::default()
        }
    }

    pub fn batch(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        self.index += 1;
        let batch = Batch {
            format: self.format.unwrap_or(BATCH_FORMAT),
            clock_ms: self.clock_ms,
            wall_ms: self.wall_ms,
            commands,
        };
        let position = LogPosition {
            term: 1,
            index: self.index,
        };
        self.outcome = self
            .machine
            .apply(&self.view, position, &batch)
            .expect("memory never fails");
        self.view.commit(&self.outcome.changes);
        assert_eq!(
            self.machine.check(&self.view).expect("memory never fails"),
            Vec::<String>::new()
        );
        self.outcome.replies.clone()
    }

    pub fn reply(&mut self, command: Command) -> Reply {
        self.batch(vec![command]).remove(0)
    }

    pub fn execute(&mut self, body: Body) -> CommandResult {
        self.reply(command(SPACE, body))
            .result
            .expect("a reply has a result")
    }

    /// Applies `body` and returns the kind of refusal, or `None` if it succeeded.
    pub fn refusal(&mut self, body: Body) -> Option<crate::outcome::RefusalKind> {
        refusal_of(&self.execute(body))
    }

    pub fn put(&mut self, key: &str, value: &str) -> i64 {
        let reply = self.reply(command(SPACE, put(key, value, 0)));
        assert!(matches!(reply.result, Some(CommandResult::Put(_))), "{reply:?}");
        reply.revision
    }

    pub fn query(&self, kind: QueryKind) -> QueryResult {
        let query = Query {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            kind: Some(kind),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        self.machine
            .query(&self.view, &query, &QueryOptions::default())
            .expect("memory never fails")
            .result
            .expect("a response has a result")
    }
}

/// Builds a command outside any session.
pub fn command(space: Space, body: Body) -> Command {
    let slot = u32::from(space.slot.0);
    let namespace = space.namespace.0;
    Command {
        principal: "root".into(),
        slot,
        namespace,
        body: Some(body),
        ..Default::default()
    }
}

pub fn put(key: &str, value: &str, lease: i64) -> Body {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    Body::Put(PutRequest {
        key,
        value,
        lease,
        ..Default::default()
    })
}

pub fn refusal_of(result: &CommandResult) -> Option<crate::outcome::RefusalKind> {
    match result {
        CommandResult::Refused(refusal) => Some(refusal.kind()),
        _ => None,
    }
}
