//! Stops a caller from affecting, through a lease, keys that it may not write.
//!
//! Revoking a lease deletes its keys, renewing it keeps them, and attaching a key can make it impossible for their
//! owner to revoke it. Which keys are attached is known only when the command is applied, so the command carries
//! the caller's permission. The check costs one seek per interval of it in which the lease has keys.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{CommandError, Context, refusal};
use crate::command::{Body, KeyRanges, Operation, TxnRequest};
use crate::outcome::RefusalKind;
use crate::record::{Space, key};
use crate::view::View;

/// Rejects the command if it uses a lease that has a key outside `writable`.
pub(super) fn check(
    context: &Context<'_>,
    space: Space,
    body: &Body,
    writable: &KeyRanges,
) -> Result<(), CommandError> {
    for id in body.leases() {
        let (from, to) = key::attachments(space, id);
        let prefix_bytes = from.len();
        let mut next = Some(from);
        while let Some(from) = next.take() {
            let mut is_denied = false;
            context.overlay.scan(&from, &to, false, &mut |attachment, _| {
                match writable.interval_of(&attachment[prefix_bytes..]) {
                    Some(interval) => next = interval.end.as_ref().map(|end| key::attachment(space, id, end)),
                    None => is_denied = true,
                }
                ControlFlow::Break(())
            })?;
            if is_denied {
                let text = format!("lease {id:x} has keys that the caller may not write");
                return Err(refusal(RefusalKind::PermissionDenied, text).into());
            }
        }
    }
    Ok(())
}

impl Body {
    /// The leases that the command revokes, renews or attaches keys to, in any branch.
    pub fn leases(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        match self {
            Body::Put(put) if put.lease != 0 => leases.extend([put.lease]),
            Body::LeaseRevoke(lease) | Body::LeaseKeepAlive(lease) => leases.extend([lease.id]),
            Body::LeaseRenew(renewed) => leases.extend(&renewed.ids),
            Body::Txn(txn) => add_leases(txn, &mut leases),
            _ => {}
        }
        leases
    }
}

fn add_leases(txn: &TxnRequest, leases: &mut BTreeSet<i64>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.operation {
            Some(Operation::Put(put)) if put.lease != 0 => leases.extend([put.lease]),
            Some(Operation::Txn(nested)) => add_leases(nested, leases),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Command;
    use crate::command::{LeaseGrant, LeaseId, RequestOp};
    use crate::record::key::UserRange;
    use crate::testing::{Replica, SPACE, command, put, refusal_of};

    /// Lease 1 has keys under `a` and `c`. Lease 2 has one under `b` between such keys. Lease 3 has none.
    fn replica() -> Replica {
        let mut replica = Replica::default();
        for (id, keys) in [(1, &["a1", "a2", "c1"][..]), (2, &["a3", "b", "c2"]), (3, &[])] {
            replica.execute(Body::LeaseGrant(LeaseGrant { id, ttl_s: 60 }));
            for key in keys {
                assert_eq!(replica.refusal(put(key, "v", id)), None);
            }
        }
        replica
    }

    /// Runs a command for a caller who may write the keys under `a` and `c`.
    fn guarded(replica: &mut Replica, body: Body) -> Option<RefusalKind> {
        let range = |(from, to)| UserRange::Until(Bytes::from(from), Bytes::from(to));
        let command = Command {
            writable: Some(Box::new(KeyRanges::new([("a", "b"), ("c", "d")].map(range)))),
            ..command(SPACE, body)
        };
        refusal_of(&replica.reply(command).result.expect("a reply has a result"))
    }

    /// A put in the branch of a nested transaction that does not run.
    fn nested_put(lease: i64) -> Body {
        let Body::Put(put) = put("a9", "v", lease) else {
            unreachable!("put() returns Body::Put")
        };
        let otherwise = |operation| TxnRequest {
            failure: vec![RequestOp {
                operation: Some(operation),
            }],
            ..TxnRequest::default()
        };
        Body::Txn(otherwise(Operation::Txn(otherwise(Operation::Put(put)))))
    }

    #[test]
    fn lease_with_a_foreign_key_cannot_be_used() {
        let mut replica = replica();
        for (id, expected) in [(1, None), (2, Some(RefusalKind::PermissionDenied)), (3, None)] {
            let renew = Body::LeaseKeepAlive(LeaseId { id });
            let revoke = Body::LeaseRevoke(LeaseId { id });
            for body in [put("a9", "v", id), nested_put(id), renew, revoke] {
                assert_eq!(guarded(&mut replica, body.clone()), expected, "{body:?}");
            }
        }
        assert_eq!(replica.refusal(Body::LeaseRevoke(LeaseId { id: 2 })), None);
    }
}
