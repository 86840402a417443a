//! Errors of the journal's requests to the cluster.

use holdfast_client::metadata;
use tonic::Code;

/// An error of the etcd client, of the cluster's client or of decoding an entry.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns whether a lease of the journal has expired.
pub fn is_lease_lost(error: &etcd_client::Error) -> bool {
    match error {
        etcd_client::Error::LeaseKeepAliveError(_) => true,
        etcd_client::Error::GRpcStatus(status) => status.code() == Code::NotFound,
        _ => false,
    }
}

/// Describes an error. etcd's messages are fixed, so a cause such as a missing permission is in the metadata.
pub fn describe(error: &Error) -> String {
    let detail = match error.downcast_ref() {
        Some(etcd_client::Error::GRpcStatus(status)) => status.metadata().get(metadata::DETAIL),
        _ => None,
    };
    let detail = detail.and_then(|detail| detail.to_str().ok());
    detail.map_or_else(|| error.to_string(), str::to_owned)
}
