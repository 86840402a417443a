//! Released names that have been replaced. Each forwards to its replacement.

use crate::{Client, Error, HostStream, ResponseStream, ServiceName, ignore_not_found, v1};
use futures::Stream;

/// Deprecated name of [`ResponseStream`].
#[deprecated(since = "0.1.0", note = "use `ResponseStream`")]
pub type Answers<T> = ResponseStream<T>;

/// Deprecated name of [`ignore_not_found`].
#[deprecated(since = "0.1.0", note = "use `ignore_not_found`")]
pub fn unless_missing<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    ignore_not_found(result)
}

impl Client {
    /// Deprecated name of [`Client::for_endpoint`].
    #[deprecated(since = "0.1.0", note = "use `for_endpoint`")]
    pub fn only(&self, endpoint: &str) -> Result<Client, Error> {
        self.for_endpoint(endpoint)
    }

    /// Deprecated name of [`Client::attach_host`].
    #[deprecated(since = "0.1.0", note = "use `attach_host`")]
    pub async fn attach(
        &self,
        messages: impl Stream<Item = v1::FromHost> + Send + 'static,
    ) -> Result<HostStream, Error> {
        self.attach_host(messages).await
    }

    /// Deprecated name of [`Client::set_host_draining`].
    #[deprecated(since = "0.1.0", note = "use `set_host_draining`")]
    pub async fn set_host_leaving(&self, host: u64, draining: bool) -> Result<v1::Host, Error> {
        self.set_host_draining(host, draining).await
    }

    /// Deprecated name of [`Client::set_service_state`].
    #[deprecated(since = "0.1.0", note = "use `set_service_state`")]
    pub async fn want_service(
        &self,
        service: &ServiceName,
        desired: v1::Desired,
    ) -> Result<v1::ServiceResponse, Error> {
        self.set_service_state(service, desired).await
    }

    /// Deprecated name of [`Client::rollback_service`].
    #[deprecated(since = "0.1.0", note = "use `rollback_service`")]
    pub async fn roll_back_service(
        &self,
        service: &ServiceName,
        version: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        self.rollback_service(service, version).await
    }

    /// Deprecated name of [`Client::set_instance_state`].
    #[deprecated(since = "0.1.0", note = "use `set_instance_state`")]
    pub async fn want_instance(
        &self,
        service: &ServiceName,
        instance: u64,
        desired: v1::Wish,
    ) -> Result<v1::ServiceResponse, Error> {
        self.set_instance_state(service, instance, desired).await
    }

    /// Deprecated name of [`Client::report_job`].
    #[deprecated(since = "0.1.0", note = "use `report_job`")]
    pub async fn tell_job(&self, message: v1::TellJobRequest) -> Result<v1::Job, Error> {
        self.report_job(message).await
    }
}
