//! The `EntityStore` gRPC service.

use std::sync::Arc;

use entity_machine::{
    Commit, EntityChange, EntityQueryKind, Load, LoadOne, OpenJournals, ReplayVerdict, Scan, UpdateStatus,
};
use futures::future::Either;
use node::Core;
use node::rpc::{RpcResult, RpcStream};
use prost::Message;
use proto::v1;
use proto::v1::entity_store_server::EntityStore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use types::entity::{ENTITY_COMMIT_BYTES, ENTITY_ERROR_BYTES};

use crate::application::Application;
use crate::convert::{self, each};
use crate::membership::Attachment;
use crate::metrics::Metrics;

pub(crate) struct StoreService {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<Metrics>,
    /// Cancelled when the node begins to drain its requests.
    pub(crate) draining: CancellationToken,
}

#[tonic::async_trait]
impl EntityStore for StoreService {
    type AttachStream = RpcStream<v1::MemberStatus>;

    async fn attach(
        &self,
        request: Request<Streaming<v1::MemberHeartbeat>>,
    ) -> RpcResult<Self::AttachStream> {
        let mut heartbeats = request.into_inner();
        let first = heartbeats.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream has no heartbeat"))?;
        if !first.signals {
            return Err(Status::failed_precondition(format!(
                "cannot attach a member of service {:.128}, because its SDK is too old to know signals; rebuild it with the current \
                 holdfast-entity crate, or run it with the current Python package and holdfast binary",
                first.name
            )));
        }
        let application = Application::find(&self.core, &first.namespace, &first.name).await?;
        let attachment = Attachment::new(application, first, auth::current()?, self.metrics.clone());
        Ok(Response::new(attachment.spawn(heartbeats, self.draining.clone())))
    }

    async fn load(&self, request: Request<v1::LoadEntitiesRequest>) -> RpcResult<v1::LoadEntitiesResponse> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let load = EntityQueryKind::Load(Load {
            member: request.member,
            entities: each(request.entities, |candidate| LoadOne {
                entity: candidate.entity,
                version: candidate.version,
                messages: candidate.messages,
                journals: candidate.journals,
                signals: candidate.signals,
                children: candidate.children,
                first_step: candidate.first_step,
                requests: each(candidate.requests, convert::response),
            }),
        });
        let page = application.respond(load, |result| {
            self.metrics.loads.inc_by(result.loaded.len() as u64);
            let entities = each(result.loaded, |loaded| {
                convert::loaded(loaded, request.member, result.clock_ms, result.died_ms)
            });
            v1::LoadEntitiesResponse { entities }
        });
        Ok(page.await?)
    }

    async fn commit(
        &self,
        request: Request<v1::CommitEntitiesRequest>,
    ) -> RpcResult<v1::CommitEntitiesResponse> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let bytes = request.encoded_len();
        if bytes > ENTITY_COMMIT_BYTES {
            let text = format!("a commit must have at most {ENTITY_COMMIT_BYTES} bytes, got {bytes}");
            return Err(Status::invalid_argument(text));
        }
        let mut spans = crate::spans::commit(&self.core, &request.updates);
        let version = self.core.map().version();
        let commit = EntityChange::Commit(Commit {
            member: request.member,
            updates: each(request.updates, |update| convert::update(update, version)),
        });
        let proposing = application.propose(commit);
        let proposing = match spans.first() {
            Some((_, span)) => span.scope(proposing),
            None => Either::Left(proposing),
        };
        let proposed = proposing.await;
        if proposed.is_err() {
            spans
                .iter_mut()
                .for_each(|(_, span)| span.fail("the proposal failed"));
        }
        let results = crate::application::result_of::<entity_machine::CommitResult>(proposed?)?.results;
        for (position, mut span) in spans {
            if results.get(position).map(|result| result.status()) != Some(UpdateStatus::Committed) {
                span.fail("not committed");
            }
        }
        let rejected = results
            .iter()
            .filter(|result| result.status() != UpdateStatus::Committed);
        self.metrics.commits.inc();
        self.metrics.updates.inc_by(results.len() as u64);
        self.metrics.rejected_updates.inc_by(rejected.count() as u64);
        let results = each(results, convert::update_result);
        Ok(Response::new(v1::CommitEntitiesResponse { results }))
    }

    async fn scan(&self, request: Request<v1::ScanEntitiesRequest>) -> RpcResult<v1::ScanEntitiesResponse> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let scan = EntityQueryKind::Scan(Scan {
            member: request.member,
            keep_active: request.keep_active,
            from: request.from.into(),
            limit: request.limit,
        });
        let page = application.respond(scan, |result| v1::ScanEntitiesResponse {
            entities: each(result.wakes, convert::wake),
            next: result.next.into(),
            low_water: result.low_water.into(),
        });
        Ok(page.await?)
    }

    async fn check_replay(
        &self,
        request: Request<v1::CheckReplayRequest>,
    ) -> RpcResult<v1::CheckReplayResponse> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let version = request.version;
        if let Some(mut mismatch) = request.verdict {
            mismatch.truncate(mismatch.floor_char_boundary(ENTITY_ERROR_BYTES));
            application
                .propose(EntityChange::Replayed(ReplayVerdict { version, mismatch }))
                .await?;
            return Ok(Response::new(v1::CheckReplayResponse::default()));
        }
        let wanted = EntityQueryKind::Journals(OpenJournals {
            version,
            first: request.first,
            first_step: request.first_step,
        });
        let page = application.respond(wanted, |result| v1::CheckReplayResponse {
            next: String::from_utf8_lossy(&result.next).into_owned(),
            next_step: result.journals.last().map_or(0, |journal| journal.next_page),
            entities: convert::infos(result).collect(),
        });
        Ok(page.await?)
    }
}
