//! A no-op server for etcd's KV API. It gives the upper bound on throughput for any server that uses the same
//! gRPC library on the same machine.

use std::pin::Pin;

use anyhow::Context;
use etcd_client::proto::{
    PbCompactionRequest, PbCompactionResponse, PbDeleteRequest, PbDeleteResponse, PbKeyValue, PbKvServer,
    PbKvService, PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeResponse, PbRangeStreamResponse,
    PbResponseHeader, PbTxnRequest, PbTxnResponse,
};
use futures::Stream;
use tonic::{Request, Response, Status, async_trait};

use crate::load::VALUE_BYTES;

/// The first argument that makes this program run as the no-op server. The second is the listen address.
pub const SUBCOMMAND: &str = "answer-at-once";

/// Serves until it is killed.
pub async fn serve(address: &str) -> anyhow::Result<()> {
    let address = address.parse().context("parse the listen address")?;
    let routes = tonic::transport::Server::builder().add_service(PbKvServer::new(Ceiling));
    routes.serve(address).await.context("serve")
}

struct Ceiling;

/// A header with large values, so that responses are as long as those of a real server.
fn header() -> Option<PbResponseHeader> {
    Some(PbResponseHeader {
        cluster_id: u64::MAX,
        member_id: u64::MAX,
        revision: i64::from(u32::MAX),
        raft_term: 7,
    })
}

#[async_trait]
impl PbKvService for Ceiling {
    async fn range(&self, request: Request<PbRangeRequest>) -> Result<Response<PbRangeResponse>, Status> {
        let kv = PbKeyValue {
            key: request.into_inner().key,
            value: vec![7; VALUE_BYTES],
            create_revision: 7,
            mod_revision: 7,
            version: 1,
            lease: 0,
        };
        Ok(Response::new(PbRangeResponse {
            header: header(),
            kvs: vec![kv],
            count: 1,
            more: false,
        }))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<PbRangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        _: Request<PbRangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Ok(Response::new(Box::pin(futures::stream::empty())))
    }

    async fn put(&self, _: Request<PbPutRequest>) -> Result<Response<PbPutResponse>, Status> {
        Ok(Response::new(PbPutResponse {
            header: header(),
            prev_kv: None,
        }))
    }

    async fn delete_range(&self, _: Request<PbDeleteRequest>) -> Result<Response<PbDeleteResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn txn(&self, _: Request<PbTxnRequest>) -> Result<Response<PbTxnResponse>, Status> {
        Ok(Response::new(PbTxnResponse {
            header: header(),
            succeeded: true,
            responses: Vec::new(),
        }))
    }

    async fn compact(
        &self,
        _: Request<PbCompactionRequest>,
    ) -> Result<Response<PbCompactionResponse>, Status> {
        Ok(Response::new(Default::default()))
    }
}
