//! The methods for `holdfast.v1.Changes`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};

type Stub = v1::changes_client::ChangesClient<PinnedChannel>;

fn request(service: &ServiceName, id: Option<u64>) -> v1::ChangeRequest {
    v1::ChangeRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        id: id.unwrap_or(0),
    }
}

impl Client {
    /// Returns the plan that a change would have. Read-only.
    ///
    /// # Errors
    ///
    /// `Invalid` unless the request describes exactly one change, and the errors of the change itself. A denial
    /// by the guard is not an error; it appears in the plan's `reason`.
    pub async fn preview_change(&self, request: v1::PreviewChangeRequest) -> Result<v1::ChangePlan, Error> {
        read!(self, "Changes.Preview", preview, request)
    }

    /// Lists the open and recent plans of a service, or of all services if `service` is `None`, without their
    /// steps. Read-only.
    pub async fn changes(&self, service: Option<&ServiceName>) -> Result<Vec<v1::ChangePlan>, Error> {
        let message = service.map(ServiceName::to_request).unwrap_or_default();
        Ok(read!(self, "Changes.List", list, message)?.plans)
    }

    /// Like [`Client::changes`], but a listing of several services names those that are unavailable instead of failing.
    pub async fn available_changes(
        &self,
        service: Option<&ServiceName>,
    ) -> Result<v1::ListChangesResponse, Error> {
        let message = service.map(ServiceName::to_request).unwrap_or_default();
        list_available!(self, "Changes.List", message)
    }

    /// Returns a plan with its steps. `None` selects the newest open plan, or the newest if none is open.
    /// Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such plan.
    pub async fn change(&self, service: &ServiceName, id: Option<u64>) -> Result<v1::ChangePlan, Error> {
        read!(self, "Changes.Get", get, request(service, id))
    }

    /// Lets a plan's steps in progress finish, and starts no others. `None` selects the newest open plan.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such plan; `Refused` if it has ended.
    pub async fn pause_change(
        &self,
        service: &ServiceName,
        id: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Changes.Pause", pause, request(service, id))
    }

    /// Continues a paused plan. `None` selects the newest open plan. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such plan; `Refused` if it has ended.
    pub async fn resume_change(
        &self,
        service: &ServiceName,
        id: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Changes.Resume", resume, request(service, id))
    }

    /// Starts the wave that is waiting for an approval. `None` selects the newest open plan. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such plan; `Refused` if no wave is waiting for an approval.
    pub async fn approve_change(
        &self,
        service: &ServiceName,
        id: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Changes.Approve", approve, request(service, id))
    }

    /// Ends a plan. An update or a resize returns to the previous desired state; other plans leave the remaining
    /// instances as they are. `None` selects the newest open plan. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such plan; `Refused` if it has ended.
    pub async fn abort_change(
        &self,
        service: &ServiceName,
        id: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Changes.Abort", abort, request(service, id))
    }
}
