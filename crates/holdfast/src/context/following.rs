//! Keeps the endpoints of an imported context equal to the addresses of its cluster's controllers.
//!
//! Before a command runs, and at most once in [`CHECK_INTERVAL_MS`], all known controllers are asked for the current ones.
//! A failure changes nothing and is not reported, because the command itself is about to meet it.

use super::{Context, ContextFile};
use futures::future::select_ok;
use holdfast_client::{Options, v1};
use std::time::Duration;

const CHECK_INTERVAL_MS: u64 = 60_000;
/// The most that a check delays a command.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl Context {
    /// Updates the endpoints, here and in the file, if they follow the cluster and a check is due.
    pub fn follow_controllers(&mut self, file: &ContextFile, now_ms: u64) {
        self.follow(file, now_ms, |context| {
            // The caller may be inside a runtime, where no other can run.
            std::thread::scope(|scope| scope.spawn(|| ask(context)).join().ok().flatten())
        });
    }

    fn follow(&mut self, file: &ContextFile, now_ms: u64, ask: impl FnOnce(&Context) -> Option<Vec<String>>) {
        let checked_ms = self.endpoints_checked_ms;
        if checked_ms.is_none_or(|checked_ms| checked_ms.abs_diff(now_ms) < CHECK_INTERVAL_MS) {
            return;
        }
        let found = ask(self).filter(|found| !found.is_empty());
        let before = self.endpoints.clone();
        if let Some(found) = found {
            self.endpoints = found;
        }
        // Another command may have changed the context meanwhile. A read-only file must not fail the command.
        let _ = file.update(|all| {
            for stored in all.contexts.values_mut() {
                if stored.endpoints_checked_ms == checked_ms
                    && stored.endpoints == before
                    && stored.cacert == self.cacert
                {
                    stored.endpoints.clone_from(&self.endpoints);
                    stored.endpoints_checked_ms = Some(now_ms);
                }
            }
            Ok(())
        });
    }
}

/// Returns the client addresses according to the first controller that responds, the live ones first.
fn ask(context: &Context) -> Option<Vec<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let mut nodes = runtime.ok()?.block_on(async {
        let client = &context.client(Options::default()).ok()?;
        let list = async |endpoint: String| client.with_endpoints([endpoint])?.nodes().await;
        let requests = context
            .endpoints
            .iter()
            .map(|endpoint| Box::pin(list(endpoint.clone())));
        let first = tokio::time::timeout(CHECK_TIMEOUT, select_ok(requests)).await;
        first.ok()?.ok().map(|(nodes, _)| nodes)
    })?;
    nodes.retain(|node| node.state() != v1::NodeState::Removed && !node.client_address.is_empty());
    nodes.sort_by_key(|node| node.detector() != v1::Liveness::Alive);
    Some(nodes.into_iter().map(|node| node.client_address).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_endpoints_follow_the_cluster_and_chosen_ones_stay() {
        let dir = tempfile::tempdir().unwrap();
        let file = ContextFile(Some(dir.path().join("contexts.toml")));
        let text = "contexts.imported = { endpoints = ['a:1'], endpoints_checked_ms = 0 }\n\
                    contexts.chosen = { endpoints = ['a:1'] }";
        std::fs::write(dir.path().join("contexts.toml"), text).unwrap();
        let stored = |name: &str| file.read().unwrap().get(name).unwrap().clone();
        let follow = |name: &str, now_ms, found: Option<&str>| {
            let mut context = stored(name);
            context.follow(&file, now_ms, |_| Some(vec![found?.to_owned()]));
            assert_eq!(context.endpoints, stored(name).endpoints);
            context.endpoints.join(",")
        };
        assert_eq!(follow("imported", CHECK_INTERVAL_MS, Some("b:1")), "b:1");
        assert_eq!(follow("imported", CHECK_INTERVAL_MS + 1, Some("c:1")), "b:1");
        assert_eq!(follow("imported", 2 * CHECK_INTERVAL_MS, None), "b:1");
        assert_eq!(follow("chosen", CHECK_INTERVAL_MS, Some("b:1")), "a:1");
        assert_eq!(
            stored("chosen").over(stored("imported")).endpoints_checked_ms,
            None
        );
    }
}
