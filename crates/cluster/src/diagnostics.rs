//! The `holdfast.v1.Diagnostics` gRPC service, with which a node describes itself.

use std::sync::Arc;

use node::rpc::RpcResult;
use node::{Core, Introspection, Registry};
use proto::v1;
use proto::v1::diagnostics_server::{Diagnostics, DiagnosticsServer};
use tonic::{Request, Response};

/// Maximum size of a request to this service.
const MAX_REQUEST_BYTES: usize = 1024;

struct DiagnosticsService {
    core: Arc<Core>,
    introspection: Introspection,
    redacted_config: String,
}

/// Registers the service, which serves `redacted_config` to every caller that may read the cluster's state.
pub fn register_diagnostics(registry: &mut Registry<'_>, redacted_config: String) {
    let service = DiagnosticsService {
        core: registry.core.clone(),
        introspection: registry.introspection(),
        redacted_config,
    };
    registry.grpc(DiagnosticsServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES));
}

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    async fn describe_node(&self, _: Request<v1::DescribeNodeRequest>) -> RpcResult<v1::NodeDiagnostics> {
        Ok(Response::new(v1::NodeDiagnostics {
            node_id: self.core.node_id().0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            config: self.redacted_config.clone(),
            metrics: self.introspection.metrics(),
            not_ready_reasons: self.introspection.not_ready_reasons(),
            wall_ms: self.core.env().clock.wall_ms(),
        }))
    }
}
