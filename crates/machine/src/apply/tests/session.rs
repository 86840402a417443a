//! Tests that sessions return cached replies to retries and never execute a command twice.

use super::*;

#[test]
fn session_deduplicates_retries_and_rejects_old_sequence_numbers() {
    let mut replica = Replica::default();
    let send = |replica: &mut Replica, seq: u64, body: Body| {
        replica.reply(Command {
            client_id: 9,
            seq,
            ..command(SPACE, body)
        })
    };
    let unknown = send(&mut replica, 1, put("a", "1", 0));
    assert_eq!(
        refusal_of(&unknown.result.expect("done")),
        Some(RefusalKind::SessionExpired)
    );
    send(&mut replica, 0, Body::SessionOpen(SessionOpen {}));
    let first = send(&mut replica, 1, put("a", "1", 0));
    assert_eq!(first.revision, 2);
    // A retry gets the first reply whatever its body, even if that reply was a refusal.
    assert_eq!(send(&mut replica, 1, put("a", "2", 0)), first);
    let refused = send(&mut replica, 2, put("", "", 0));
    assert_eq!(send(&mut replica, 2, put("a", "2", 0)), refused);
    let kept = |replica: &Replica, seq| record::session::reply(&replica.view, SPACE, 9, seq);
    assert_eq!(kept(&replica, 2), Ok(Some(refused)));
    assert_eq!(kept(&replica, 3), Ok(None));
    // An out-of-order command is executed once if it is within the window, and never if it is below.
    let late = record::session::REPLY_WINDOW + 5;
    assert_eq!(send(&mut replica, late, put("a", "3", 0)).revision, 3);
    assert_eq!(send(&mut replica, late - 1, put("a", "4", 0)).revision, 4);
    for (seq, new) in [
        (0, false),
        (5, false),
        (6, true),
        (late - 1, false),
        (late + 1, true),
    ] {
        let actual = record::session::is_new(&replica.view, SPACE, 9, seq);
        assert_eq!(actual, Ok(new), "seq {seq}");
    }
    let lost = send(&mut replica, 1, put("a", "5", 0)).result.expect("done");
    assert_eq!(refusal_of(&lost), Some(RefusalKind::SessionExpired));
    assert_eq!(send(&mut replica, 0, put("a", "6", 0)).revision, 4);
    // A session expires only by command, and only if it was idle.
    replica.clock_ms = 100_000;
    send(&mut replica, late + 1, Body::Tick(Tick {}));
    replica.clock_ms = 150_000;
    replica.execute(Body::SessionExpire(SessionExpire {
        idle_since_ms: 100_000,
    }));
    assert_eq!(
        record::session::spaces_with_idle_sessions(&replica.view, 100_005, 5),
        Ok(vec![])
    );
    assert_eq!(
        record::session::spaces_with_idle_sessions(&replica.view, 100_006, 5),
        Ok(vec![(SPACE, 100_001)])
    );
    let expired = replica.execute(Body::SessionExpire(SessionExpire {
        idle_since_ms: 100_001,
    }));
    assert_eq!(
        expired,
        CommandResult::Step(StepResult {
            remaining: false,
            removed: 1
        })
    );
    let after_expiry = send(&mut replica, late + 2, put("a", "7", 0))
        .result
        .expect("done");
    assert_eq!(refusal_of(&after_expiry), Some(RefusalKind::SessionExpired));
}
