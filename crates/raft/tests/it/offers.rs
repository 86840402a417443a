//! A replica that has nothing gets a copy that stands elsewhere; if that cannot be brought, its leader sends one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::peer::{JoinReply, JoinRequest, Kind};
use raft::{Offer, RequestHandler, Retention};
use storage::Incoming;
use tokio::sync::mpsc;
use tonic::Status;
use types::{NodeId, PartitionId};

use crate::copies::Copies;
use crate::kit::*;

/// Names and contents.
type Files = Vec<(String, Bytes)>;

/// What all nodes can reach. It has one copy, once that is there.
#[derive(Default)]
struct Elsewhere {
    copy: Mutex<Option<(Offer, Files)>>,
    gone: AtomicBool,
    asked: AtomicU64,
    /// How often any node has let its clients go first.
    gave_way: AtomicU64,
}

#[async_trait]
impl RequestHandler for Elsewhere {
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        p: PartitionId,
        b: Bytes,
        id: Bytes,
    ) -> Result<Bytes, Status> {
        Refuse.handle(from, kind, p, b, id).await
    }

    async fn handle_stream(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        Refuse.handle_stream(from, kind, partition, body, out).await
    }

    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        Refuse.join(request).await
    }

    fn offer(&self, _: PartitionId) -> Option<Offer> {
        self.copy.lock().as_ref().map(|(offer, _)| offer.clone())
    }

    async fn give_way(&self, _: usize) {
        self.gave_way.fetch_add(1, Ordering::SeqCst);
    }

    async fn fetch(
        &self,
        _: PartitionId,
        name: &str,
        mut into: Box<dyn Incoming>,
    ) -> io::Result<Box<dyn Incoming>> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        let (offer, files) = self.copy.lock().clone().expect("it was offered");
        assert_eq!(offer.name, name);
        if self.gone.load(Ordering::SeqCst) {
            return Err(io::Error::other("it is gone"));
        }
        for (name, content) in files {
            into.write(&name, 0, &content)?;
        }
        Ok(into)
    }
}

/// A group on three nodes whose log does not reach back to its beginning, and of which there is a copy elsewhere. Then a fourth
/// node joins. Returns how many copies were fetched, and how many the leader has read to send them.
async fn join_fourth(gone: bool, stale: bool) -> (u64, u64) {
    let (elsewhere, copies) = (Arc::new(Elsewhere::default()), Arc::new(Copies::default()));
    elsewhere.gone.store(gone, Ordering::SeqCst);
    let setup = Setup {
        timing: calm(),
        retention: Retention {
            entries: 50,
            kept: 20,
            ..Retention::default()
        },
        copies: Some(copies.clone()),
        host: elsewhere.clone(),
        ..Setup::default()
    };
    let cluster = Cluster::made(4, setup).await;
    cluster.form(&[1, 2, 3]).await;
    let leader = cluster.wait_leader().await;
    let write = async || {
        let before = cluster.disks[&leader].purged(replica_of(leader));
        for n in 0..60 {
            cluster.put_surely(&format!("key{n}"), "1").await;
        }
        eventually("the log is cut", || {
            cluster.disks[&leader].purged(replica_of(leader)) > before
        })
        .await;
    };
    write().await;
    let copy = cluster.replica(leader).store().checkpoint().unwrap();
    let (log_id, _) = raft::convert::applied_in(&copy.applied()).unwrap();
    let offer = Offer {
        name: "copy".into(),
        term: log_id.leader_id.term,
        index: log_id.index,
        size_bytes: 1 << 20,
    };
    let read = |name: String| {
        let content = copy.read(&name, 0, usize::MAX).unwrap();
        (name, content)
    };
    let files = copy.files().into_iter().map(|file| read(file.name)).collect();
    *elsewhere.copy.lock() = Some((offer, files));
    if stale {
        while cluster.disks[&leader].purged(replica_of(leader)) < log_id.index {
            write().await;
        }
    }
    cluster.put_surely("late", "1").await;
    let (_, listed) = copies.count();
    cluster.join(&cluster.replica(leader), 4).await;
    let last = cluster.put_surely("last", "1").await;
    let joined = cluster.replica(4);
    joined.wait_applied(last.index, LIMIT).await.unwrap();
    for key in ["key0", "late", "last"] {
        assert_has(&joined, key, "1");
    }
    let heard = &cluster.up[&4].heard;
    assert_eq!(heard.installed.load(Ordering::SeqCst), 1);
    assert!(heard.fatal.lock().is_empty());
    let sent = copies.count().1 - listed;
    let chunks = sent * copy.files().len() as u64;
    assert!(
        elsewhere.gave_way.load(Ordering::SeqCst) >= 2 * chunks,
        "at both ends"
    );
    (elsewhere.asked.load(Ordering::SeqCst), sent)
}

#[tokio::test]
async fn a_copy_elsewhere_is_not_sent() {
    assert_eq!(join_fourth(false, false).await, (1, 0));
}

#[tokio::test]
async fn a_copy_that_cannot_be_brought_is_sent_and_not_offered_again() {
    assert_eq!(join_fourth(true, false).await, (1, 1));
}

#[tokio::test]
async fn a_copy_from_which_the_log_does_not_lead_on_is_not_offered() {
    assert_eq!(join_fourth(false, true).await, (0, 1));
}
