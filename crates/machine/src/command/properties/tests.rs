//! Tests of the classification of commands.

use super::*;
use crate::command::{
    DeleteRangeRequest, LeaseId, LeaseIds, PutRequest, RequestOp, Restore, RestoreBegin, SessionOpen, Tick,
};
use crate::record::meta::{MetaCommand, Namespace};
use crate::testing::{SPACE, command};

fn properties(body: Body) -> Option<Properties> {
    Machine::CORE.properties(&command(SPACE, body))
}

fn meta(change: Change) -> Body {
    Body::Meta(Box::new(MetaCommand { change: Some(change) }))
}

fn begin_restore() -> Body {
    Body::Restore(Restore {
        step: Some(RestoreStep::Begin(RestoreBegin::default())),
        ..Restore::default()
    })
}

fn txn(operation: Operation) -> TxnRequest {
    TxnRequest {
        failure: vec![RequestOp {
            operation: Some(operation),
        }],
        ..TxnRequest::default()
    }
}

#[test]
fn commands_from_a_newer_build_or_without_their_extension_are_unknown() {
    assert_eq!(Machine::CORE.properties(&Command::default()), None);
    for (body, is_known) in [
        (Body::Tick(Tick::default()), true),
        (Body::Meta(Box::default()), false),
        (meta(Change::PutNamespace(Namespace::default())), true),
        (Body::Restore(Restore::default()), false),
        (begin_restore(), true),
        (Body::Service(Default::default()), false),
        (Body::Entity(Default::default()), false),
    ] {
        assert_eq!(properties(body.clone()).is_some(), is_known, "{body:?}");
    }
}

#[test]
fn ticks_and_keep_alives_are_urgent() {
    for (body, is_urgent) in [
        (Body::Tick(Tick::default()), true),
        (Body::LeaseKeepAlive(LeaseId::default()), true),
        (Body::LeaseRenew(LeaseIds::default()), true),
        (Body::LeaseRevoke(LeaseId::default()), false),
        (Body::Put(PutRequest::default()), false),
    ] {
        assert_eq!(properties(body.clone()).unwrap().is_urgent, is_urgent, "{body:?}");
    }
}

#[test]
fn only_puts_make_a_transaction_add_data() {
    let nested = txn(Operation::Txn(txn(Operation::Put(PutRequest::default()))));
    let frees = txn(Operation::DeleteRange(DeleteRangeRequest::default()));
    for (body, adds_data) in [
        (Body::Put(PutRequest::default()), true),
        (Body::Txn(nested), true),
        (Body::Txn(frees), false),
        (Body::DeleteRange(DeleteRangeRequest::default()), false),
        (Body::SessionOpen(SessionOpen {}), false),
    ] {
        assert_eq!(properties(body.clone()).unwrap().adds_data, adds_data, "{body:?}");
    }
}
