//! The `Sandboxes` service of an external driver. It is called only if the driver announces it.

use async_trait::async_trait;
use futures::StreamExt;
use proto::driver::sandboxes_server::Sandboxes;
use proto::driver::{
    AbortRequest, EraseVolumeRequest, ExecOutput, ExecRequest, KillRequest, LogChunk, LogsRequest,
    PrepareRequest, Process, PublishRequest, SandboxResponse, WriteFileRequest,
};
use tonic::{Request, Response, Status};

use super::RemoteDriver;
use crate::sandbox::ResponseStream;

#[async_trait]
impl Sandboxes for RemoteDriver {
    type ExecStream = ResponseStream<ExecOutput>;
    type LogsStream = ResponseStream<LogChunk>;

    async fn prepare(&self, request: Request<PrepareRequest>) -> Result<Response<Process>, Status> {
        self.1.clone().prepare(request).await
    }

    async fn abort(&self, request: Request<AbortRequest>) -> Result<Response<Process>, Status> {
        self.1.clone().abort(request).await
    }

    async fn write_file(
        &self,
        request: Request<WriteFileRequest>,
    ) -> Result<Response<SandboxResponse>, Status> {
        self.1.clone().write_file(request).await
    }

    async fn exec(&self, request: Request<ExecRequest>) -> Result<Response<Self::ExecStream>, Status> {
        Ok(self.1.clone().exec(request).await?.map(StreamExt::boxed))
    }

    async fn kill(&self, request: Request<KillRequest>) -> Result<Response<SandboxResponse>, Status> {
        self.1.clone().kill(request).await
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        Ok(self.1.clone().logs(request).await?.map(StreamExt::boxed))
    }

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<SandboxResponse>, Status> {
        self.1.clone().publish(request).await
    }

    async fn erase_volume(
        &self,
        request: Request<EraseVolumeRequest>,
    ) -> Result<Response<SandboxResponse>, Status> {
        self.1.clone().erase_volume(request).await
    }
}
