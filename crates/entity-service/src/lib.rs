//! The controllers' side of entities. Any node serves it, and none keeps state that a member or a caller depends on.
//! See `docs/design/entities.md`.
//!
//! | Module | Serves |
//! |---|---|
//! | `service` | `Entities`, for callers and operators |
//! | `calls`, `http` | The calls of callers without an SDK, which are forwarded to the owners |
//! | `store` | `EntityStore`, for members |
//! | `membership` | A member's heartbeats, and the assignment of shards |

mod application;
mod calls;
mod convert;
mod http;
mod membership;
mod metrics;
mod service;
mod spans;
mod store;

use std::sync::Arc;

use node::{Hooks, Registry};
use proto::v1::entities_server::EntitiesServer;
use proto::v1::entity_store_server::EntityStoreServer;
use tokio_util::sync::CancellationToken;

use self::calls::Routers;
use self::metrics::Metrics;

/// Registers the gRPC services, the HTTP route and the metrics.
pub fn register(registry: &mut Registry<'_>) {
    let metrics = Arc::new(Metrics::register(registry.metrics()));
    let draining = registry.shutdown.child_token();
    let service = service::EntitiesService {
        core: registry.core.clone(),
        routers: Routers::new(registry.core.tls().plain_net()),
        metrics: metrics.clone(),
    };
    let store = store::StoreService {
        core: registry.core.clone(),
        metrics,
        draining: draining.clone(),
    };
    // The decoder accepts more than the handlers do, so that their errors can name the limit.
    let max_bytes = 2 * types::entity::ENTITY_COMMIT_BYTES;
    registry.grpc(EntitiesServer::new(service).max_decoding_message_size(max_bytes));
    registry.grpc(EntityStoreServer::new(store).max_decoding_message_size(max_bytes));
    registry.client_http(http::router());
    registry.hooks(Arc::new(EndStreams(draining)));
}

/// Sends the members to other controllers before this one closes its port.
struct EndStreams(CancellationToken);

impl Hooks for EndStreams {
    fn draining(&self) {
        self.0.cancel();
    }
}
