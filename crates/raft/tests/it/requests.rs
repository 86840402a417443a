//! Tests of non-Raft requests between nodes.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use proto::peer::{JoinReply, JoinRequest, Kind};
use raft::{RequestError, RequestHandler};
use tokio::sync::mpsc;
use tonic::Status;
use types::{NodeId, PartitionId};

use crate::kit::*;

/// Echoes the fields of each request, one at a time for a stream.
struct EchoHandler;

fn describe_request(from: NodeId, kind: Kind, partition: PartitionId, body: &Bytes) -> String {
    let body = String::from_utf8_lossy(body);
    format!("{from} {} {partition} {body}", kind.as_str_name())
}

#[async_trait]
impl RequestHandler for EchoHandler {
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
    ) -> Result<Bytes, Status> {
        let id = String::from_utf8_lossy(&request_id);
        let description = describe_request(from, kind, partition, &body);
        Ok(Bytes::from(format!("{description} for {id}")))
    }

    async fn handle_stream(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        for part in describe_request(from, kind, partition, &body).split(' ') {
            let part = Bytes::from(part.to_owned());
            out.send(part)
                .await
                .map_err(|_| Status::cancelled("the receiver was dropped"))?;
        }
        Ok(())
    }

    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        StubHandler.join(request).await
    }
}

#[tokio::test(start_paused = true)]
async fn requests_carry_all_fields_and_watches_stream() {
    let setup = Setup {
        handler: Arc::new(EchoHandler),
        ..Setup::default()
    };
    let cluster = Cluster::with_setup(2, setup).await;
    let node = cluster.node(1);
    let to = NodeId(2);
    let body = Bytes::from_static(b"body");
    let request = async || {
        let id = Bytes::from_static(b"id");
        node.request(to, Kind::Query, P, body.clone(), id, TIMEOUT).await
    };
    let response = WAIT.until_ok("the lanes are connected", request).await;
    assert_eq!(response, "1 KIND_QUERY 7 body for id");
    let mut parts = node
        .request_stream(to, Kind::Watch, P, body.clone())
        .await
        .unwrap();
    let mut collected = Vec::new();
    while let Some(part) = parts.recv().await {
        collected.push(String::from_utf8(part.unwrap().to_vec()).unwrap());
    }
    assert_eq!(collected, ["1", "KIND_WATCH", "7", "body"]);
    let other = node.request_stream(to, Kind::Query, P, body).await;
    assert!(matches!(other, Err(RequestError::NotSent(_))));
}
