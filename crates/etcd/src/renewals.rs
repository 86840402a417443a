//! Combines the lease renewals that a node receives into one command per namespace and round trip.
//!
//! The leader logs only those that their leases' covers do not admit. See `docs/design/leases.md`.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::PbLeaseKeepAliveResponse;
use machine::command::{Body, LeaseId, LeaseIds};
use machine::outcome::CommandResult;
use machine::query::{LeaseQuery, QueryKind};
use node::status::LEASE_NOT_FOUND;
use node::{BUSY_RETRY_MS, Batcher, KeySpace, ServerError};
use tonic::Status;
use types::limits::PARTITION_QUEUE;
use types::{NamespaceId, PartitionId};

use crate::access::CallerSpace;
use crate::{Etcd, unexpected_result};

/// Time after which renewals no longer wait for the previous command. That may be committed already and wait only for
/// a lagging local replica, while the leader's clock keeps running.
const MAX_DELAY: Duration = Duration::from_millis(50);

type Renewal = Result<PbLeaseKeepAliveResponse, ServerError>;

/// The lease ids that wait for the next command, by key space.
pub(crate) type Renewals = Batcher<(PartitionId, NamespaceId), i64, Renewal>;

pub(crate) fn queues() -> Arc<Renewals> {
    Batcher::new(PARTITION_QUEUE, MAX_DELAY)
}

impl Etcd {
    /// Renews a lease. As in etcd, an unknown or expired lease is reported as a TTL of 0 and not as an error.
    pub(crate) async fn keep_alive(
        self: &Arc<Self>,
        space: &CallerSpace,
        id: i64,
    ) -> Result<PbLeaseKeepAliveResponse, Status> {
        if !space.may_renew_any_lease().await? {
            return Box::pin(self.renew_one(space, id)).await;
        }
        let etcd = self.clone();
        let key_space = KeySpace::clone(space);
        let send = move |ids| etcd.clone().renew_all(key_space.clone(), ids);
        let partition = space.partition;
        let retry_ms = BUSY_RETRY_MS;
        let renewal = match self.renewals.enqueue((partition, space.id), id, send) {
            Some(queued) => queued.await.map_err(|_| unexpected_result("a renewal"))?,
            None => {
                self.core.metrics().refused_busy.inc();
                Err(ServerError::Busy { partition, retry_ms })
            }
        };
        renewal.map_err(|error| self.failed_proposal(error))
    }

    async fn renew_all(self: Arc<Self>, space: KeySpace, ids: Vec<i64>) -> Vec<Renewal> {
        let leases = LeaseIds {
            ids: ids.clone(),
            covered: true,
        };
        let command = node::command(&space, Body::LeaseRenew(leases));
        let proposed = match self.core.propose(space.partition, command).await {
            Ok(proposed) => proposed,
            Err(error) => return vec![Err(error); ids.len()],
        };
        let Some(CommandResult::Renewed(renewed)) = proposed.reply.result else {
            return Vec::new();
        };
        let header = Some(self.header(proposed.reply.revision, proposed.location, proposed.term));
        let respond = |(id, ttl)| Ok(PbLeaseKeepAliveResponse { header, id, ttl });
        ids.into_iter().zip(renewed.ttls_s).map(respond).collect()
    }

    async fn renew_one(&self, space: &CallerSpace, id: i64) -> Result<PbLeaseKeepAliveResponse, Status> {
        let (header, ttl) = match self.write(space, Body::LeaseKeepAlive(LeaseId { id })).await {
            Ok(written) => match written.result {
                Some(CommandResult::Lease(lease)) => (written.header, lease.ttl_s),
                _ => return Err(unexpected_result("a renewal")),
            },
            Err(status) if status.message() == LEASE_NOT_FOUND.text => {
                let query = QueryKind::Lease(LeaseQuery {
                    id,
                    keys: false,
                    renewed_ms: 0,
                });
                (self.header_of(&self.query(space, query, true).await?), 0)
            }
            Err(status) => return Err(status),
        };
        let header = Some(header);
        Ok(PbLeaseKeepAliveResponse { header, id, ttl })
    }
}
