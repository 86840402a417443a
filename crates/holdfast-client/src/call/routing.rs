//! The methods for `holdfast.v1.Routing`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::routing_client::RoutingClient;

type Stub = RoutingClient<PinnedChannel>;

impl Client {
    /// Lists the services that the caller may read, with their host names. The list is omitted if it has this `digest`.
    /// Read-only.
    pub async fn routes(&self, digest: u64) -> Result<v1::ListRoutesResponse, Error> {
        read!(
            self,
            "Routing.ListRoutes",
            list_routes,
            v1::ListRoutesRequest { digest }
        )
    }

    /// Returns the certificate chain and the private key for a service's host names, in PEM. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if the service has none.
    pub async fn route_certificate(&self, service: &ServiceName) -> Result<Vec<u8>, Error> {
        let message = v1::ServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
        };
        Ok(read!(self, "Routing.GetCertificate", get_certificate, message)?.pem)
    }

    /// Replaces the patterns of the host names that a namespace's services may claim. Idempotent.
    pub async fn allow_host_names(
        &self,
        namespace: &str,
        patterns: Vec<String>,
    ) -> Result<v1::AllowedHostNames, Error> {
        let namespace = namespace.to_owned();
        read!(
            self,
            "Routing.AllowHostNames",
            allow_host_names,
            v1::AllowedHostNames { namespace, patterns }
        )
    }

    /// Returns those patterns. Read-only.
    pub async fn allowed_host_names(&self, namespace: &str) -> Result<v1::AllowedHostNames, Error> {
        let message = v1::GetAllowedHostNamesRequest {
            namespace: namespace.to_owned(),
        };
        read!(
            self,
            "Routing.GetAllowedHostNames",
            get_allowed_host_names,
            message
        )
    }
}
