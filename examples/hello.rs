//! A small web service that reports which instance served each request, and shuts down gracefully on SIGTERM.
//! `make demo` runs it with `examples/services/hello.toml`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::Path;
use axum::routing::get;
use axum::{Json, Router};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// The number of responses so far.
static RESPONSES: AtomicU64 = AtomicU64::new(0);
/// The number of slow requests started so far.
static SLOW_REQUESTS: AtomicU64 = AtomicU64::new(0);

/// Builds the response: the instance's identity, from the environment that the agent sets, and its counters.
fn describe_instance() -> BTreeMap<&'static str, String> {
    let count = RESPONSES.fetch_add(1, Ordering::Relaxed);
    let variables = [
        ("greeting", "GREETING"),
        ("instance", "HOLDFAST_INSTANCE"),
        ("version", "HOLDFAST_VERSION"),
        ("host", "HOLDFAST_HOST"),
    ];
    let variables = variables.map(|(name, variable)| (name, std::env::var(variable).unwrap_or_default()));
    let mut fields = BTreeMap::from(variables);
    fields.extend([
        ("process", std::process::id().to_string()),
        ("answer", count.to_string()),
        ("begun", SLOW_REQUESTS.load(Ordering::Relaxed).to_string()),
    ]);
    fields
}

#[tokio::main(flavor = "current_thread")]
#[expect(
    clippy::disallowed_methods,
    reason = "an ordinary program that is never simulated"
)]
async fn main() -> std::io::Result<()> {
    // Simulates a bad version, to demonstrate automatic rollback.
    if std::env::var_os("BROKEN").is_some() {
        return Err(std::io::Error::other("failing on purpose because BROKEN is set"));
    }
    let slow_handler = |Path(ms): Path<u64>| async move {
        SLOW_REQUESTS.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(ms.min(10_000))).await;
        Json(describe_instance())
    };
    let routes = Router::new()
        .route("/", get(|| async { Json(describe_instance()) }))
        .route("/slow/{ms}", get(slow_handler).post(slow_handler));
    let port = std::env::var("PORT").unwrap_or_else(|_| "8000".to_owned());
    let listener = TcpListener::bind(format!("0.0.0.0:{port}")).await?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let shutdown = async move {
        sigterm.recv().await;
    };
    axum::serve(listener, routes)
        .with_graceful_shutdown(shutdown)
        .await
}
