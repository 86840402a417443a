//! Reviews changes to resources: with the real parser, with the guard for the requesting user, and with a dry run.
//!
//! The operator later applies with its tenant's token, so this is the only place that knows the user. It fails closed.

use async_trait::async_trait;
use holdfast_client::{Error, ErrorKind, ServiceName, ignore_not_found, v1};
use kube::api::DynamicObject;
use kubernetes::webhook::{Request, Reviewer, User, Verdict};
use serde::Deserialize;
use service_machine::Spec;
use service_machine::guard::{Initiator, action, actions_between, class};

use crate::Operator;
use crate::reconcile::{is_denial, is_temporary, missing_secrets};
use crate::resource::{Resource, manages};
use crate::tenants::Tenant;

#[derive(Deserialize)]
struct Review {
    request: Objects,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Objects {
    object: Option<DynamicObject>,
    old_object: Option<DynamicObject>,
}

fn failed(error: Error) -> Verdict {
    match error.kind {
        ErrorKind::Invalid | ErrorKind::NotFound | ErrorKind::Refused | ErrorKind::Denied => {
            Verdict::Denied(error.message)
        }
        _ => Verdict::Failed(format!("cannot get a decision from Holdfast: {error}")),
    }
}

#[async_trait]
impl Reviewer for Operator {
    async fn review(&self, request: &Request) -> Verdict {
        match serde_json::from_slice::<Review>(&request.body) {
            Ok(review) => self
                .decide(request, review.request)
                .await
                .unwrap_or_else(|verdict| verdict),
            Err(error) => Verdict::Denied(format!("invalid resource: {error}")),
        }
    }
}

impl Operator {
    async fn decide(&self, request: &Request, objects: Objects) -> Result<Verdict, Verdict> {
        let old = objects
            .old_object
            .as_ref()
            .and_then(|old| Resource::parse(old).ok());
        let new = objects
            .object
            .as_ref()
            .map(Resource::parse)
            .transpose()
            .map_err(Verdict::Denied)?;
        let (erases, changes) = match (&old, &new) {
            (Some(old), Some(new)) if old.service_name() != new.service_name() => {
                return Err(Verdict::Denied(
                    "spec.service.name cannot change; create another resource".to_owned(),
                ));
            }
            (Some(old), Some(new)) => {
                // A new generation is applied again if the service has been taken over.
                let changes =
                    old.spec.service != new.spec.service || (new.spec.adopt && old.spec != new.spec);
                (new.erases() && !old.erases(), changes)
            }
            (Some(old), None) => (old.erases(), false),
            (None, new) => (new.as_ref().is_some_and(Resource::erases), true),
        };
        let Some(resource) = new.or(old).filter(|_| erases || changes) else {
            return Ok(Verdict::Ignored);
        };
        let tenant = match self.tenants.get(&request.namespace) {
            // Without a token, it erases nothing.
            Err(_) if request.operation == "DELETE" => return Ok(Verdict::Ignored),
            found => found.map_err(Verdict::Denied)?,
        };
        let spec = changes.then(|| resource.definition(&tenant.namespace));
        let spec = spec.transpose().map_err(Verdict::Denied)?;
        let mut check = Check {
            service: resource.service(&tenant.namespace),
            user: initiator(&request.user_info),
            warnings: Vec::new(),
            tenant,
        };
        let view = ignore_not_found(check.tenant.client.service(&check.service).await).map_err(failed)?;
        if erases && view.is_some() {
            check.guard(action::DELETE).await?;
        }
        if let Some(spec) = spec {
            check
                .change(&resource, resource.marker(&self.config.site), spec, view)
                .await?;
        }
        Ok(Verdict::Allowed(
            (!check.warnings.is_empty()).then(|| check.warnings.join("; ")),
        ))
    }
}

/// The checks of one request.
struct Check {
    tenant: Tenant,
    service: ServiceName,
    user: Initiator,
    warnings: Vec<String>,
}

impl Check {
    /// A denial that ends by itself is a warning, because the operator waits for that.
    async fn guard(&mut self, action: &str) -> Result<(), Verdict> {
        let request = v1::GuardCheckRequest {
            namespace: self.service.namespace.clone(),
            name: self.service.name.clone(),
            action: action.to_owned(),
            subject: self.user.subject.clone(),
            groups: self.user.groups.clone(),
            class: self.user.class.clone(),
            instance: 0,
        };
        let decision = self.tenant.client.check_guard(request).await.map_err(failed)?;
        // The tenant's token may be exempt from what holds the user back.
        let waits = decision.retryable && is_temporary(&self.tenant, &self.service, action).await;
        if !decision.allowed && !waits {
            return Err(Verdict::Denied(decision.message));
        }
        self.warnings
            .extend((!decision.rule.is_empty()).then_some(decision.message));
        Ok(())
    }

