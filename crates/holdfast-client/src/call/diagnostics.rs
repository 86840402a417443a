//! The method for `holdfast.v1.Diagnostics`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use holdfast_api::v1::diagnostics_client::DiagnosticsClient;

type Stub = DiagnosticsClient<PinnedChannel>;

impl Client {
    /// Returns the serving node's version, configuration without secrets, metrics and readiness. Select the node
    /// with [`Client::for_endpoint`]. Works without a quorum. Read-only.
    pub async fn describe_node(&self) -> Result<v1::NodeDiagnostics, Error> {
        let message = v1::DescribeNodeRequest {};
        read!(self, "Diagnostics.DescribeNode", describe_node, message)
    }
}
