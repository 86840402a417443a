//! Commits changes to services, at most once per session and sequence number.
//!
//! The service's key space caches the reply, like the meta partition does for its own commands. That cache is
//! deleted with the service, so a late retry could reach a new service of the same name. The first attempt
//! therefore also records in the meta partition which key space it addressed.

use machine::Command;
use machine::command::Body;
use machine::outcome::RefusalKind;
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, MetaWriter, Proposed, ServerError, command, request};
use proto::v1;
use service_machine::safety::SafetyCheck;
use service_machine::{Change, Desired, ServiceCommand};
use tonic::Status;
use types::limits::SERVICE_TEXT_BYTES;

use super::{Service, allocated, refused, safety_check};
use crate::reconciler::wire::transcode;

/// What the first attempt of a request found.
#[derive(Clone, Copy)]
pub(super) struct FirstAttempt {
    /// The id of the service's key space.
    pub(super) space: u32,
    /// The service's desired version, if the request needs it.
    pub(super) version: u32,
}

/// The error for a retry whose service was deleted after the first attempt.
pub(super) fn deleted_since(name: &str) -> ServerError {
    let text = format!("service {name} was deleted after the first attempt of this request");
    refused(RefusalKind::NotFound, text)
}

/// Returns the session of a request: its field, or else its metadata.
pub(super) fn request_session(field: Option<v1::Session>) -> Result<Option<v1::Session>, ServerError> {
    let is_set = |session: &v1::Session| session.client_id != 0 && session.seq != 0;
    Ok(field.filter(is_set).or(request::session()?).filter(is_set))
}

impl Service {
    /// Returns a handle that applies or deletes on behalf of a resource, or in spite of one.
    pub(super) fn on_behalf_of(
        self,
        resource: Option<&v1::ManagingResource>,
        take_over: bool,
    ) -> Result<Service, Status> {
        let texts = resource
            .into_iter()
            .flat_map(|it| [&it.cluster, &it.namespace, &it.name, &it.uid, &it.digest]);
        if texts.into_iter().any(|text| text.len() > SERVICE_TEXT_BYTES) {
            return Err(Status::invalid_argument(format!(
                "a field of `managed_by` exceeds {SERVICE_TEXT_BYTES} bytes"
            )));
        }
        Ok(Service {
            managed_by: resource.map(transcode),
            take_over,
            ..self
        })
    }

    pub(super) fn meta(&self) -> MetaWriter {
        let core = self.core.clone();
        MetaWriter { core }
    }

    /// Records what this attempt found, unless an earlier one has. Returns the first attempt's findings.
    pub(super) async fn first_attempt(
        &self,
        session: Option<v1::Session>,
        found: FirstAttempt,
    ) -> Result<FirstAttempt, ServerError> {
        let Some(session) = session else { return Ok(found) };
        let packed = u64::from(found.space) << 32 | u64::from(found.version);
        let first = self.meta().remember(session, packed).await?;
        Ok(FirstAttempt {
            space: (first >> 32) as u32,
            version: first as u32,
        })
    }

    /// Commits a change in the session that the request's metadata names, if any.
    pub(super) async fn write(&self, space: &KeySpace, change: Change) -> Result<Proposed, ServerError> {
        self.write_in(space, change, request_session(None)?).await
    }

    pub(super) async fn write_in(
        &self,
        space: &KeySpace,
        change: Change,
        session: Option<v1::Session>,
    ) -> Result<Proposed, ServerError> {
        self.propose(space, change.into(), session).await
    }

    /// Commits a command on behalf of the request's initiator. A denial by the guard is audited.
    pub(super) async fn propose(
        &self,
        space: &KeySpace,
        request: ServiceCommand,
        session: Option<v1::Session>,
    ) -> Result<Proposed, ServerError> {
        let v1::Session { client_id, seq } = session.unwrap_or_default();
        let check = safety_check(&self.core).map(|_| SafetyCheck {
            accepted: self.force.token,
            ..request.check.clone().unwrap_or_default()
        });
        let body = Body::from(ServiceCommand {
            // Without a check, a token can only come from a dry run, which has compared it.
            force: self.force.everything || (check.is_none() && self.force.token != 0),
            check,
            initiator: Some(self.initiator()),
            managed_by: self.managed_by.clone(),
            take_over: self.take_over,
            ..request
        });
        let command = Command {
            client_id,
            seq,
            ..command(space, body)
        };
        let proposed = self.core.propose(space.partition, command).await;
        proposed.inspect_err(|error| self.audit_denial(error))
    }

    /// Like [`Service::change_in`], for a request without a session field.
    pub(super) async fn change(
        &self,
        namespace: &str,
        name: &str,
        change: impl Into<ServiceCommand>,
    ) -> RpcResult<v1::ServiceResponse> {
        self.change_in(namespace, name, change, None).await
    }

    /// Looks up a service, commits a change to it and builds the response.
    pub(super) async fn change_in(
        &self,
        namespace: &str,
        name: &str,
        change: impl Into<ServiceCommand>,
        session: Option<v1::Session>,
    ) -> RpcResult<v1::ServiceResponse> {
        let command: ServiceCommand = change.into();
        let session = request_session(session)?;
        let deletes =
            matches!(&command.change, Some(Change::SetDesired(set)) if set.desired() == Desired::Deleted);
        let written = match self.original_space(namespace, name, session).await? {
            Some(space) => self.propose(&space, command, session).await,
            None => Err(deleted_since(name)),
        };
        into_rpc_result(match written {
            Ok(proposed) => Ok(v1::ServiceResponse {
                id: allocated(&proposed),
                revision: proposed.reply.revision,
            }),
            // The service existed at the first attempt, and is gone as requested.
            Err(error) if deletes && session.is_some() && is_not_found(&error) => {
                Ok(v1::ServiceResponse::default())
            }
            Err(error) => Err(error),
        })
    }

    /// Returns the key space that the request's first attempt addressed, or `None` if it has been deleted.
    async fn original_space(
        &self,
        namespace: &str,
        name: &str,
        session: Option<v1::Session>,
    ) -> Result<Option<KeySpace>, ServerError> {
        match (self.space(namespace, name).await, session) {
            (Ok(space), _) => {
                let id = space.id.0;
                let version = 0;
                let first = self
                    .first_attempt(session, FirstAttempt { space: id, version })
                    .await?;
                Ok((first.space == id).then_some(space))
            }
            (Err(error), Some(session)) if is_not_found(&error) && self.meta().has_reply(session)? => {
                Ok(None)
            }
            (Err(error), _) => Err(error),
        }
    }
}

pub(super) fn is_not_found(error: &ServerError) -> bool {
    matches!(error, ServerError::Refused(refusal) if refusal.kind() == RefusalKind::NotFound)
}
