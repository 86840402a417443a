//! The commands and queries of one application.

use std::sync::Arc;

use entity_machine::{Cancel, CancelResult, EntityChange, EntityQueryKind, EntityQueryResult};
use holdfast_entity::Ticket;
use machine::Query;
use machine::outcome::{CommandResult, Empty, Refusal, RefusalKind};
use machine::query::QueryResult;
use machine::record::meta::service_space;
use node::reads::Reservation;
use node::{Core, KeySpace, ServerError};
use proto::v1;
use tonic::Response;
use types::entity::ENTITY_TICKET_MS;

use crate::convert;

/// The key space of a service.
#[derive(Clone)]
pub(crate) struct Application {
    pub(crate) core: Arc<Core>,
    pub(crate) space: KeySpace,
}

fn refused(kind: RefusalKind, text: String) -> ServerError {
    ServerError::Refused(Refusal {
        kind: kind as i32,
        text,
        detail: 0,
    })
}

impl Application {
    /// Looks up a service.
    pub(crate) async fn find(
        core: &Arc<Core>,
        namespace: &str,
        name: &str,
    ) -> Result<Application, ServerError> {
        let namespace = auth::namespace_or_default(namespace);
        let space = match core.find_key_space(&service_space(namespace, name)).await {
            Err(ServerError::UnknownNamespace { .. }) => {
                let text = format!("service {name:.128} not found in namespace {namespace:.128}");
                return Err(refused(RefusalKind::NotFound, text));
            }
            found => found?,
        };
        let core = core.clone();
        Ok(Application { core, space })
    }

    /// Repeats a cancellation until it has searched the whole mailbox. `selected` describes what it must find, if anything.
    pub(crate) async fn cancel(
        &self,
        mut cancel: Cancel,
        selected: Option<String>,
    ) -> Result<v1::CanceledMessages, ServerError> {
        let mut removed = 0;
        loop {
            let result: CancelResult = result_of(self.propose(EntityChange::Cancel(cancel.clone())).await?)?;
            if result.is_deferred {
                let text = format!(
                    "the handler of {} has seen an error and may be compensating, so the cancellation waits until it sleeps, waits or \
                     allows it; forcing it ends the invocation now",
                    cancel.entity
                );
                return Err(refused(RefusalKind::Stale, text));
            }
            removed += result.removed;
            cancel.from = result.next;
            if !cancel.from.is_empty() {
                continue;
            }
            return match selected {
                Some(selected) if removed == 0 && !result.is_requested => {
                    if self.was_cancelled(&cancel).await? {
                        return Ok(v1::CanceledMessages { removed: 1 });
                    }
                    let text = format!(
                        "{} has no {selected} that is pending, running or parked",
                        cancel.entity
                    );
                    Err(refused(RefusalKind::NotFound, text))
                }
                Some(_) | None => Ok(v1::CanceledMessages { removed }),
            };
        }
    }

    /// Whether an earlier cancellation has ended the request, so that this one is a repetition.
    async fn was_cancelled(&self, cancel: &Cancel) -> Result<bool, ServerError> {
        if cancel.request_id.is_empty() {
            return Ok(false);
        }
        let request = entity_machine::RequestId {
            entity: cancel.entity.clone(),
            request_id: cancel.request_id.clone(),
        };
        match self.query(EntityQueryKind::Result(request)).await {
            Ok((result, _)) => {
                let error = result.outcome.and_then(|outcome| outcome.error);
                Ok(error.is_some_and(|error| error.message == types::entity::CANCELLED))
            }
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn propose(&self, change: EntityChange) -> Result<Option<CommandResult>, ServerError> {
        let command = node::command(&self.space, change.at_version(self.core.map().version()));
        Ok(self
            .core
            .propose(self.space.partition, command)
            .await?
            .reply
            .result)
    }

    async fn query(
        &self,
        kind: EntityQueryKind,
    ) -> Result<(EntityQueryResult, Option<Reservation>), ServerError> {
        let query = Query {
            slot: self.space.slot.0.into(),
            namespace: self.space.id.0,
            kind: Some(kind.into()),
            ..Query::default()
        };
        let queried = self.core.query(self.space.partition, query, false).await?;
        match queried.response.result {
            Some(QueryResult::Entity(result)) => Ok((decode(result)?, queried.memory)),
            _ => Err(ServerError::Internal {
                text: "an entity query has returned another kind of result".to_owned(),
            }),
        }
    }

    /// Runs a linearizable query. The response holds the query's share of the node's memory for reads.
    pub(crate) async fn respond<T>(
        &self,
        kind: EntityQueryKind,
        convert: impl FnOnce(EntityQueryResult) -> T,
    ) -> Result<Response<T>, ServerError> {
        let (result, memory) = self.query(kind).await?;
        let mut response = Response::new(convert(result));
        if let Some(memory) = memory {
            response.extensions_mut().insert(memory);
        }
        Ok(response)
    }

    /// Reads the members, the owners, the options and the usage.
    pub(crate) async fn observe(&self) -> Result<EntityQueryResult, ServerError> {
        Ok(self.query(EntityQueryKind::Application(Empty {})).await?.0)
    }

    /// Reads the routes and issues a ticket. The caller must have been authorized.
    pub(crate) async fn routes(&self) -> Result<v1::EntityRoutes, ServerError> {
        let observed = self.observe().await?;
        if observed.options.is_none() {
            let text = format!("service {} has no [entities] table", self.space.name);
            return Err(refused(RefusalKind::Stale, text));
        }
        let expires_ms = observed.clock_ms.saturating_add(ENTITY_TICKET_MS);
        Ok(v1::EntityRoutes {
            ticket: Ticket { expires_ms }.sign(&observed.application.ticket_key),
            ticket_ttl_ms: ENTITY_TICKET_MS,
            application: Some(convert::application(observed)),
        })
    }
}

/// Decodes the result of a command that has one.
pub(crate) fn result_of<M: prost::Message + Default>(
    result: Option<CommandResult>,
) -> Result<M, ServerError> {
    match result {
        Some(CommandResult::Entities(bytes)) => decode(bytes),
        _ => Err(ServerError::Internal {
            text: "an entity command has returned another kind of result".to_owned(),
        }),
    }
}

fn decode<M: prost::Message + Default>(result: bytes::Bytes) -> Result<M, ServerError> {
    M::decode(result).map_err(|error| ServerError::Internal {
        text: format!("cannot decode the state machine's result: {error}"),
    })
}
