//! Tests of how the results of handlers are merged.

use super::*;
use std::time::Duration;

fn call(request_id: &str) -> Job {
    let request = v1::EntityCall {
        request_id: request_id.into(),
        ..Default::default()
    };
    Job::Call(Call {
        request,
        is_suspect: false,
        is_new: true,
        digest: 0,
        reply: tokio::sync::oneshot::channel().0,
    })
}

fn message(method: &str, timer: &str) -> Job {
    Job::Message(v1::EntityMessage {
        id: 7,
        method: method.into(),
        timer: timer.into(),
        ..Default::default()
    })
}

fn write(state: &str) -> Effects {
    Effects {
        state: Some(state.into()),
        ..Effects::default()
    }
}

fn act(count: usize, timer: &str, payload_bytes: usize) -> Effects {
    let action = v1::EntityAction {
        timer: timer.into(),
        payload: vec![0; payload_bytes],
        ..Default::default()
    };
    Effects {
        actions: vec![action; count],
        ..Effects::default()
    }
}

fn batch(info: &TypeInfo, results: impl IntoIterator<Item = (Job, HandlerResult)>) -> Batch {
    let mut batch = Batch::default();
    for (job, result) in results {
        let result = job.classify(result, info);
        batch.add(job, result, &Cached::default(), info);
    }
    batch
}

#[test]
fn the_last_state_and_all_responses_are_committed() {
    let info = TypeInfo {
        schema: 3,
        keep_active: true,
        ..TypeInfo::default()
    };
    let rejected = Err(HandlerError::Rejected("no".into()));
    let results = [
        (call("a"), Ok(write("1"))),
        (message("m", ""), Ok(write("2"))),
        (call("b"), rejected),
    ];
    let update = batch(&info, results).update;
    assert_eq!(
        update.state,
        Some(v1::EntityState {
            schema: 3,
            data: "2".into()
        })
    );
    assert_eq!(
        (update.consumed, update.keep_active, update.failure),
        (vec![7], Some(true), None)
    );
    let result = v1::UpdateResult {
        duplicates: update.responses,
        ..Default::default()
    };
    let first = ["a", "b", "c"]
        .map(|id| crate::request::first_response(&result, id, 0).map(crate::error::from_response));
    assert_eq!(
        first,
        [
            Some(Ok(vec![])),
            Some(Err(Error::new(ErrorKind::Rejected, "no"))),
            None
        ]
    );
}

#[test]
fn a_batch_ends_at_a_delete_a_failure_a_repeated_request_and_the_limits() {
    let info = TypeInfo::default();
    let after = |result| batch(&info, [(call("a"), result)]);
    let failed = || Err(HandlerError::Failed("boom".into()));
    assert!(after(Ok(write("1"))).admits(&call("b")));
    assert!(!after(Ok(write("1"))).admits(&call("a")));
    assert!(
        !after(Ok(Effects {
            delete: true,
            ..write("1")
        }))
        .admits(&call("b"))
    );
    assert!(!after(failed()).admits(&call("b")));
    assert!(!after(Ok(write("1"))).fits(&failed(), &info));
    let full = (0..ENTITY_UPDATE_HANDLERS).map(|id| (call(&id.to_string()), Ok(write("1"))));
    assert!(!batch(&info, full).admits(&call("b")));
    assert!(after(Ok(act(ENTITY_ACTIONS - 1, "", 0))).fits(&Ok(act(1, "", 0)), &info));
    assert!(!after(Ok(act(ENTITY_ACTIONS, "", 0))).fits(&Ok(act(1, "", 0)), &info));
    assert!(!after(Ok(act(3, "", ENTITY_PAYLOAD_BYTES))).fits(&Ok(act(1, "", ENTITY_PAYLOAD_BYTES)), &info));
}

#[test]
fn a_replaced_timer_is_skipped() {
    let batch = batch(
        &TypeInfo::default(),
        [(call("a"), Ok(act(1, "t", 0))), (call("b"), Ok(act(1, "", 0)))],
    );
    assert_eq!(
        ["t", "u", ""].map(|timer| batch.supersedes(&message("m", timer))),
        [true, false, false]
    );
}

#[test]
fn only_the_use_of_an_entity_with_state_renews_its_expiry() {
    let info = TypeInfo {
        expire_after: Some(Duration::from_secs(2)),
        ..TypeInfo::default()
    };
    let renewal = |result| {
        let mut batch = batch(&info, [(call("a"), result)]);
        let is_skipped = batch.supersedes(&message(EXPIRE, EXPIRE));
        batch.finish(&info);
        (is_skipped, batch.update.actions.pop().map(|timer| timer.delay_ms))
    };
    assert_eq!(renewal(Ok(write("1"))), (true, Some(2000)));
    assert_eq!(renewal(Ok(Effects::default())), (false, None));
    assert_eq!(renewal(Err(HandlerError::Rejected("no".into()))), (false, None));
}

#[test]
fn a_message_that_cannot_be_handled_fails_and_stays() {
    let is_consumed = |method, result| {
        let update = batch(&TypeInfo::default(), [(message(method, ""), result)]).update;
        assert_eq!(update.failure.is_some(), update.consumed.is_empty());
        update.failure.is_none()
    };
    assert!(is_consumed("m", Err(HandlerError::Rejected("no".into()))));
    assert!(is_consumed(FAILED, Err(HandlerError::Unimplemented("no".into()))));
    assert!(!is_consumed("m", Err(HandlerError::Unimplemented("no".into()))));
    assert!(!is_consumed("m", Err(HandlerError::Invalid("no".into()))));
    assert!(!is_consumed("m", Ok(act(ENTITY_ACTIONS + 1, "", 0))));
    assert!(!is_consumed("m", Ok(act(1, EXPIRE, 0))));
}

#[test]
fn a_message_whose_result_is_too_large_takes_effect_and_says_so() {
    let job = Job::Message(v1::EntityMessage {
        id: 7,
        request_id: "r".into(),
        ..Default::default()
    });
    let effects = Effects {
        response: vec![0; ENTITY_PAYLOAD_BYTES + 1],
        ..write("1")
    };
    let update = batch(&TypeInfo::default(), [(job, Ok(effects))]).update;
    let result = v1::OwnerResponse::decode(&update.results[&7][..]).unwrap();
    assert!(update.state.is_some() && result.error.unwrap().message.contains("has succeeded"));
}
