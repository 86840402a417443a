//! The `holdfast.v1.InstanceAccess` gRPC service.
//!
//! Agents accept no connections, and their control streams must not wait for a slow user. So a command gets a stream of its own:
//!
//! ```text
//! user -- Exec --> controller -- HostQuery, on the control stream --> agent
//!                  controller <---------- ServeExec ----------------- agent
//! ```

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{self, once};
use node::rpc::{RpcResult, RpcStream};
use proto::v1;
use proto::v1::host_query::What;
use service_machine::{Family, Instance};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{Service, missing, view};
use crate::reconciler::hosts::{HostConnection, PendingSession};

/// Number of hosts that are asked for their usage at a time.
const USAGE_CONCURRENCY: usize = 256;

impl Service {
    /// The connection of a host that is attached to this controller.
    pub(super) fn attached_host(&self, host: u64) -> Result<Arc<HostConnection>, Status> {
        let detached = || Status::unavailable(format!("host {host} is not attached to this controller"));
        self.services.hosts.connection(host).ok_or_else(detached)
    }
}

#[tonic::async_trait]
impl v1::instance_access_server::InstanceAccess for Service {
    type ExecStream = RpcStream<v1::ExecOutput>;
    type ServeExecStream = RpcStream<v1::ExecInput>;

    async fn exec(&self, request: Request<Streaming<v1::ExecInput>>) -> RpcResult<Self::ExecStream> {
        let mut inputs = request.into_inner();
        let start = inputs.message().await?.and_then(|first| first.start);
        let start = start.ok_or_else(|| missing("start"))?;
        let space = self.space(&start.namespace, &start.name).await?;
        let command = start.command.filter(|command| !command.arguments.is_empty());
        let command = command.ok_or_else(|| missing("command.arguments"))?;
        let id = start.instance;
        let instance: Option<Instance> =
            view::read_record(&self.core, &space, Family::Instance.key(id)).await?;
        let instance = instance.ok_or_else(|| Status::not_found(format!("instance {id} not found")))?;
        if !instance.may_run() {
            return Err(Status::failed_precondition(format!(
                "instance {id} is not running"
            )));
        }
        let connection = self.attached_host(instance.host)?;

        let session = self.core.env().rng.nonzero();
        let hung_up = CancellationToken::new();
        let close_stdin = v1::ExecInput {
            close_stdin: true,
            ..v1::ExecInput::default()
        };
        // The end of this stream tells the agent to kill the command.
        let inputs = inputs
            .chain(once(ready(Ok(close_stdin))))
            .chain(stream::pending());
        let inputs = Box::pin(inputs.take_until(hung_up.clone().cancelled_owned()));
        let hang_up = hung_up.drop_guard();
        let (outputs, mut opened) = oneshot::channel();
        connection.offer_session(session, PendingSession { inputs, outputs });
        let order = v1::ExecOrder {
            session,
            space: space.id.0,
            instance: id,
            command: Some(command),
        };
        let answer = connection.query(What::Exec(order)).await;
        connection.take_session(session);
        let outputs = opened.try_recv().map_err(|_| match answer {
            Some(answer) => Status::failed_precondition(answer.error),
            None => Status::unavailable(format!("the host of instance {id} did not respond")),
        })?;
        let ended = async move {
            let _hang_up = hang_up;
            connection.closed().await;
        };
        Ok(Response::new(Box::pin(outputs.take_until(ended))))
    }

    async fn serve_exec(
        &self,
        request: Request<Streaming<v1::ExecOutput>>,
    ) -> RpcResult<Self::ServeExecStream> {
        let mut outputs = request.into_inner();
        let named = outputs.message().await?.and_then(|first| first.session);
        let named = named.ok_or_else(|| missing("session"))?;
        let map = self.core.map();
        let host = map.hosts.iter().find(|host| host.name == named.host);
        let session = host.and_then(|host| self.services.hosts.connection(host.id)?.take_session(named.id));
        let ended = || Status::not_found("this controller has no such session");
        let session = session.ok_or_else(ended)?;
        session.outputs.send(outputs).map_err(|_| ended())?;
        Ok(Response::new(session.inputs))
    }

    async fn get_usage(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ServiceUsage> {
        let request = request.into_inner();
        let space = self.space(&request.namespace, &request.name).await?;
        let instances: Vec<Instance> = view::read_family(&self.core, &space, Family::Instance).await?;
        let running = instances.iter().filter(|instance| instance.may_run());
        let hosts: BTreeSet<u64> = running.map(|instance| instance.host).collect();
        let space = space.id.0;
        let ask = |host: u64| async move {
            let answer = self.attached_host(host).ok()?.query(What::Usage(space)).await?;
            Some(answer.usage)
        };
        let answers = stream::iter(hosts).map(ask).buffer_unordered(USAGE_CONCURRENCY);
        let answers: Vec<_> = answers.collect().await;
        let instances = answers.into_iter().flatten().flatten().collect();
        Ok(Response::new(v1::ServiceUsage { instances }))
    }
}
