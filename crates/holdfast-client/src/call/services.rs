//! The methods for `holdfast.v1.Services` and `holdfast.v1.Endpoints`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::stream::ResponseStream;
use crate::stream::services::{EndpointsWatch, ServiceWatch};
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::services_client::ServicesClient;

type Stub = ServicesClient<PinnedChannel>;

/// The states of a service, from [`Client::watch_service`]. The stream never returns `None`. It fails with
/// [`crate::ErrorKind::NotFound`] once the service is deleted.
pub type ServiceStream = ResponseStream<v1::ServiceView>;
/// The changes to a service's endpoints, from [`Client::watch_endpoints`]. The stream never returns `None`.
/// It fails with [`crate::ErrorKind::NotFound`] once the service is deleted.
pub type EndpointStream = ResponseStream<v1::EndpointsChange>;

impl Client {
    /// Creates a service, or adds a version and makes it the desired one. Instances converge in the
    /// background. A dry run returns the response without changing anything. Leave `request.session` unset.
    ///
    /// Deduplicated. Applying the specification that is already desired adds no version.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name or specification; `NotFound` if the namespace does not exist; `Refused`
    /// if `create_only` is violated or `version` does not match.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::v1;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let spec = v1::Spec {
    ///     launch: Some(v1::Launch {
    ///         command: vec!["sleep".to_owned(), "3600".to_owned()],
    ///         ..Default::default()
    ///     }),
    ///     scaling: Some(v1::Scaling { min: 2, ..Default::default() }),
    ///     ..Default::default()
    /// };
    /// let request = v1::ApplyServiceRequest {
    ///     name: "sleeper".to_owned(),
    ///     spec: Some(spec),
    ///     ..Default::default()
    /// };
    /// println!("version {}", client.apply_service(request).await?.version);
    /// # Ok(()) }
    /// ```
    pub async fn apply_service(
        &self,
        request: v1::ApplyServiceRequest,
    ) -> Result<v1::ApplyServiceResponse, Error> {
        if request.dry_run {
            return read!(self, "Services.Apply", apply, request);
        }
        write!(self, "Services.Apply", apply, |session| {
            v1::ApplyServiceRequest { session, ..request }
        })
    }

    /// Returns a service with its instances, versions, operations and events, at one revision. Read-only.
    pub async fn service(&self, service: &ServiceName) -> Result<v1::ServiceView, Error> {
        read!(self, "Services.Get", get, service.to_request())
    }

    /// Lists the services of a namespace, or of all namespaces if `namespace` is empty. Instances, versions,
    /// operations, events, load and revision are omitted. Read-only.
    pub async fn services(&self, namespace: &str) -> Result<Vec<v1::ServiceView>, Error> {
        let message = v1::ListServicesRequest {
            namespace: namespace.to_owned(),
        };
        let response = read!(self, "Services.List", list, message)?;
        Ok(response.services)
    }

    /// Like [`Client::services`], but lists the services of an unavailable partition in `unavailable` instead of failing.
    pub async fn available_services(&self, namespace: &str) -> Result<v1::ListServicesResponse, Error> {
        let message = v1::ListServicesRequest {
            namespace: namespace.to_owned(),
        };
        list_available!(self, "Services.List", message)
    }

    /// Streams the current state of a service, then each newer state. The stream reconnects automatically and
    /// never returns to an older revision of the same service. Read-only.
    pub async fn watch_service(&self, service: &ServiceName) -> Result<ServiceStream, Error> {
        ResponseStream::start(self.clone(), ServiceWatch::new(service.to_request())).await
    }

