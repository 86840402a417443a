//! The methods for `holdfast.v1.Entities`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use std::hash::{BuildHasher, RandomState};

type Stub = v1::entities_client::EntitiesClient<PinnedChannel>;

impl Client {
    /// Calls an entity through a controller, and returns the handler's response. Crate `holdfast-entity` calls the
    /// owner directly, which is faster. Deduplicated by the call's request ID, which is generated if it is empty.
    ///
    /// # Errors
    ///
    /// [`Error::entity_kind`] tells why the call did not succeed.
    pub async fn call_entity(
        &self,
        service: &ServiceName,
        mut call: v1::EntityCall,
    ) -> Result<Vec<u8>, Error> {
        if call.request_id.is_empty() {
            let random = RandomState::new();
            call.request_id = format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1));
            call.generated_id = true;
        }
        let message = v1::CallEntityRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            call: Some(call),
        };
        let mut plan = self.plan("Entities.Call");
        plan.is_deduplicated = true;
        let send = |mut stub: Stub, request| async move { stub.call(request).await };
        Ok(self.unary(plan, message, send).await?.payload)
    }

    /// Returns an application's members, shard owners and usage. Read-only.
    pub async fn application(&self, service: &ServiceName) -> Result<v1::Application, Error> {
        read!(
            self,
            "Entities.GetApplication",
            get_application,
            application(service)
        )
    }

    /// Returns what a caller needs to reach the owners of an application's entities. Read-only.
    pub async fn entity_routes(&self, service: &ServiceName) -> Result<v1::EntityRoutes, Error> {
        let send = |mut stub: Stub, request| async move { stub.get_routes(request).await };
        let plan = self.plan_for_entities("Entities.GetRoutes");
        self.unary(plan, application(service), send).await
    }

    /// Returns one page of entities. Read-only.
    pub async fn list_entities(
        &self,
        request: v1::ListEntitiesRequest,
    ) -> Result<v1::ListEntitiesResponse, Error> {
        read!(self, "Entities.List", list, request)
    }

    /// Returns the committed record of the entity `TYPE/ID`. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if it has none.
    pub async fn entity(&self, service: &ServiceName, entity: &str) -> Result<v1::EntityInfo, Error> {
        read!(self, "Entities.Get", get, named(service, entity))
    }

    /// Deletes an entity's state and timers. Not idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if it has no record.
    pub async fn delete_entity(&self, service: &ServiceName, entity: &str) -> Result<(), Error> {
        read!(self, "Entities.Delete", delete, named(service, entity)).map(drop)
    }

    /// Resumes a stopped entity. Idempotent.
    pub async fn resume_entity(&self, service: &ServiceName, entity: &str) -> Result<(), Error> {
        read!(self, "Entities.Resume", resume, named(service, entity)).map(drop)
    }

    /// Returns an entity's parked message, or all of them for `None`, to its mailbox. Not idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such message.
    pub async fn retry_parked(
        &self,
        service: &ServiceName,
        entity: &str,
        message: Option<u64>,
    ) -> Result<(), Error> {
        read!(
            self,
            "Entities.RetryParked",
            retry_parked,
            parked(service, entity, message)
        )
        .map(drop)
    }

    /// Deletes an entity's parked message, or all of them for `None`. Not idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such message.
    pub async fn drop_parked(
        &self,
        service: &ServiceName,
        entity: &str,
        message: Option<u64>,
    ) -> Result<(), Error> {
        read!(
            self,
            "Entities.DropParked",
            drop_parked,
            parked(service, entity, message)
        )
        .map(drop)
    }

    /// Like [`Client::retry_parked`], but continues an invocation even if the entity's state has changed since it began.
    pub async fn force_retry_parked(
        &self,
        service: &ServiceName,
        entity: &str,
        message: Option<u64>,
    ) -> Result<(), Error> {
        let request = v1::ParkedMessagesRequest {
            force: true,
            ..parked(service, entity, message)
        };
        read!(self, "Entities.RetryParked", retry_parked, request).map(drop)
    }

    /// Returns the progress or the result of a call or a one-way message. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if the request has not been stored, or is no longer remembered.
    pub async fn entity_result(
        &self,
        service: &ServiceName,
        entity: &str,
        request_id: &str,
    ) -> Result<v1::EntityResult, Error> {
        read!(
            self,
            "Entities.GetResult",
            get_result,
            request(service, entity, request_id)
        )
    }

    /// Removes a pending one-way message, or asks an invocation to end. A retry changes nothing more.
    ///
    /// # Errors
    ///
    /// `NotFound` if the request is neither.
    pub async fn cancel_entity_request(
        &self,
        service: &ServiceName,
        entity: &str,
        request_id: &str,
    ) -> Result<v1::CanceledMessages, Error> {
        read!(
            self,
            "Entities.CancelRequest",
            cancel_request,
            request(service, entity, request_id)
        )
    }

    /// Removes pending messages, or ends an invocation. A retry for all messages also removes those that have arrived since.
    pub async fn cancel_entity_messages(
        &self,
        request: v1::CancelMessagesRequest,
    ) -> Result<v1::CanceledMessages, Error> {
        read!(self, "Entities.CancelMessages", cancel_messages, request)
    }
}

fn request(service: &ServiceName, entity: &str, request_id: &str) -> v1::EntityRequestId {
    v1::EntityRequestId {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        entity: entity.to_owned(),
        request_id: request_id.to_owned(),
    }
}

fn application(service: &ServiceName) -> v1::ApplicationRequest {
    v1::ApplicationRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
    }
}

fn named(service: &ServiceName, entity: &str) -> v1::EntityRequest {
    v1::EntityRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        entity: entity.to_owned(),
    }
}

fn parked(service: &ServiceName, entity: &str, message: Option<u64>) -> v1::ParkedMessagesRequest {
    v1::ParkedMessagesRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        entity: entity.to_owned(),
        message: message.unwrap_or(0),
        force: false,
    }
}
