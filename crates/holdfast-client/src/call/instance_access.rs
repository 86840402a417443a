//! The methods for `holdfast.v1.InstanceAccess`.

use crate::error::Error;
use crate::host::Outgoing;
use crate::pinning::PinnedChannel;
use crate::retry::stub;
use crate::{Client, DuplexStream, ServiceName, v1};
use futures::{Stream, StreamExt};
use holdfast_api::v1::instance_access_client::InstanceAccessClient;

type Stub = InstanceAccessClient<PinnedChannel>;

impl Client {
    /// Runs a command in an instance. The end of `inputs` closes its standard input, and dropping the result kills it. The
    /// last output has its exit status or an error. Never retried.
    ///
    /// # Errors
    ///
    /// `Refused` if the instance is not running, or its agent does not allow this.
    pub async fn exec(
        &self,
        start: v1::ExecStart,
        inputs: impl Stream<Item = v1::ExecInput> + Send + 'static,
    ) -> Result<DuplexStream<v1::ExecOutput>, Error> {
        let first = v1::ExecInput {
            start: Some(start),
            ..v1::ExecInput::default()
        };
        let messages = Outgoing(futures::stream::iter([first]).chain(inputs).boxed());
        self.open_duplex("InstanceAccess.Exec", |connection| {
            let mut stub: Stub = stub(connection);
            Box::pin(async move { stub.exec(messages).await })
        })
        .await
    }

    /// Opens an agent's side of a command. Never retried.
    pub async fn serve_exec(
        &self,
        session: v1::ExecSession,
        outputs: impl Stream<Item = v1::ExecOutput> + Send + 'static,
    ) -> Result<DuplexStream<v1::ExecInput>, Error> {
        let first = v1::ExecOutput {
            session: Some(session),
            ..v1::ExecOutput::default()
        };
        let messages = Outgoing(futures::stream::iter([first]).chain(outputs).boxed());
        self.open_duplex("InstanceAccess.ServeExec", |connection| {
            let mut stub: Stub = stub(connection);
            Box::pin(async move { stub.serve_exec(messages).await })
        })
        .await
    }

    /// Measures the CPU and memory that a service's running instances use. Read-only.
    pub async fn usage(&self, service: &ServiceName) -> Result<v1::ServiceUsage, Error> {
        let message = v1::ServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
        };
        read!(self, "InstanceAccess.GetUsage", get_usage, message)
    }
}
