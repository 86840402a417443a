//! Tests of gRPC: bidirectional streams and trailers.

use env::{Incoming, Net};
use futures::StreamExt;
use futures::stream::BoxStream;
use holdfast_client::v1;
use testkit::{MemoryNet, Wait};
use tonic::transport::{Endpoint, Server};
use tonic::{Code, Request, Response, Status, Streaming};
use v1::agents_client::AgentsClient;
use v1::agents_server::{Agents, AgentsServer};

use crate::world::World;

/// Echoes each message and ends the stream with an error.
struct Echo;

#[tonic::async_trait]
impl Agents for Echo {
    type AttachStream = BoxStream<'static, Result<v1::ToHost, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<v1::FromHost>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let responses = request.into_inner().map(|message| match message?.what {
            Some(v1::from_host::What::Facts(facts)) => {
                let spaces = vec![facts.space];
                let forget = v1::to_host::What::Forget(v1::HostForget { spaces });
                Ok(v1::ToHost { what: Some(forget) })
            }
            _ => Err(Status::aborted("enough")),
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn list(
        &self,
        _: Request<v1::ListHostsRequest>,
    ) -> Result<Response<v1::ListHostsResponse>, Status> {
        Err(Status::data_loss("nothing but trailers"))
    }

    async fn release_orphan(
        &self,
        _: Request<v1::ReleaseOrphanRequest>,
    ) -> Result<Response<v1::HostResponse>, Status> {
        Ok(Response::new(v1::HostResponse::default()))
    }

    async fn set_leaving(&self, _: Request<v1::SetHostLeavingRequest>) -> Result<Response<v1::Host>, Status> {
        Ok(Response::new(v1::Host::default()))
    }

    async fn remove(&self, _: Request<v1::HostRequest>) -> Result<Response<v1::HostResponse>, Status> {
        Ok(Response::new(v1::HostResponse::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_trailers_are_forwarded() {
    let world = World::new(
        0,
        v1::Traffic {
            held_ms: 50,
            ..Default::default()
        },
    )
    .await;
    let endpoint = Endpoint::from_shared(world.uri("")).expect("an address");
    let channel = endpoint.connect_with_connector(MemoryNet::connector()).await;
    let mut client = AgentsClient::new(channel.expect("connected"));
    let rejected = client
        .list(v1::ListHostsRequest {})
        .await
        .expect_err("there is no instance");
    assert_eq!(rejected.code(), Code::Unavailable);
    assert!(rejected.message().contains("no instance"), "{rejected}");

    let listen = MemoryNet.listen("127.0.0.1:0").await.expect("a free port");
    let address = listen.local_address();
    let serving = Server::builder().add_service(AgentsServer::new(Echo));
    tokio::spawn(serving.serve_with_incoming(Incoming::new(listen)));
    world.cluster.publish(|change| {
        change.traffic = Some(v1::Traffic::default());
        change.endpoints = vec![v1::Endpoint {
            address,
            ..Default::default()
        }];
    });
    // Early calls may arrive before the endpoint change does.
    let call = async || client.set_leaving(v1::SetHostLeavingRequest::default()).await;
    Wait::DEFAULT.until_ok("a call succeeds", call).await;
    let lost = client
        .list(v1::ListHostsRequest {})
        .await
        .expect_err("the server returns an error");
    assert_eq!(
        (lost.code(), lost.message()),
        (Code::DataLoss, "nothing but trailers")
    );

    let (mut messages, sent) = futures::channel::mpsc::channel(1);
    let mut responses = client.attach(sent).await.expect("the stream opens").into_inner();
    for space in 1..=3 {
        let facts = v1::from_host::What::Facts(v1::HostFacts {
            space,
            ..v1::HostFacts::default()
        });
        let message = v1::FromHost { what: Some(facts) };
        futures::SinkExt::send(&mut messages, message)
            .await
            .expect("sent");
        let response = responses.message().await.expect("no stream error").expect("more");
        assert!(matches!(response.what, Some(v1::to_host::What::Forget(forget)) if forget.spaces == [space]));
    }
    futures::SinkExt::send(&mut messages, v1::FromHost::default())
        .await
        .expect("sent");
    let end = responses
        .message()
        .await
        .expect_err("the stream ends with an error");
    assert_eq!((end.code(), end.message()), (Code::Aborted, "enough"));
}
