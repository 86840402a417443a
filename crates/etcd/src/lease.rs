//! etcd's `Lease` service. It has no timers: deadlines use the partition's replicated clock, and the
//! `cluster` crate expires leases. See `docs/design/leases.md`.

use std::pin::Pin;
use std::sync::Arc;

use etcd_client::proto::{
    PbLeaseGrantRequest, PbLeaseGrantResponse, PbLeaseKeepAliveRequest, PbLeaseKeepAliveResponse,
    PbLeaseLeasesRequest, PbLeaseLeasesResponse, PbLeaseRevokeRequest, PbLeaseRevokeResponse, PbLeaseService,
    PbLeaseStatus, PbLeaseTimeToLiveRequest, PbLeaseTimeToLiveResponse,
};
use futures::{Stream, StreamExt};
use machine::command::{Body, LeaseGrant, LeaseId};
use machine::outcome::{CommandResult, Empty};
use machine::query::{LeaseQuery, QueryKind, QueryResult};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::access::CallerSpace;
use crate::{Etcd, query_result, unexpected_result};

/// Maximum number of concurrent renewals per keep-alive stream. Concurrent renewals share log entries.
const MAX_RENEWALS_IN_FLIGHT: usize = 128;

#[async_trait]
impl PbLeaseService for Etcd {
    async fn lease_grant(
        &self,
        request: Request<PbLeaseGrantRequest>,
    ) -> Result<Response<PbLeaseGrantResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        Ok(Response::new(self.grant(&space, req.id, req.ttl).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<PbLeaseRevokeRequest>,
    ) -> Result<Response<PbLeaseRevokeResponse>, Status> {
        let space = self.key_space()?;
        let id = request.into_inner().id;
        let written = self.write(&space, Body::LeaseRevoke(LeaseId { id })).await?;
        Ok(Response::new(PbLeaseRevokeResponse {
            header: Some(written.header),
        }))
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<PbLeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<PbLeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let etcd = Arc::new(self.clone());
        let space = Arc::new(self.key_space()?);
        let responses = request
            .into_inner()
            .map(move |req| {
                let etcd = etcd.clone();
                let space = space.clone();
                async move { etcd.keep_alive(&space, req?.id).await }
            })
            .buffered(MAX_RENEWALS_IN_FLIGHT);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<PbLeaseTimeToLiveRequest>,
    ) -> Result<Response<PbLeaseTimeToLiveResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        let query = QueryKind::Lease(LeaseQuery {
            id: req.id,
            keys: req.keys,
            renewed_ms: 0,
        });
        let queried = self.query(&space, query, false).await?;
        let header = Some(self.header_of(&queried));
        let QueryResult::Lease(lease) = query_result(queried)? else {
            return Err(unexpected_result("a lease query"));
        };
        let ttl = if lease.granted_s == 0 {
            -1
        } else {
            lease.remaining_ms.max(0) / 1000
        };
        Ok(Response::new(PbLeaseTimeToLiveResponse {
            header,
            id: req.id,
            ttl,
            granted_ttl: lease.granted_s,
            keys: lease.keys.into_iter().map(Into::into).collect(),
        }))
    }

    async fn lease_leases(
        &self,
        _: Request<PbLeaseLeasesRequest>,
    ) -> Result<Response<PbLeaseLeasesResponse>, Status> {
        let space = self.key_space()?;
        let queried = self.query(&space, QueryKind::Leases(Empty {}), false).await?;
        let header = Some(self.header_of(&queried));
        let QueryResult::Leases(list) = query_result(queried)? else {
            return Err(unexpected_result("a lease list"));
        };
        let leases = list.ids.into_iter().map(|id| PbLeaseStatus { id }).collect();
        Ok(Response::new(PbLeaseLeasesResponse { header, leases }))
    }
}

impl Etcd {
    pub(crate) async fn grant(
        &self,
        space: &CallerSpace,
        id: i64,
        ttl_s: i64,
    ) -> Result<PbLeaseGrantResponse, Status> {
        let written = self
            .write(space, Body::LeaseGrant(LeaseGrant { id, ttl_s }))
            .await?;
        match written.result {
            Some(CommandResult::Lease(lease)) => Ok(PbLeaseGrantResponse {
                header: Some(written.header),
                id: lease.id,
                ttl: lease.ttl_s,
                error: String::new(),
            }),
            _ => Err(unexpected_result("a lease grant")),
        }
    }
}
