//! The web console: server-rendered pages on the HTTP port. See `docs/design/console.md`.
//!
//! A page is a function from a `Context` to a `Page`. It reads the cluster through this node's gRPC services, with
//! the visitor's credentials, so the gate authorizes and audits it like a call of the CLI.
//!
//! ```text
//! security: Host, Origin, response headers -> frame: visitor, form token, layout, live updates -> page or action
//! ```
//!
//! Invariants:
//!
//! - A GET request changes nothing. A POST request needs this origin and the form token.
//! - Text reaches HTML only through `maud`, which escapes it, and URLs only through `Link`, which encodes it.
//! - With authorization off, `api` refuses the calls that return users' data and `frame` refuses actions, unless
//!   the configuration allows them.

mod action;
mod api;
mod assets;
mod config;
mod context;
mod format;
mod frame;
mod layout;
mod link;
mod live;
mod login;
mod page;
mod pages;
mod security;
mod session;
mod ui;

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::get;
use node::{Core, Registry};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use self::config::ConsoleConfig;
use self::security::AllowedHosts;
use self::session::Sessions;

/// The console of one node.
struct Console {
    core: Arc<Core>,
    auth: Arc<auth::Authorizer>,
    config: ConsoleConfig,
    node_name: String,
    hosts: AllowedHosts,
    sessions: Sessions,
    /// The form token of visitors who have no login session. It is generated on first use.
    form_token: OnceLock<String>,
    /// One permit for each page that receives live updates.
    streams: Arc<Semaphore>,
    shutdown: CancellationToken,
}

/// Registers the console's routes on the HTTP port, unless it is disabled.
pub fn register(registry: &mut Registry<'_>, config: &ConsoleConfig, auth: &Arc<auth::Authorizer>) {
    if !config.enabled {
        return;
    }
    let console = Arc::new(Console {
        core: registry.core.clone(),
        auth: auth.clone(),
        config: config.clone(),
        node_name: match registry.config.node.name.as_str() {
            "" => format!("node-{}", registry.core.node_id().0),
            name => name.to_owned(),
        },
        hosts: AllowedHosts::new(registry.config, &config.hosts),
        sessions: Sessions::default(),
        form_token: OnceLock::new(),
        streams: Arc::new(Semaphore::new(live::MAX_STREAMS)),
        shutdown: registry.shutdown.clone(),
    });
    let to_overview = get(|| async { Redirect::temporary(link::ROOT) });
    let routes = Router::new()
        .merge(pages::routes())
        .merge(login::routes())
        .route_layer(from_fn_with_state(console.clone(), frame::serve))
        .merge(assets::routes())
        .route("/", to_overview.clone())
        .route("/console/", to_overview)
        .route_layer(from_fn_with_state(console, security::protect));
    registry.http(routes);
}
