//! etcd's `v3election` service. The oldest candidate for a name is the leader until it resigns or its lease
//! expires. The `session` module explains the algorithm.

use std::pin::Pin;

use etcd_client::proto::{PbKeyValue, PbRangeResponse, PbResponseHeader};
use futures::Stream;
use proto::election::{
    CampaignRequest, CampaignResponse, KeyValue, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, ResponseHeader,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, async_trait};
use watch::stream::CreateWatch;

use crate::Etcd;
use crate::access::CallerSpace;
use crate::session;
use crate::session::{InternalWatch, unknown};

/// etcd's `v3election.ErrMissingLeaderKey`.
const MISSING_LEADER_KEY: &str = "\"leader\" field must be provided";
/// etcd's `concurrency.ErrElectionNotLeader`.
const NOT_LEADER: &str = "election: not leader";
/// etcd's `concurrency.ErrElectionNoLeader`.
const NO_LEADER: &str = "election: no leader";
/// Maximum number of responses buffered for one `Observe` stream.
const OBSERVE_QUEUE_CAPACITY: usize = 16;

#[async_trait]
impl proto::election::election_server::Election for Etcd {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        let lease = self.session_lease(&space, req.lease).await?;
        let prefix = session::prefix(&req.name);
        let (candidate, guard) = self
            .enqueue_candidate(&space, &prefix, lease, req.value.clone())
            .await?;

        if candidate
            .existing
            .as_ref()
            .is_some_and(|kv| kv.value != req.value)
        {
            let updated = self
                .update_candidate(
                    &space,
                    candidate.key.clone(),
                    candidate.create_revision,
                    lease,
                    req.value,
                )
                .await?;
            if updated.is_none() {
                return Err(unknown(NOT_LEADER));
            }
        }
        let elected = self.wait_for_turn(&space, &prefix, &candidate).await?;
        elected.ok_or_else(|| unknown(NOT_LEADER))?;
        guard.disarm();
        let leader = LeaderKey {
            name: req.name,
            key: candidate.key,
            rev: candidate.create_revision,
            lease,
        };
        Ok(Response::new(CampaignResponse {
            header: header(Some(candidate.header)),
            leader: Some(leader),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let space = self.key_space()?;
        let req = request.into_inner();
        let leader = req.leader.ok_or_else(|| unknown(MISSING_LEADER_KEY))?;
        let lease = self.session_lease(&space, leader.lease).await?;
        match self
            .update_candidate(&space, leader.key, leader.rev, lease, req.value)
            .await?
        {
            Some(txn_header) => Ok(Response::new(ProclaimResponse {
                header: header(Some(txn_header)),
            })),
            None => Err(unknown(NOT_LEADER)),
        }
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let space = self.key_space()?;
        let prefix = session::prefix(&request.into_inner().name);
        let found = self
            .read_range(&space, session::oldest(&prefix))
            .await
            .map_err(session::as_etcd_denial)?;
        match found.kvs.into_iter().next() {
            Some(kv) => Ok(Response::new(LeaderResponse {
                header: header(found.header),
                kv: Some(key_value(kv)),
            })),
            None => Err(unknown(NO_LEADER)),
        }
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let space = self.key_space()?;
        let prefix = session::prefix(&request.into_inner().name);
        let (out, observed) = mpsc::channel(OBSERVE_QUEUE_CAPACITY);
        let etcd = self.clone();
        tokio::spawn(async move {
            let observer = Observer {
                etcd,
                space,
                prefix,
                out: out.clone(),
            };
            tokio::select! {
                () = out.closed() => {}
                Err(status) = observer.run() => {
                    let _ = out.send(Err(status)).await;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(observed))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let space = self.key_space()?;
        let leader = request
            .into_inner()
            .leader
            .ok_or_else(|| unknown(MISSING_LEADER_KEY))?;
        let txn_header = self.withdraw_candidate(&space, leader.key, leader.rev).await?;
        Ok(Response::new(ResignResponse {
            header: header(Some(txn_header)),
        }))
    }
}

/// Serves an `Observe` stream: reports each new leader and each value that it proclaims.
struct Observer {
    etcd: Etcd,
    space: CallerSpace,
    prefix: Vec<u8>,
    out: mpsc::Sender<Result<LeaderResponse, Status>>,
}

impl Observer {
    async fn run(&self) -> Result<(), Status> {
        loop {
            let oldest = session::oldest(&self.prefix);
            let range_end = oldest.range_end.clone();
            let found = self.etcd.read_range(&self.space, oldest).await?;
            let revision = found.header.map_or(0, |header| header.revision);
            let PbRangeResponse {
                header: found_header,
                kvs,
                ..
            } = found;
            let Some(kv) = kvs.into_iter().next() else {
                self.wait_for_candidate(range_end, revision + 1).await?;
                continue;
            };
            let key = kv.key.clone();
            self.send(found_header, kv).await?;
            self.follow_leader(key, revision + 1, found_header).await?;
        }
    }

    /// Waits for a put under the prefix, or until the watch is cancelled. The caller must read the leader
    /// again.
    async fn wait_for_candidate(&self, range_end: Vec<u8>, from: i64) -> Result<(), Status> {
        let create = CreateWatch {
            key: self.prefix.clone().into(),
            range_end: range_end.into(),
            start_revision: from,
            no_delete: true,
            ..CreateWatch::default()
        };
        InternalWatch::new(&self.etcd, &self.space, create)
            .await?
            .next()
            .await
            .map(drop)
    }

    /// Reports the leader's new values until its key is deleted or the watch is cancelled.
    async fn follow_leader(
        &self,
        key: Vec<u8>,
        from: i64,
        base: Option<PbResponseHeader>,
    ) -> Result<(), Status> {
        let create = CreateWatch {
            key: key.into(),
            start_revision: from,
            ..CreateWatch::default()
        };
        let mut watcher = InternalWatch::new(&self.etcd, &self.space, create).await?;
        loop {
            let events = watcher.next().await?;
            if events.is_empty() {
                return Ok(());
            }
            for event in events {
                let Some(kv) = event.kv else { continue };
                if event.r#type == 1 {
                    return Ok(());
                }
                let header = base.map(|h| PbResponseHeader {
                    revision: kv.mod_revision,
                    ..h
                });
                self.send(header, kv).await?;
            }
        }
    }

    async fn send(&self, etcd_header: Option<PbResponseHeader>, kv: PbKeyValue) -> Result<(), Status> {
        let response = LeaderResponse {
            header: header(etcd_header),
            kv: Some(key_value(kv)),
        };
        self.out
            .send(Ok(response))
            .await
            .map_err(|_| Status::cancelled("the client closed the Observe stream"))
    }
}

fn header(header: Option<PbResponseHeader>) -> Option<ResponseHeader> {
    header.map(|h| ResponseHeader {
        cluster_id: h.cluster_id,
        member_id: h.member_id,
        revision: h.revision,
        raft_term: h.raft_term,
    })
}

fn key_value(kv: PbKeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}
