//! Keepalive: pings idle peers, and drops the connections to peers that stay unresponsive.

use std::sync::Arc;

use proto::peer::{Frame, Kind, Lane as LaneKind};

use super::peers::Shared;
use super::{KEEPALIVE_TIMEOUT, PING_INTERVAL};

/// Runs until the transport stops.
pub(super) async fn run_keepalive(shared: Arc<Shared>) {
    let mut tick = tokio::time::interval(PING_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        for peer in shared.all() {
            let Some(link) = peer.lane(LaneKind::Control).link() else {
                continue;
            };
            let idle = peer.detector.since_last_contact().unwrap_or_default();
            if idle > KEEPALIVE_TIMEOUT {
                peer.resets.send_modify(|resets| *resets += 1);
            } else if idle >= PING_INTERVAL && link.outbox.len() == 0 {
                // The response counts as contact without a waiter. A failure to enqueue shows up as continued
                // silence.
                let _ = link.send_one_way(Frame {
                    id: u64::MAX,
                    kind: Kind::Ping as i32,
                    ..Frame::default()
                });
            }
        }
    }
}
