//! Result types of gRPC handlers.

use std::pin::Pin;

use futures::Stream;
use tonic::{Response, Status};

use crate::error::ServerError;

/// The responses of a server-streaming call.
pub type RpcStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
/// The result of a handler.
pub type RpcResult<T> = Result<Response<T>, Status>;

/// Converts the result of an operation to the result of its handler.
pub fn into_rpc_result<T>(result: Result<T, ServerError>) -> RpcResult<T> {
    result.map(Response::new).map_err(Status::from)
}
