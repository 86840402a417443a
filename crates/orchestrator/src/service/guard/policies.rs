//! Changes the cluster policies, and pushes them to the services.
//!
//! A service is decided in its own partition, from its own copy of the policies. The reconciler would repair that
//! copy eventually, but an operator who has frozen the cluster must know that the freeze is in force. A change
//! therefore returns only after every service that it affects has committed the new copy.

use machine::record::meta::{Change as MetaChange, DeleteGuardPolicy};
use node::{KeySpace, ServerError};
use proto::v1;
use service_machine::Change;
use service_machine::command::SetPolicies;
use service_machine::policy::GuardPolicy;

use crate::reconciler::guard::policy_copy;
use crate::service::Service;
use crate::service::write::{is_not_found, request_session};
use crate::{is_service, service_name};

/// See `Guard.PutPolicy`.
pub(super) async fn put(
    service: &Service,
    policy: GuardPolicy,
) -> Result<v1::GuardPolicyResponse, ServerError> {
    let errors: Vec<String> = policy.validate().iter().map(ToString::to_string).collect();
    if !errors.is_empty() {
        return Err(ServerError::Invalid {
            text: errors.join("; "),
        });
    }
    let name = policy.name.clone();
    commit(service, &name, MetaChange::PutGuardPolicy(Box::new(policy))).await
}

/// See `Guard.DeletePolicy`.
pub(super) async fn delete(service: &Service, name: String) -> Result<v1::GuardPolicyResponse, ServerError> {
    let change = MetaChange::DeleteGuardPolicy(DeleteGuardPolicy { name: name.clone() });
    commit(service, &name, change).await
}

/// Commits a change of the policy `name`, and pushes it to the services to which it applied or now applies.
async fn commit(
    service: &Service,
    name: &str,
    change: MetaChange,
) -> Result<v1::GuardPolicyResponse, ServerError> {
    let core = &service.core;
    core.read_map().await?;
    let before = core.map();
    service.meta().change(change, request_session(None)?).await?;
    core.read_map().await.map_err(ServerError::after_write)?;
    let map = &core.map();
    let versions = [before.guard_policy(name), map.guard_policy(name)];
    let is_affected = |space: &KeySpace| {
        let (namespace, name) = service_name(space);
        is_service(space)
            && versions
                .iter()
                .flatten()
                .any(|policy| policy.applies_to(namespace, name))
    };
    let push = |space: KeySpace| async move { service.push_policies(&space, policy_copy(map, &space)).await };
    // An unavailable partition must not keep the policy from the others.
    let results = core.visit_key_spaces(core.key_spaces(is_affected), push).await;
    let failures: Vec<String> = results
        .iter()
        .filter_map(|(space, pushed)| Some(format!("{}: {}", space.name, pushed.as_ref().err()?)))
        .collect();
    match failures.first() {
        None => Ok(v1::GuardPolicyResponse {
            services: results.len() as u32,
        }),
        Some(first) => Err(ServerError::Timeout {
            text: format!(
                "the change of policy {name} is stored, but {} of {} services have not confirmed it; they will \
                 apply it when their partitions recover ({first})",
                failures.len(),
                results.len()
            ),
        }),
    }
}

impl Service {
    /// Writes a service's copy of the policies. A service that is still being created is skipped, and catches up in
    /// [`Service::confirm_policies`].
    async fn push_policies(&self, space: &KeySpace, copy: SetPolicies) -> Result<(), ServerError> {
        match self.write_in(space, Change::SetPolicies(copy), None).await {
            Err(error) if !is_not_found(&error) && !self.core.is_key_space_deleted(space.id.0) => Err(error),
            _ => Ok(()),
        }
    }

    /// Brings a new service's policies up to date, if they have changed since `copied` was taken.
    pub(in crate::service) async fn confirm_policies(
        &self,
        space: &KeySpace,
        copied: &SetPolicies,
    ) -> Result<(), ServerError> {
        self.core.read_map().await?;
        let copy = policy_copy(&self.core.map(), space);
        if copy.policies == copied.policies {
            Ok(())
        } else {
            self.push_policies(space, copy).await
        }
    }
}
