//! Follows the service's endpoints on any controller, and applies changes to the cache, the groups and the
//! routing table.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, ErrorKind, ServiceName, v1};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cache::EndpointCache;
use crate::isolation;
use crate::proxy::Proxy;
use crate::table::RoutingTable;

/// Delay before a failed watch is opened again, and the delay while it keeps failing.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay after a denial. Each one takes an entry of the audit log.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Keeps the load balancer's endpoints up to date.
pub struct EndpointWatcher {
    /// The endpoints that are persisted.
    pub cache: watch::Sender<EndpointCache>,
    /// See [`crate::Config::zone`].
    pub zone: String,
    /// Holds the groups and the routing table.
    pub proxy: Arc<Proxy>,
}

impl EndpointWatcher {
    /// Watches the service until the future is dropped.
    pub async fn follow(&self, client: &Client, service: &ServiceName) {
        let (is_stale, staleness) = watch::channel(false);
        // They share one task, so that a check cannot overwrite what the watch has just applied.
        tokio::join!(
            self.keep_watching(client, service, &is_stale),
            self.check_while_stale(staleness)
        );
    }

    async fn check_while_stale(&self, mut staleness: watch::Receiver<bool>) {
        loop {
            if *staleness.borrow_and_update() {
                let checks = Box::pin(isolation::check_primaries(&self.proxy));
                tokio::select! {
                    biased;
                    _ = staleness.changed() => continue,
                    () = checks => {}
                }
            }
            if staleness.changed().await.is_err() {
                return;
            }
        }
    }

    async fn keep_watching(&self, client: &Client, service: &ServiceName, is_stale: &watch::Sender<bool>) {
        let mut last_error = String::new();
        loop {
            let watched = self.watch(client, service, &mut last_error, is_stale).await;
            is_stale.send_if_modified(|is_stale| !std::mem::replace(is_stale, true));
            self.proxy.metrics.controller_connected.set(0);
            let delay = match &watched {
                _ if last_error.is_empty() => FIRST_RETRY_DELAY,
                Err(error) if error.kind == ErrorKind::Denied => DENIED_RETRY_DELAY,
                _ => RETRY_DELAY,
            };
            let error = watched.map_or_else(|error| error.to_string(), |()| "the stream ended".to_owned());
            if last_error != error {
                tracing::warn!(error, "endpoint watch failed; using the last known endpoints");
                last_error = error;
            }
            sleep(delay).await;
        }
    }

    /// Applies the changes of one watch, which survives short outages, until it fails.
    async fn watch(
        &self,
        client: &Client,
        service: &ServiceName,
        last_error: &mut String,
        is_stale: &watch::Sender<bool>,
    ) -> Result<(), holdfast_client::Error> {
        let mut stream = Box::pin(client.watch_endpoints_with_unknown(service)).await?;
        // A delta is relative to the previous message of this stream, which may be older than the cache. Such
        // a stream's state is accumulated here until it has caught up.
        let mut lagging = Some(EndpointCache::default());
        while let Some(change) = stream.next().await? {
            if !std::mem::take(last_error).is_empty() {
                tracing::info!("endpoint watch resumed");
            }
            self.proxy.metrics.controller_connected.set(1);
            match &mut lagging {
                None => drop(self.apply(&change)),
                Some(streamed) => {
                    streamed.apply(&change);
                    if self.apply(&streamed.latest) {
                        lagging = None;
                        is_stale.send_replace(false);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns false, and ignores the change, if it is older than the cache.
    fn apply(&self, change: &v1::EndpointsChange) -> bool {
        if !self.cache.send_if_modified(|cache| cache.apply(change)) {
            return false;
        }
        self.proxy.groups.apply(change);
        let cache = self.cache.borrow();
        // New traffic settings can select other endpoints for HTTP.
        let change = if change.whole || change.traffic.is_some() {
            &cache.latest
        } else {
            change
        };
        let now_ms = self.proxy.env.clock.now_ms();
        self.proxy.table.send_modify(|table| {
            *table = Arc::new(RoutingTable::new(change, Some(table), &self.zone, now_ms));
        });
        true
    }
}
