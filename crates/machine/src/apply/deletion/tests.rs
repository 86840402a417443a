//! Tests that a key space in any state can be deleted: its records are removed, requests are rejected, and
//! other key spaces are unaffected.

use types::NamespaceId;

use super::*;
use crate::command::*;
use crate::query::{QueryKind, QueryResult};
use crate::record::{kv, state};
use crate::testing::{Replica, SPACE, command, put, refusal_of};

const CLIENT: u64 = 9;
const OTHER: Space = Space {
    slot: SPACE.slot,
    namespace: NamespaceId(SPACE.namespace.0 + 1),
};

fn in_session(seq: u64, body: Body) -> Command {
    Command {
        client_id: CLIENT,
        seq,
        ..command(SPACE, body)
    }
}

fn spaces(replica: &Replica) -> Vec<Space> {
    state::namespaces_in(&replica.view).expect("memory never fails")
}

/// A key space with history, leased keys, and a session that has written a key.
fn used() -> Replica {
    let mut replica = Replica::default();
    replica.reply(command(OTHER, put("a", "other", 0)));
    replica.execute(Body::LeaseGrant(LeaseGrant { id: 7, ttl_s: 60 }));
    for key in 0..10 {
        replica.execute(put(&format!("k{}", key % 4), "v", if key < 5 { 7 } else { 0 }));
    }
    replica.reply(in_session(0, Body::SessionOpen(SessionOpen {})));
    replica.reply(in_session(1, put("s", "v", 0)));
    replica
}

/// A key space with an unfinished restore.
fn half_restored() -> Replica {
    let mut replica = Replica::default();
    replica.reply(command(OTHER, put("a", "other", 0)));
    let lease = RestoredLease {
        id: 3,
        ttl_s: 60,
        remaining_ms: 1000,
    };
    let steps = [
        RestoreStep::Begin(RestoreBegin { revision: 5 }),
        RestoreStep::Fill(RestoreFill {
            leases: vec![lease],
            records: Vec::new(),
        }),
    ];
    for (number, step) in (0..).zip(steps) {
        let restore = Restore {
            token: 4,
            number,
            step: Some(step),
        };
        assert_eq!(replica.refusal(Body::Restore(restore)), None);
    }
    replica
}

fn assert_closed(replica: &mut Replica) {
    let begin = Restore {
        token: 5,
        number: 0,
        step: Some(RestoreStep::Begin(RestoreBegin { revision: 5 })),
    };
    for body in [
        put("late", "v", 0),
        Body::LeaseKeepAlive(LeaseId { id: 7 }),
        Body::NamespaceConfigure(NamespaceSettings::default()),
        Body::SessionExpire(SessionExpire { idle_since_ms: 1 }),
        Body::Restore(begin),
    ] {
        assert_eq!(
            replica.refusal(body.clone()),
            Some(RefusalKind::NotFound),
            "{body:?}"
        );
    }
    for (seq, body) in [
        (0, Body::SessionOpen(SessionOpen {})),
        (1, put("s", "v", 0)),
        (2, put("s", "v", 0)),
    ] {
        let result = replica
            .reply(in_session(seq, body))
            .result
            .expect("a reply has a result");
        assert_eq!(refusal_of(&result), Some(RefusalKind::NotFound));
    }
    let result = replica.query(QueryKind::Namespace(Empty {}));
    assert!(matches!(result, QueryResult::Refused(refusal) if refusal.kind() == RefusalKind::NotFound));
}

#[test]
fn deletion_closes_immediately_and_cleans_up_in_steps() {
    for mut replica in [used(), half_restored(), Replica::default()] {
        let others = spaces(&replica).contains(&OTHER);
        for _ in 0..2 {
            assert_eq!(replica.refusal(Body::NamespaceDelete(Empty {})), None);
            assert_closed(&mut replica);
        }
        assert_eq!(kv::compaction_pending(&replica.view), Ok(vec![SPACE]));
        let mut steps = 0;
        while let CommandResult::Step(StepResult {
            remaining: true,
            removed,
        }) = replica.execute(Body::CompactStep(CompactStep { records: 3 }))
        {
            assert!((1..=3).contains(&removed), "{removed} in one step");
            assert_closed(&mut replica);
            steps += 1;
            assert!(steps < 100, "cleanup does not terminate");
        }
        assert_eq!(spaces(&replica), if others { vec![OTHER] } else { vec![] });
        assert_eq!(state::read(&replica.view).expect("readable").sessions, 0);
        assert_eq!(replica.refusal(Body::NamespaceDelete(Empty {})), None, "a retry");
        assert_closed(&mut replica);
        assert_eq!(kv::compaction_pending(&replica.view), Ok(vec![]));
        let other = replica.reply(command(OTHER, put("a", "goes on", 0)));
        assert!(matches!(other.result, Some(CommandResult::Put(_))), "{other:?}");
    }
}
