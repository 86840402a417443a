//! Checks the permissions of every command, query and watch of the etcd API.
//!
//! The gate only admits a caller to a namespace. Keys are checked here, on the state machine's messages, so a lock,
//! an election or a nested transaction cannot do anything that the plain request could not. Handlers reach the
//! store through [`Etcd::write`] and [`Etcd::query`], which need the [`CallerSpace`] of a call.

use std::ops::Deref;
use std::sync::Arc;

use auth::Verb::{Read, Write};
use auth::{Call, Denial, Grants, Requirement};
use futures::{StreamExt, TryStreamExt, stream};
use machine::command::{Body, DeleteRangeRequest, KeyRanges, LeaseId, Operation, PutRequest, TxnRequest};
use machine::query::{LeaseQuery, QueryKind, QueryResult};
use node::{KeySpace, Queried};
use tonic::{Code, Status};

use crate::{Etcd, WriteResult, query_of};

/// Maximum number of leases whose keys are read concurrently for one listing.
const MAX_LEASE_READS: usize = 64;

type Checked = Result<(), Denial>;

/// The key space of a call, together with its caller's permissions.
#[derive(Clone)]
pub(crate) struct CallerSpace {
    space: KeySpace,
    pub(crate) call: Arc<Call>,
}

impl Deref for CallerSpace {
    type Target = KeySpace;

    fn deref(&self) -> &KeySpace {
        &self.space
    }
}

impl CallerSpace {
    /// Checks that the caller may read a range. A call that lasts ends when it no longer may.
    pub(crate) async fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        self.call
            .check(|grants| grants.check_keys(Read, key, range_end))
            .await
    }

    /// Checks that the caller may renew leases. Returns false if that depends on which keys a lease has.
    pub(crate) async fn may_renew_any_lease(&self) -> Result<bool, Status> {
        let renewal = Body::LeaseKeepAlive(LeaseId::default());
        let writable = self.call.check(|grants| check_command(grants, &renewal)).await?;
        Ok(writable.is_none())
    }
}

impl Etcd {
    /// The key space of the current call.
    pub(crate) fn key_space(&self) -> Result<CallerSpace, Status> {
        let call = auth::current()?;
        let space = call.key_space().cloned();
        let space =
            space.ok_or_else(|| Status::internal("the method's rule does not resolve a namespace"))?;
        Ok(CallerSpace { space, call })
    }

    /// Applies a command, if the caller is allowed to.
    pub(crate) async fn write(&self, space: &CallerSpace, body: Body) -> Result<WriteResult, Status> {
        match space.call.check(|grants| check_command(grants, &body)).await? {
            None => self.propose(space, body, None).await,
            Some(writable) => Box::pin(self.write_with_leases(space, body, writable)).await,
        }
    }

    /// Applies a command whose leases must have only `writable` keys, which the state machine checks.
    async fn write_with_leases(
        &self,
        space: &CallerSpace,
        body: Body,
        writable: Arc<KeyRanges>,
    ) -> Result<WriteResult, Status> {
        let mut writable = Some(writable);
        loop {
            match self.propose(space, body.clone(), writable.as_deref()).await {
                Err(status) if status.code() == Code::PermissionDenied => {}
                result => return result,
            }
            // Like any denial, it is final only if the permissions are the same after catching up.
            let changed = space.call.check(|grants| match check_command(grants, &body)? {
                current if current == writable => {
                    Err(grants.lacks("write access to all keys of the lease".into()))
                }
                current => Ok(current),
            });
            writable = changed.await?;
        }
    }

    /// Runs a query, if the caller is allowed to.
    pub(crate) async fn query(
        &self,
        space: &CallerSpace,
        kind: QueryKind,
        serializable: bool,
    ) -> Result<Queried, Status> {
        self.run_query(space, query_of(space, kind), serializable).await
    }

    /// Like [`Etcd::query`], for a query of `space` that has options.
    pub(crate) async fn run_query(
        &self,
        space: &CallerSpace,
        query: machine::Query,
        serializable: bool,
    ) -> Result<Queried, Status> {
        let mut reads_all = true;
        // The revision is in every response, including that of a call that takes its caller's access away.
        if let Some(kind) = query
            .kind
            .as_ref()
            .filter(|kind| !matches!(kind, QueryKind::Namespace(_)))
        {
            reads_all = space.call.check(|grants| check_query(grants, kind)).await?;
        }
        let queried = self.core.query(space.partition, query, serializable).await?;
        match &queried.response.result {
            _ if reads_all => {}
            Some(QueryResult::Leases(list)) => Box::pin(self.check_leases(space, &list.ids)).await?,
            result => check_lease_keys(space, result.as_ref()).await?,
        }
        Ok(queried)
    }

