//! Keepalive: pings idle peers, and drops the connections to peers that stay unresponsive.
//!
//! Each node dials its own lanes, so a firewall or a wrong address can block one direction only. The two directions are
//! therefore watched separately. Their silence is counted in ticks, which a pause of this process does not advance.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use proto::peer::{Frame, Kind, Lane as LaneKind};

use super::peers::Shared;
use super::remote::Peer;
use super::{KEEPALIVE_TIMEOUT, PING_INTERVAL, SILENT_AFTER};

/// A control lane without a response for this long is pinged, even if the peer's own lanes are busy.
const DIRECTION_PING_INTERVAL: Duration = Duration::from_millis(450);
/// A peer that responds, but sends nothing on its own lanes for this long, cannot reach this node.
const ONE_WAY_AFTER: Duration = Duration::from_millis(2000);

/// How long one direction has been silent.
#[derive(Default)]
pub(super) struct Silence {
    ticks: AtomicU32,
}

impl Silence {
    pub(super) fn reset(&self) {
        self.ticks.store(0, Ordering::Relaxed);
    }

    fn tick(&self) {
        self.ticks.fetch_add(1, Ordering::Relaxed);
    }

    fn duration(&self) -> Duration {
        PING_INTERVAL * self.ticks.load(Ordering::Relaxed)
    }
}

/// Whether this node reaches the peer, but the peer does not reach this node.
pub(super) fn is_one_way(peer: &Peer) -> bool {
    peer.incoming_silence.duration() > ONE_WAY_AFTER
}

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
            check(&peer);
        }
    }
}

fn check(peer: &Peer) {
    let Some(link) = peer.lane(LaneKind::Control).link() else {
        peer.outgoing_silence.reset();
        peer.incoming_silence.reset();
        return;
    };
    peer.outgoing_silence.tick();
    let unanswered = peer.outgoing_silence.duration();
    if unanswered > SILENT_AFTER {
        peer.incoming_silence.reset();
    } else {
        peer.incoming_silence.tick();
    }
    let idle = peer.detector.since_last_contact().unwrap_or_default();
    if idle.max(unanswered) > KEEPALIVE_TIMEOUT {
        peer.resets.send_modify(|resets| *resets += 1);
    } else if (idle >= PING_INTERVAL || unanswered >= DIRECTION_PING_INTERVAL) && link.outbox.len() == 0 {
        // The response counts as contact without a waiter. A failure to enqueue shows up as continued
        // silence.
        let _ = link.send_one_way(Frame {
            id: u64::MAX,
            kind: Kind::Ping as i32,
            ..Frame::default()
        });
    }
}
