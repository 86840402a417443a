//! The methods for `holdfast.v1.Guard`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};

type Stub = v1::guard_client::GuardClient<PinnedChannel>;

fn override_request(service: &ServiceName, id: u64) -> v1::OverrideRequest {
    v1::OverrideRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        id,
    }
}

impl Client {
    /// Creates or replaces a cluster policy. Returns once every service to which it applies enforces it.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid policy.
    pub async fn put_guard_policy(&self, policy: v1::GuardPolicy) -> Result<v1::GuardPolicyResponse, Error> {
        write_with_metadata!(self, "Guard.PutPolicy", put_policy, policy)
    }

    /// Deletes a cluster policy. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such policy.
    pub async fn delete_guard_policy(&self, name: &str) -> Result<v1::GuardPolicyResponse, Error> {
        let message = v1::DeleteGuardPolicyRequest {
            name: name.to_owned(),
        };
        write_with_metadata!(self, "Guard.DeletePolicy", delete_policy, message)
    }

    /// Lists the cluster policies. Read-only.
    pub async fn guard_policies(&self) -> Result<Vec<v1::GuardPolicy>, Error> {
        let message = v1::ListGuardPoliciesRequest {};
        Ok(read!(self, "Guard.ListPolicies", list_policies, message)?.policies)
    }

    /// Returns the policies, budgets, permits and overrides of a service. Read-only.
    pub async fn guard_status(&self, service: &ServiceName) -> Result<v1::GuardStatus, Error> {
        read!(self, "Guard.Status", status, service.to_request())
    }

    /// Returns the decision that an action would get now. A denial is a decision, not an error. Read-only.
    ///
    /// # Errors
    ///
    /// `Invalid` for an unknown action or class.
    pub async fn check_guard(&self, request: v1::GuardCheckRequest) -> Result<v1::GuardDecision, Error> {
        read!(self, "Guard.Check", check, request)
    }

    /// For admission webhooks: decides on a disruption of an instance by its infrastructure, and takes a permit
    /// if it is allowed. A denial is a decision, not an error.
    ///
    /// Idempotent, since an incarnation holds at most one permit. It uses no session, so concurrent calls do not
    /// wait for each other.
    ///
    /// # Errors
    ///
    /// `Denied` unless the caller may act as the instance's host.
    pub async fn admit(&self, request: v1::AdmitRequest) -> Result<v1::GuardDecision, Error> {
        read!(self, "Guard.Admit", admit, request)
    }

    /// Lets voluntary changes continue after the blast-radius limit has halted them. Deduplicated.
    pub async fn reset_guard(&self, service: &ServiceName) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Guard.Reset", reset, service.to_request())
    }

    /// Requests an exemption from the guard, which has no effect until another principal approves it. The
    /// response's `id` is the override. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` without a reason, or if `ttl_ms` is over 24 hours.
    pub async fn request_override(
        &self,
        request: v1::RequestOverrideRequest,
    ) -> Result<v1::ServiceResponse, Error> {
        write_with_metadata!(self, "Guard.RequestOverride", request_override, request)
    }

    /// Approves an override. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such override; `Refused` unless the caller is authenticated and is neither the
    /// requester nor the exempted subject.
    pub async fn approve_override(
        &self,
        service: &ServiceName,
        id: u64,
    ) -> Result<v1::ServiceResponse, Error> {
        let message = override_request(service, id);
        write_with_metadata!(self, "Guard.ApproveOverride", approve_override, message)
    }

    /// Ends an override early. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such override.
    pub async fn revoke_override(
        &self,
        service: &ServiceName,
        id: u64,
    ) -> Result<v1::ServiceResponse, Error> {
        let message = override_request(service, id);
        write_with_metadata!(self, "Guard.RevokeOverride", revoke_override, message)
    }
}