    /// As in etcd, listing the leases needs read access to the keys of all of them.
    async fn check_leases(&self, space: &CallerSpace, ids: &[i64]) -> Result<(), Status> {
        let checks = stream::iter(ids.to_vec()).map(|id| async move {
            let query = query_of(
                space,
                QueryKind::Lease(LeaseQuery {
                    id,
                    keys: true,
                    renewed_ms: 0,
                }),
            );
            Ok::<_, Status>(self.core.query(space.partition, query, false).await?)
        });
        let mut leases = checks.buffer_unordered(MAX_LEASE_READS);
        while let Some(lease) = leases.try_next().await? {
            check_lease_keys(space, lease.response.result.as_ref()).await?;
        }
        Ok(())
    }
}

/// If a result lists the keys of a lease, checks that the caller may read them. The denial must not name one.
async fn check_lease_keys(space: &CallerSpace, result: Option<&QueryResult>) -> Result<(), Status> {
    let Some(QueryResult::Lease(lease)) = result else {
        return Ok(());
    };
    let check = |grants: &Grants| {
        if lease.keys.iter().all(|key| grants.keys.read.contains(key, &[])) {
            Ok(())
        } else {
            Err(grants.lacks("read access to all keys of the lease".into()))
        }
    };
    space.call.check(check).await
}

/// Checks a command. Returns the keys that the caller may write, if the command's leases must be limited to them.
fn check_command(grants: &Grants, body: &Body) -> Result<Option<Arc<KeyRanges>>, Denial> {
    if !grants.is_restricted {
        return Ok(None);
    }
    match body {
        Body::Put(put) => check_put(grants, put),
        Body::DeleteRange(delete) => check_delete(grants, delete),
        Body::Txn(txn) => check_txn(grants, txn),
        // Any etcd user may have leases, but a role that only reads changes nothing.
        Body::LeaseGrant(_) | Body::LeaseRevoke(_) | Body::LeaseKeepAlive(_)
            if grants.etcd_user().is_some() =>
        {
            Ok(())
        }
        Body::Compact(_) | Body::CompactStep(_) if grants.keys.is_root => Ok(()),
        _ => grants.check_keys(Write, &[0], &[0]),
    }?;
    let writable = &grants.keys.write;
    Ok((!writable.is_all() && !body.leases().is_empty()).then(|| writable.clone()))
}

/// Checks a query. Returns whether the caller may read every key, so that its result needs no check.
fn check_query(grants: &Grants, kind: &QueryKind) -> Result<bool, Denial> {
    if !grants.is_restricted {
        return Ok(true);
    }
    match kind {
        QueryKind::Range(range) => grants.check_keys(Read, &range.key, &range.range_end),
        QueryKind::History(history) => grants.check_keys(Read, &history.key, &history.range_end),
        QueryKind::Txn(txn) => check_txn(grants, txn),
        QueryKind::HashKv(_) => grants.check_keys(Read, &[0], &[0]),
        QueryKind::Lease(_) | QueryKind::Leases(_) | QueryKind::Namespace(_) => {
            grants.check(&Requirement::EtcdUser)
        }
        QueryKind::Entity(_) => Err(Denial::Undecided("the etcd API does not read entities")),
    }?;
    Ok(grants.keys.read.is_all())
}

/// `ignore_value` and `ignore_lease` return nothing, so they need no read access.
fn check_put(grants: &Grants, put: &PutRequest) -> Checked {
    check_change(grants, &put.key, &[], put.prev_kv)
}

fn check_delete(grants: &Grants, delete: &DeleteRangeRequest) -> Checked {
    check_change(grants, &delete.key, &delete.range_end, delete.prev_kv)
}

fn check_change(grants: &Grants, key: &[u8], range_end: &[u8], prev_kv: bool) -> Checked {
    grants.check_keys(Write, key, range_end)?;
    if prev_kv {
        grants.check_keys(Read, key, range_end)
    } else {
        Ok(())
    }
}

/// Checks both branches, whichever will run.
fn check_txn(grants: &Grants, txn: &TxnRequest) -> Checked {
    for compare in &txn.compare {
        grants.check_keys(Read, &compare.key, &compare.range_end)?;
    }
    let mut operations = txn
        .success
        .iter()
        .chain(&txn.failure)
        .flat_map(|op| &op.operation);
    operations.try_for_each(|operation| match operation {
        Operation::Range(range) => grants.check_keys(Read, &range.key, &range.range_end),
        Operation::Put(put) => check_put(grants, put),
        Operation::DeleteRange(delete) => check_delete(grants, delete),
        Operation::Txn(nested) => check_txn(grants, nested),
    })
}
