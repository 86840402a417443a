//! Performs the steps of a review. Every error ends in a denial.

use std::sync::Arc;

use async_trait::async_trait;
use holdfast_client::v1::{AdmitRequest, GuardDecision};
use holdfast_client::{chain, ignore_not_found};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::decide::{self, Step};
use super::review::{Request, Verdict};
use super::server::Reviewer;

/// The systems that a review consults.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Returns a Pod's metadata, or `None` if the Pod does not exist or has never run.
    async fn pod(&self, namespace: &str, name: &str) -> Result<Option<ObjectMeta>, String>;
    /// Returns the guard's decision, or `None` if the service does not exist.
    async fn admit(&self, request: AdmitRequest) -> Result<Option<GuardDecision>, String>;
}

/// The real [`Backend`].
pub struct Clusters {
    pub holdfast: holdfast_client::Client,
    pub kubernetes: kube::Client,
}

#[async_trait]
impl Backend for Clusters {
    async fn pod(&self, namespace: &str, name: &str) -> Result<Option<ObjectMeta>, String> {
        let pods = kube::Api::<Pod>::namespaced(self.kubernetes.clone(), namespace);
        let found = pods.get_opt(name).await.map_err(|error| chain(&error))?;
        let is_pending = |pod: &Pod| {
            pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(decide::PENDING)
        };
        Ok(found.filter(|pod| !is_pending(pod)).map(|pod| pod.metadata))
    }

    async fn admit(&self, request: AdmitRequest) -> Result<Option<GuardDecision>, String> {
        ignore_not_found(self.holdfast.admit(request).await).map_err(|error| error.to_string())
    }
}

/// Reviews the requests that can disrupt an instance.
pub struct Disruptions {
    pub backend: Arc<dyn Backend>,
    pub agent_users: Vec<String>,
}

#[async_trait]
impl Reviewer for Disruptions {
    async fn review(&self, request: &Request) -> Verdict {
        review(&*self.backend, request, &self.agent_users).await
    }
}

/// Decides on a request. The caller limits the time.
pub async fn review(backend: &dyn Backend, request: &Request, agent_users: &[String]) -> Verdict {
    let mut step = decide::begin(request, agent_users);
    loop {
        step = match step {
            Step::Respond(verdict) => return verdict,
            Step::ReadPod => match backend.pod(&request.namespace, &request.name).await {
                Ok(pod) => decide::evict(request, pod.as_ref()),
                Err(error) => return Verdict::Failed(format!("cannot read the Pod: {error}")),
            },
            Step::Admit(admit) => {
                return match backend.admit(admit).await {
                    Ok(decision) => decision.map_or(Verdict::Ignored, decide::verdict),
                    Err(error) => Verdict::Failed(format!("cannot get a decision from Holdfast: {error}")),
                };
            }
        };
    }
}