    /// Runs, pauses or deletes a service. Pausing stops the instances and keeps their data. Deleting removes
    /// both in the background and cannot be undone.
    ///
    /// Deduplicated.
    #[doc(alias("pause_service", "resume_service", "delete_service"))]
    pub async fn set_service_state(
        &self,
        service: &ServiceName,
        desired: v1::Desired,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Services.Want", want, |session| v1::WantServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            desired: desired.into(),
            session,
            ..v1::WantServiceRequest::default()
        })
    }

    /// Deletes a service that a Kubernetes resource may manage: on behalf of that resource, or with `None` in spite of it.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` if the given resource does not manage the service, or the guard denies the deletion.
    pub async fn delete_managed_service(
        &self,
        service: &ServiceName,
        resource: Option<v1::ManagingResource>,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Services.Want", want, |session| v1::WantServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            desired: v1::Desired::Deleted.into(),
            session,
            take_over: resource.is_none(),
            managed_by: resource,
        })
    }

    /// Overrides the number of instances. `None` returns control to the specification and the autoscaler.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` above 4,096 instances.
    pub async fn scale_service(
        &self,
        service: &ServiceName,
        instances: Option<u32>,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Services.Scale", scale, |session| v1::ScaleServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instances,
            session,
        })
    }

    /// Makes an earlier version the desired one. `None` selects the last good version. The response's `id` is
    /// the version.
    ///
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the version is not retained; `Refused` if `version` is `None` and the last good version
    /// is absent or already desired.
    pub async fn rollback_service(
        &self,
        service: &ServiceName,
        version: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Services.Rollback", rollback, |session| {
            v1::RollbackServiceRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                version: version.unwrap_or(0),
                session,
            }
        })
    }

    /// Restarts all instances according to the update policy.
    ///
    /// The method reads the service's restart count and requests the next one, so the client's retries cause
    /// only one restart. Calling the method again causes another.
    pub async fn restart_service(&self, service: &ServiceName) -> Result<v1::ServiceResponse, Error> {
        let observed = self.service(service).await?.service.unwrap_or_default();
        let message = v1::RestartServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            restarts: observed.restarts + 1,
        };
        read!(self, "Services.Restart", restart, message)
    }

    /// Reports the load that a load balancer or an instance has measured to the autoscaler. Idempotent within
    /// a 10-second bucket, where a report replaces the same reporter's previous one.
    ///
    /// # Errors
    ///
    /// `Invalid` if the report has no reporter or more than 16 custom metrics; `Retry` if the bucket has 256
    /// other reporters.
    pub async fn report_load(
        &self,
        service: &ServiceName,
        report: v1::LoadReport,
    ) -> Result<v1::ServiceResponse, Error> {
        let message = v1::ReportLoadRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            report: Some(report),
        };
        read!(self, "Services.ReportLoad", report_load, message)
    }

    /// Claims or renews ownership of an external service for `ttl_ms` milliseconds. Returns the epoch, a
    /// fencing token that the owner passes with each write. Idempotent: the current owner keeps its epoch.
    ///
    /// # Errors
    ///
    /// `Refused` if the service is not external or another owner's claim has not expired; `Invalid` unless
    /// `owner` has 1 to 512 bytes and `ttl_ms` is at most 24 hours.
    pub async fn claim_service(&self, service: &ServiceName, owner: &str, ttl_ms: u64) -> Result<u64, Error> {
        let message = v1::ClaimOwnerRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            owner: owner.to_owned(),
            ttl_ms,
        };
        let response = read!(self, "Services.ClaimOwner", claim_owner, message)?;
        Ok(response.epoch)
    }

    /// Applies one reconciliation step of the service's owner atomically.
    ///
    /// Deduplicated. After any error, read the service and plan again.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch or generation, an illegal state transition or a duplicate ordinal;
    /// `NotFound` for an unknown instance, operation or version; `Invalid` for an invalid new instance.
    pub async fn step_service(
        &self,
        service: &ServiceName,
        step: v1::Step,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Services.Step", step, |session| v1::StepRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            step: Some(step),
            session,
        })
    }

    /// Stores the owner's opaque autoscaler state. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch; `Invalid` above 64 KiB.
    pub async fn put_autoscaler_state(
        &self,
        service: &ServiceName,
        epoch: u64,
        state: Vec<u8>,
    ) -> Result<v1::ServiceResponse, Error> {
        let message = v1::PutAutoscalerStateRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            epoch,
            state,
        };
        read!(self, "Services.PutAutoscalerState", put_autoscaler_state, message)
    }

    /// Streams all endpoints of a service, then incremental changes. A change with `whole` set is a full list
    /// that replaces all earlier state. After a reconnect, the stream delivers the missed changes or a full
    /// list. Read-only.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::ServiceName;
    /// use std::collections::BTreeMap;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut addresses = BTreeMap::<u64, String>::new();
    /// let mut changes = client.watch_endpoints(&ServiceName::new("default", "web")).await?;
    /// while let Some(change) = changes.next().await? {
    ///     if change.whole {
    ///         addresses.clear();
    ///     }
    ///     for instance in change.gone {
    ///         addresses.remove(&instance);
    ///     }
    ///     for endpoint in change.endpoints {
    ///         if endpoint.draining {
    ///             addresses.remove(&endpoint.instance);
    ///         } else {
    ///             addresses.insert(endpoint.instance, endpoint.address);
    ///         }
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn watch_endpoints(&self, service: &ServiceName) -> Result<EndpointStream, Error> {
        ResponseStream::start(self.clone(), EndpointsWatch::new(service, None)).await
    }

    /// Like [`Client::watch_endpoints`], and keeps the endpoints whose host is no longer heard from, as `unknown`. They
    /// may well be serving; see [`v1::Endpoint::shares_with_unknown`].
    ///
    /// # Errors
    ///
    /// As for [`Client::watch_endpoints`].
    pub async fn watch_endpoints_with_unknown(&self, service: &ServiceName) -> Result<EndpointStream, Error> {
        ResponseStream::start(self.clone(), EndpointsWatch::new(service, None).with_unknown()).await
    }
}
