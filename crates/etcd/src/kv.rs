//! etcd's `KV` service.

use std::pin::Pin;

use etcd_client::proto::{
    PbCompactionRequest, PbCompactionResponse, PbDeleteRequest, PbDeleteResponse, PbKvService, PbPutRequest,
    PbPutResponse, PbRangeRequest, PbRangeResponse, PbRangeStreamResponse, PbResponseHeader, PbTxnRequest,
    PbTxnResponse,
};
use futures::Stream;
use machine::command::{Body, Compact, CompactStep, RangeResponse};
use machine::outcome::{CommandResult, TxnResult};
use machine::query::{EncodedRange, QueryKind, QueryResult};
use node::{Queried, status};
use tonic::{Request, Response, Status, async_trait};
use types::limits;

use crate::access::CallerSpace;
use crate::{Etcd, check, convert, query_of, query_result, unexpected_result};

/// etcd's `RangeResponse`. The state machine's results have the same fields and tags, apart from the header.
pub(crate) enum RangeReply {
    Decoded(PbResponseHeader, RangeResponse),
    Encoded(PbResponseHeader, EncodedRange),
}

#[async_trait]
impl PbKvService for Etcd {
    async fn range(&self, request: Request<PbRangeRequest>) -> Result<Response<PbRangeResponse>, Status> {
        let space = self.check_range(request.get_ref())?;
        self.range_response(&space, request.into_inner()).await
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<PbRangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<PbRangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let space = self.check_range(request.get_ref())?;
        Ok(Response::new(
            self.stream_range(space, request.into_inner()).await?,
        ))
    }

    async fn put(&self, request: Request<PbPutRequest>) -> Result<Response<PbPutResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        check::size(&req)?;
        check::put(&req)?;
        let written = self.write(&space, Body::Put(convert::put(req))).await?;
        match written.result {
            Some(CommandResult::Put(put)) => Ok(Response::new(convert::put_response(written.header, put))),
            _ => Err(unexpected_result("a put")),
        }
    }

    async fn delete_range(
        &self,
        request: Request<PbDeleteRequest>,
    ) -> Result<Response<PbDeleteResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        check::size(&req)?;
        check::delete(&req)?;
        let written = self
            .write(&space, Body::DeleteRange(convert::delete(req)))
            .await?;
        match written.result {
            Some(CommandResult::Deleted(deleted)) => {
                Ok(Response::new(convert::delete_response(written.header, deleted)))
            }
            _ => Err(unexpected_result("a delete")),
        }
    }

    async fn txn(&self, request: Request<PbTxnRequest>) -> Result<Response<PbTxnResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        check::size(&req)?;
        check::txn(&req)?;
        if check::is_read_only(&req) {
            return self.read_txn(&space, req).await;
        }
        let written = self.write(&space, Body::Txn(convert::txn(req))).await?;
        match written.result {
            Some(CommandResult::Txn(result)) => {
                Ok(Response::new(convert::txn_response(written.header, result)))
            }
            _ => Err(unexpected_result("a transaction")),
        }
    }

    async fn compact(
        &self,
        request: Request<PbCompactionRequest>,
    ) -> Result<Response<PbCompactionResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        let written = self
            .write(
                &space,
                Body::Compact(Compact {
                    revision: req.revision,
                }),
            )
            .await?;
        if req.physical {
            self.remove_compacted(&space).await.map_err(status::after_write)?;
        }
        Ok(Response::new(PbCompactionResponse {
            header: Some(written.header),
        }))
    }
}

impl Etcd {
    /// Validates a range request, and returns its key space.
    fn check_range(&self, req: &PbRangeRequest) -> Result<CallerSpace, Status> {
        let space = self.key_space()?;
        check::size(req)?;
        check::range(req)?;
        Ok(space)
    }

    /// Serves the call `Range` without converting its key-values.
    pub(crate) async fn serve_range(&self, req: PbRangeRequest) -> Result<Response<RangeReply>, Status> {
        let space = self.check_range(&req)?;
        let serializable = req.serializable;
        let mut query = query_of(&space, QueryKind::Range(convert::range(req)));
        query.accepts_encoded = true;
        let queried = self.run_query(&space, query, serializable).await?;
        self.respond(queried, |header, result| match result {
            QueryResult::Range(range) => Ok(RangeReply::Decoded(header, range)),
            QueryResult::EncodedRange(range) => Ok(RangeReply::Encoded(header, range)),
            _ => Err(unexpected_result("a range")),
        })
        .await
    }

    pub(crate) async fn read_range(
        &self,
        space: &CallerSpace,
        req: PbRangeRequest,
    ) -> Result<PbRangeResponse, Status> {
        self.range_response(space, req).await.map(Response::into_inner)
    }

    pub(crate) async fn range_response(
        &self,
        space: &CallerSpace,
        req: PbRangeRequest,
    ) -> Result<Response<PbRangeResponse>, Status> {
        let serializable = req.serializable;
        let queried = self
            .query(space, QueryKind::Range(convert::range(req)), serializable)
            .await?;
        self.respond(queried, |header, result| match result {
            QueryResult::Range(range) => Ok(convert::range_response(header, range)),
            _ => Err(unexpected_result("a range")),
        })
        .await
    }

    /// Runs a read-only transaction as a query, which needs no log entry.
    async fn read_txn(
        &self,
        space: &CallerSpace,
        req: PbTxnRequest,
    ) -> Result<Response<PbTxnResponse>, Status> {
        let serializable = check::is_serializable(&req);
        let queried = self
            .query(space, QueryKind::Txn(convert::txn(req)), serializable)
            .await?;
        self.respond(queried, |header, result| match result {
            QueryResult::Txn(result) => Ok(convert::txn_response(header, result)),
            _ => Err(unexpected_result("a transaction")),
        })
        .await
    }

    /// Converts the result of a read, on a blocking thread if it is large. The response carries the result's
    /// memory reservation to [`node::reads::EncodeOffRuntime`].
    async fn respond<T: Send + 'static>(
        &self,
        mut queried: Queried,
        convert: impl FnOnce(PbResponseHeader, QueryResult) -> Result<T, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let header = self.header_of(&queried);
        let memory = queried.memory.take();
        let is_large = node::reads::is_large(memory.as_ref());
        let build = move || {
            let mut response = Response::new(convert(header, query_result(queried)?)?);
            if let Some(memory) = memory {
                response.extensions_mut().insert(memory);
            }
            Ok(response)
        };
        if is_large {
            self.core.env().blocking.run(build).await?
        } else {
            build()
        }
    }

    /// Deletes all compacted records. It works in bounded steps, so that other writes can run in between.
    async fn remove_compacted(&self, space: &CallerSpace) -> Result<(), Status> {
        loop {
            let step = CompactStep {
                records: limits::COMPACT_STEP_RECORDS as u32,
            };
            match self.write(space, Body::CompactStep(step)).await?.result {
                Some(CommandResult::Step(step)) if step.remaining => tokio::task::yield_now().await,
                Some(CommandResult::Step(_)) => return Ok(()),
                _ => return Err(unexpected_result("a compaction step")),
            }
        }
    }

    pub(crate) async fn write_txn(
        &self,
        space: &CallerSpace,
        req: PbTxnRequest,
    ) -> Result<(PbResponseHeader, TxnResult), Status> {
        let written = self.write(space, Body::Txn(convert::txn(req))).await?;
        match written.result {
            Some(CommandResult::Txn(result)) => Ok((written.header, result)),
            _ => Err(unexpected_result("a transaction")),
        }
    }
}
