//! etcd's `v3lock` service: named mutexes that are held until they are unlocked or their lease expires. The
//! `session` module explains the algorithm.

use etcd_client::proto::{PbDeleteRequest, PbResponseHeader};
use machine::command::Body;
use proto::lock::{LockRequest, LockResponse, ResponseHeader, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status, async_trait};

use crate::session;

use crate::{Etcd, check, convert};

/// etcd's `concurrency.ErrSessionExpired`.
const SESSION_EXPIRED: &str = "mutex: session is expired";

#[async_trait]
impl proto::lock::lock_server::Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        let lease = self.session_lease(&space, req.lease).await?;
        let prefix = session::prefix(&req.name);
        let (candidate, guard) = self.enqueue_candidate(&space, &prefix, lease, Vec::new()).await?;
        if candidate
            .oldest_revision
            .is_none_or(|oldest| oldest == candidate.create_revision)
        {
            guard.disarm();
            return Ok(Response::new(LockResponse {
                header: header(Some(candidate.header)),
                key: candidate.key,
            }));
        }

        let held = self.wait_for_turn(&space, &prefix, &candidate).await?;
        let held = held.ok_or_else(|| session::unknown(SESSION_EXPIRED))?;
        guard.disarm();
        Ok(Response::new(LockResponse {
            header: header(Some(held)),
            key: candidate.key,
        }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let space = self.key_space()?;
        let delete = PbDeleteRequest {
            key: request.into_inner().key,
            ..PbDeleteRequest::default()
        };
        check::delete(&delete).map_err(|status| session::unknown(status.message()))?;
        let written = self
            .write(&space, Body::DeleteRange(convert::delete(delete)))
            .await
            .map_err(session::as_etcd_denial)?;
        Ok(Response::new(UnlockResponse {
            header: header(Some(written.header)),
        }))
    }
}

fn header(header: Option<PbResponseHeader>) -> Option<ResponseHeader> {
    header.map(|h| ResponseHeader {
        cluster_id: h.cluster_id,
        member_id: h.member_id,
        revision: h.revision,
        raft_term: h.raft_term,
    })
}
