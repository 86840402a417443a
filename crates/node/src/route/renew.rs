//! Renews leases on the leader: from memory where their covers allow it, and otherwise through the log.

use std::time::Duration;

use machine::command::{Body, LeaseIds, Properties};
use machine::outcome::{CommandResult, Renewed, Reply};
use machine::record::meta::Location;
use machine::record::ownership::{self, Tenure};
use machine::record::{Space, kv, lease};
use machine::{Command, View, ViewError};
use tokio::time::Instant;

use super::Proposed;
use crate::attempt::AttemptError;
use crate::core::Core;
use crate::reads;

impl Core {
    /// Serves a covering `LeaseRenew` for `ids`, with the reply that applying it would give.
    pub(super) async fn renew_local(
        &self,
        replica: &raft::Replica,
        command: &Command,
        ids: &[i64],
        properties: Properties,
        remaining: Duration,
    ) -> Result<Proposed, AttemptError> {
        let deadline = Instant::now() + remaining;
        // This excludes a deposed leader, and a lease whose end any client may have seen.
        let point = replica
            .read_index(remaining)
            .await
            .map_err(AttemptError::from_read)?;
        let Some(space) = Space::from_wire(command.slot, command.namespace).filter(Space::is_key_space)
        else {
            return self
                .log_local(replica, command.clone(), properties, remaining)
                .await;
        };
        let read = read(&*replica.view(), space, ids)
            .map_err(|error| AttemptError::Final(reads::corrupt(replica.partition(), &error)))?;
        let Some((revision, tenure, leases)) = read else {
            return self
                .log_local(replica, command.clone(), properties, remaining)
                .await;
        };
        let renewed = self.renewals.renew(replica, point.term, space, tenure, &leases);
        let ttl_s = |(lease, renewed): (&Option<lease::Lease>, bool)| {
            lease.filter(|_| renewed).map(|lease| lease.ttl_s)
        };
        let from_memory: Vec<Option<i64>> = leases.iter().zip(renewed).map(ttl_s).collect();

        let rest = ids.iter().zip(&from_memory).filter(|(_, ttl_s)| ttl_s.is_none());
        let rest: Vec<i64> = rest.map(|(id, _)| *id).collect();
        let mut proposed = if rest.is_empty() {
            Proposed {
                location: Location::default(),
                term: point.term,
                leader: point.leader,
                index: point.index,
                reply: Reply {
                    revision,
                    result: Some(CommandResult::Renewed(Renewed::default())),
                },
            }
        } else {
            let command = Command {
                body: Some(Body::LeaseRenew(LeaseIds {
                    ids: rest,
                    covered: true,
                })),
                ..command.clone()
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            self.log_local(replica, command, properties, remaining).await?
        };
        if let Some(CommandResult::Renewed(renewed)) = &mut proposed.reply.result {
            let mut logged = std::mem::take(&mut renewed.ttls_s).into_iter();
            renewed.ttls_s = from_memory
                .into_iter()
                .map_while(|ttl_s| ttl_s.or_else(|| logged.next()))
                .collect();
        }
        Ok(proposed)
    }
}

/// A key space's revision, its slot's tenure, and some of its leases.
type Leases = (i64, Tenure, Vec<Option<lease::Lease>>);

/// Returns `None` while the key space is closed or its slot is not served, so that `apply` refuses the renewals.
fn read(view: &dyn View, space: Space, ids: &[i64]) -> Result<Option<Leases>, ViewError> {
    let Some(tenure) = ownership::read(view)?.serving(space.slot) else {
        return Ok(None);
    };
    let metadata = kv::namespace(view, space)?;
    if metadata.deleted || metadata.restoring().is_some() {
        return Ok(None);
    }
    let leases: Result<_, _> = ids.iter().map(|id| lease::read(view, space, *id)).collect();
    Ok(Some((metadata.revision, tenure, leases?)))
}
