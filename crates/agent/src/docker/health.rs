//! Notices an engine that has stopped or hangs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::DockerState;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long an engine that has responded before may fail to, so that a quick restart of it goes unreported.
const TOLERATED_OUTAGE: Duration = Duration::from_secs(5);

/// Keeps `DockerState::engine_error` up to date.
pub async fn watch(shared: Arc<DockerState>) {
    let mut last_response: Option<Instant> = None;
    loop {
        let error = match shared.engine.ping().await {
            Ok(()) => {
                last_response = Some(Instant::now());
                String::new()
            }
            Err(_) if last_response.is_some_and(|at| at.elapsed() < TOLERATED_OUTAGE) => String::new(),
            Err(error) => error.to_string(),
        };
        let earlier = std::mem::replace(&mut *shared.engine_error.lock(), error.clone());
        match (earlier.is_empty(), error.is_empty()) {
            (true, false) => tracing::warn!(
                error,
                "the docker driver takes no instances until its engine responds"
            ),
            (false, true) => tracing::info!("the Docker Engine responds again"),
            _ => {}
        }
        sleep(PING_INTERVAL).await;
    }
}