    async fn change(
        &mut self,
        resource: &Resource<'_>,
        marker: v1::ManagingResource,
        spec: v1::Spec,
        view: Option<v1::ServiceView>,
    ) -> Result<(), Verdict> {
        let stored = view
            .as_ref()
            .and_then(|view| view.service.as_ref()?.managed_by.as_ref());
        let current = stored.filter(|stored| manages(&marker, stored));
        if current.is_some_and(|current| current.digest == marker.digest) {
            return Ok(());
        }
        let is_foreign = view.is_some() && current.is_none();
        if let Some(old) = view.as_ref().and_then(|view| view.spec.as_ref()) {
            let old = without_pins(old);
            let new = without_pins(&spec);
            if old.guard != new.guard && old.guard.as_ref().is_some_and(|own| !own.allows(&self.user)) {
                return Err(Verdict::Denied(format!(
                    "the service's guard does not allow {} to change it",
                    self.user.subject
                )));
            }
            let mut actions = actions_between(&old, &new);
            if (old.guard != new.guard || is_foreign) && !actions.contains(&action::UPDATE) {
                actions.push(action::UPDATE);
            }
            for action in actions {
                self.guard(action).await?;
            }
        }
        // A copy in another cluster must be admitted, to report its conflict.
        if is_foreign && !(resource.spec.adopt && stored.is_none_or(|stored| stored.taken_over)) {
            self.warnings
                .push("the service exists, and this resource does not manage it; see its status".to_owned());
            return Ok(());
        }
        // The operator has yet to copy them.
        if !missing_secrets(&self.tenant, &spec)
            .await
            .map_err(failed)?
            .is_empty()
        {
            return Ok(());
        }
        let dry_run = v1::ApplyServiceRequest {
            namespace: self.service.namespace.clone(),
            name: self.service.name.clone(),
            spec: Some(spec),
            dry_run: true,
            // The API server has not assigned the UID and the generation for good.
            managed_by: Some(v1::ManagingResource {
                uid: String::new(),
                ..marker
            }),
            take_over: resource.spec.adopt,
            ..v1::ApplyServiceRequest::default()
        };
        match self.tenant.client.apply_service(dry_run).await {
            Ok(response) => self.warnings.extend(response.warnings),
            Err(error)
                if is_denial(&error) && is_temporary(&self.tenant, &self.service, action::UPDATE).await => {}
            Err(error) => return Err(failed(error)),
        }
        Ok(())
    }
}

/// Removes what the controllers add to a specification when they apply it.
fn without_pins(spec: &v1::Spec) -> Spec {
    let mut spec = spec::to_machine(spec);
    spec.secrets_mut().for_each(|secret| secret.version = 0);
    spec
}

/// Names a Kubernetes user as the guard does.
fn initiator(user: &User) -> Initiator {
    let prefixed = |name: &String| format!("kubernetes:{name}");
    let class = if user.username.starts_with("system:") {
        class::INFRASTRUCTURE
    } else {
        class::PERSON
    };
    Initiator {
        subject: prefixed(&user.username),
        groups: user.groups.iter().map(prefixed).collect(),
        class: class.to_owned(),
    }
}
