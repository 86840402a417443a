//! What one node asks of another beside Raft.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use machine::command::BATCH_FORMAT;
use machine::record::state;
use proto::peer::{JoinReply, JoinRequest, Kind};
use raft::{RequestError, RequestHandler};
use tokio::sync::mpsc;
use tonic::Status;
use types::epoch::{CLUSTER_VERSION_OLDEST, ClusterVersion};
use types::{NodeId, PartitionId};

use crate::kit::*;

/// Tells all that it was asked; in a stream, part by part. Its cluster was never upgraded.
struct Tells;

fn told(from: NodeId, kind: Kind, partition: PartitionId, body: &Bytes) -> String {
    let body = String::from_utf8_lossy(body);
    format!("{from} {} {partition} {body}", kind.as_str_name())
}

#[async_trait]
impl RequestHandler for Tells {
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
    ) -> Result<Bytes, Status> {
        let id = String::from_utf8_lossy(&request_id);
        let told = told(from, kind, partition, &body);
        Ok(Bytes::from(format!("{told} for {id}")))
    }

    async fn handle_stream(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        for part in told(from, kind, partition, &body).split(' ') {
            let part = Bytes::from(part.to_owned());
            out.send(part)
                .await
                .map_err(|_| Status::cancelled("nobody listens"))?;
        }
        Ok(())
    }

    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        Refuse.join(request).await
    }

    fn cluster_version(&self) -> ClusterVersion {
        CLUSTER_VERSION_OLDEST
    }
}

/// An older node would stop at a newer one.
#[tokio::test]
async fn entries_have_the_format_that_all_nodes_understand() {
    let hosts: [(Arc<dyn RequestHandler>, u32); 2] = [(Arc::new(Tells), 1), (Arc::new(Refuse), BATCH_FORMAT)];
    for (host, format) in hosts {
        let setup = Setup {
            host,
            ..Setup::default()
        };
        let cluster = Cluster::made(1, setup).await;
        cluster.form(&[1]).await;
        cluster.put_surely("key", "1").await;
        assert_eq!(state::read(&*cluster.replica(1).view()).unwrap().format, format);
    }
}

#[tokio::test]
async fn requests_arrive_with_all_that_they_say_and_watches_are_answered_bit_by_bit() {
    let setup = Setup {
        host: Arc::new(Tells),
        ..Setup::default()
    };
    let cluster = Cluster::made(2, setup).await;
    let (node, to) = (cluster.node(1), NodeId(2));
    let body = Bytes::from_static(b"body");
    let ask = async || {
        let id = Bytes::from_static(b"id");
        node.request(to, Kind::Query, P, body.clone(), id, LIMIT).await
    };
    let deadline = tokio::time::Instant::now() + LIMIT;
    let answer = loop {
        match ask().await {
            Ok(answer) => break answer,
            // Its lanes are not up yet.
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
        }
        tokio::task::yield_now().await;
    };
    assert_eq!(answer, "1 KIND_QUERY 7 body for id");
    let mut parts = node
        .request_stream(to, Kind::Watch, P, body.clone())
        .await
        .unwrap();
    let mut whole = Vec::new();
    while let Some(part) = parts.recv().await {
        whole.push(String::from_utf8(part.unwrap().to_vec()).unwrap());
    }
    assert_eq!(whole, ["1", "KIND_WATCH", "7", "body"]);
    let other = node.request_stream(to, Kind::Query, P, body).await;
    assert!(matches!(other, Err(RequestError::NotSent(_))));
}
