//! Delivers the events of applied revisions to watchers: recent revisions from memory, older ones from
//! history. A slow watcher costs a bounded amount of memory and misses no event. `docs/design/watches.md`
//! describes the design.
//!
//! - [`Hub`]: the feeds of all key spaces watched on this node. The apply path pushes events into it.
//! - `feed`: one key space. It has a `ring` of recent revisions and an [`index`] from keys to watches, and
//!   dispatches events to inboxes.
//! - `inbox`: a bounded queue of events for one stream. When it overflows, the stream reads history instead.
//! - [`stream`]: one client's stream. It handles requests and moves watches between history and the feed.
//! - `driver`, [`proxy`]: supply a feed from the local replica or from another node.
//! - `leader_probe`: checks that the partition has a leader, for streams that require one.
//! - [`event`], [`frame`]: events that are encoded once and shared by all responses.
//!
//! This crate must never block the apply thread, and never buffer more for a client than `types::limits`
//! allows.

mod driver;
pub mod event;
mod feature;
mod feed;
pub mod frame;
mod hub;
mod inbox;
pub mod index;
mod leader_probe;
pub mod proxy;
mod ring;
pub mod source;
pub mod stream;
mod table;

pub use feature::register;
pub use hub::{Hub, HubStats};
pub use source::WatchSource;

#[cfg(test)]
mod tests;
