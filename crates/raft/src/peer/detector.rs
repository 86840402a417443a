//! The failure detector for one peer, shared by all groups.
//!
//! A timeout cannot tell a dead process from a slow or partitioned one. A dead process on a live host leaves
//! stronger evidence: its connections are reset, and new ones are refused. The detector follows the control
//! connection and publishes that evidence, which triggers quick elections.
//!
//! ```text
//! Never --handshake--> Connected --connection lost--> Lost --connection refused--> Dead
//! ```
//!
//! A successful handshake leads to `Connected` from any state, and an address change leads back to `Never`.
//!
//! Invariants:
//!
//! - Silence alone never marks a peer as dead.
//! - Evidence names one boot of the peer, so it never applies to a restarted process.
//! - Evidence is not proof, since a firewall rule looks the same. Safety must not depend on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use env::Clock;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use types::{BootId, NodeId};

use super::SILENT_AFTER;

/// Evidence that a peer's process has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadEvidence {
    /// The peer.
    pub node: NodeId,
    /// The process that exited.
    pub boot: BootId,
    /// Whether it had announced a graceful shutdown.
    pub planned: bool,
}

/// The observed state of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// It has sent something recently.
    Alive,
    /// It has sent nothing recently, but is not known to be dead: it is paused, partitioned, or was never
    /// reached.
    Silent,
    /// Its process appears to have exited.
    Dead,
}

impl std::fmt::Display for PeerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            PeerState::Alive => "alive",
            PeerState::Silent => "silent",
            PeerState::Dead => "dead",
        })
    }
}

/// The status of a peer, as shown by `holdfast node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// The address at which it is dialed.
    pub address: String,
    /// Its observed state.
    pub state: PeerState,
    /// The boot id from the last handshake, or 0 if there was none.
    pub boot: BootId,
    /// The highest cluster version that it supports, or 0 if unknown.
    pub version: u32,
    /// Milliseconds since anything was last received from it.
    pub last_contact_age_ms: Option<u64>,
    /// Like `last_contact_age_ms`, but since this node began to expect messages if there has been none.
    pub silent_ms: u64,
    /// For how many milliseconds it has been seen to send messages while this node cannot connect to it. Usually 0.
    pub one_way_ms: u64,
    /// Why it is considered silent or dead. Empty if it is alive.
    pub suspicion: String,
    /// Number of quick election rounds that its suspected failures triggered.
    pub quick_elections: u64,
    /// Total number of groups in those rounds.
    pub quick_groups: u64,
    /// The last handshake rejection, in either direction.
    pub refusal: Option<String>,
}

/// The state of the control connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// Not connected since startup or since the peer's address changed.
    Never,
    /// Connected to this boot of the peer.
    Connected(BootId),
    /// The connection was lost, and no reconnection attempt has been conclusive yet.
    Lost(BootId),
    /// The connection was lost, and reconnecting was refused.
    Dead(BootId),
}

#[derive(Default)]
struct Diagnostics {
    shutdown_announced: bool,
    lost_reason: String,
    connect_error: String,
    dead_since_ms: u64,
    /// When the link was first seen to work only from the peer.
    one_way_since_ms: Option<u64>,
    version: u32,
    refusal: Option<String>,
}

/// The failure detector for one peer.
pub struct FailureDetector {
    node: NodeId,
    clock: Arc<dyn Clock>,
    created_ms: u64,
    /// Time of the last contact in milliseconds, plus one. 0 means never.
    last_contact_ms: AtomicU64,
    connection_state: watch::Sender<ConnectionState>,
    diagnostics: Mutex<Diagnostics>,
    events: broadcast::Sender<DeadEvidence>,
    quick_rounds: AtomicU64,
    quick_groups: AtomicU64,
}

impl FailureDetector {
    /// Creates a detector that publishes evidence of failures on `events`.
    pub fn new(
        node: NodeId,
        clock: Arc<dyn Clock>,
        events: broadcast::Sender<DeadEvidence>,
    ) -> FailureDetector {
        FailureDetector {
            node,
            created_ms: clock.now_ms(),
            clock,
            last_contact_ms: AtomicU64::new(0),
            connection_state: watch::Sender::new(ConnectionState::Never),
            diagnostics: Mutex::default(),
            events,
            quick_rounds: AtomicU64::new(0),
            quick_groups: AtomicU64::new(0),
        }
    }

    /// Records that something was received from the peer.
    pub fn record_contact(&self) {
        self.last_contact_ms
            .store(self.clock.now_ms() + 1, Ordering::Relaxed);
    }

    /// Time since anything was last received, or `None` if nothing ever was.
    pub fn since_last_contact(&self) -> Option<Duration> {
        match self.last_contact_ms.load(Ordering::Relaxed) {
            0 => None,
            at_ms => Some(Duration::from_millis(
                (self.clock.now_ms() + 1).saturating_sub(at_ms),
            )),
        }
    }

    /// The current connection state.
    pub fn connection_state(&self) -> ConnectionState {
        *self.connection_state.borrow()
    }

    /// Subscribes to changes of the connection state.
    pub fn watch(&self) -> watch::Receiver<ConnectionState> {
        self.connection_state.subscribe()
    }

    /// Records a successful handshake on the control lane, which clears any suspicion.
    pub fn connected(&self, boot: BootId, version: u32) {
        self.record_contact();
        *self.diagnostics.lock() = Diagnostics {
            version,
            ..Diagnostics::default()
        };
        self.connection_state
            .send_replace(ConnectionState::Connected(boot));
    }

    /// Records the loss of the control connection.
    pub fn lost(&self, reason: &str) {
        self.diagnostics.lock().lost_reason = reason.to_owned();
        self.connection_state.send_modify(|state| {
            if let ConnectionState::Connected(boot) = *state {
                *state = ConnectionState::Lost(boot);
            }
        });
    }

    /// Records an address change. Events at the old address no longer count as evidence.
    pub fn address_changed(&self) {
        self.connection_state.send_replace(ConnectionState::Never);
    }

    /// Records a failed connection attempt that is not evidence of a dead process.
    pub fn unreachable(&self, reason: &str) {
        self.diagnostics.lock().connect_error = reason.to_owned();
    }

    /// Records a refused connection. If the connection had been lost before, this marks the peer as dead.
    pub fn refused(&self, reason: &str) {
        let mut dead = None;
        let planned = {
            let mut notes = self.diagnostics.lock();
            notes.connect_error = reason.to_owned();
            notes.shutdown_announced
        };
        self.connection_state.send_if_modified(|state| match *state {
            ConnectionState::Lost(boot) => {
                *state = ConnectionState::Dead(boot);
                dead = Some(boot);
                true
            }
            ConnectionState::Never | ConnectionState::Connected(_) | ConnectionState::Dead(_) => false,
        });
        if let Some(boot) = dead {
            self.diagnostics.lock().dead_since_ms = self.clock.now_ms();
            tracing::warn!(node = %self.node, boot = boot.0, planned, why = reason, "peer process appears to have exited");
            // There may be no subscribers.
            let _ = self.events.send(DeadEvidence {
                node: self.node,
                boot,
                planned,
            });
        }
    }

    /// Records that the peer announced a graceful shutdown.
    pub fn record_graceful_shutdown(&self) {
        self.diagnostics.lock().shutdown_announced = true;
    }

    /// Records a handshake rejection, in either direction.
    pub fn refusal(&self, text: &str) {
        self.diagnostics.lock().refusal = Some(text.to_owned());
    }

    /// Whether this detector considers that boot of the peer dead. Waits up to `limit` for evidence.
    pub async fn confirms_dead(&self, boot: BootId, limit: Duration) -> bool {
        let mut state = self.watch();
        let decided = state.wait_for(|state| match state {
            ConnectionState::Dead(dead) => *dead == boot,
            ConnectionState::Never | ConnectionState::Connected(_) | ConnectionState::Lost(_) => false,
        });
        matches!(tokio::time::timeout(limit, decided).await, Ok(Ok(_)))
    }

    /// Counts a round of quick elections that covers `groups` groups.
    pub fn count_quick_elections(&self, groups: u64) {
        self.quick_rounds.fetch_add(1, Ordering::Relaxed);
        self.quick_groups.fetch_add(groups, Ordering::Relaxed);
    }

    fn suspicion(&self, state: PeerState, notes: &Diagnostics) -> String {
        match (state, self.connection_state()) {
            (PeerState::Alive, _) => String::new(),
            (PeerState::Dead, _) => {
                let ago = self.clock.now_ms().saturating_sub(notes.dead_since_ms);
                let exit_reason = if notes.shutdown_announced {
                    "shut down gracefully"
                } else {
                    "process exited"
                };
                format!(
                    "{exit_reason} {ago} ms ago: connection lost ({}), then {}",
                    notes.lost_reason, notes.connect_error
                )
            }
            (PeerState::Silent, ConnectionState::Never) if notes.connect_error.is_empty() => {
                "never connected".into()
            }
            (PeerState::Silent, ConnectionState::Never) => format!("cannot connect: {}", notes.connect_error),
            (PeerState::Silent, ConnectionState::Connected(_)) => "connected, but not responding".into(),
            (PeerState::Silent, ConnectionState::Lost(_)) => {
                format!("connection lost ({}), {}", notes.lost_reason, notes.connect_error)
            }
            (PeerState::Silent, ConnectionState::Dead(_)) => notes.connect_error.clone(),
        }
    }

    /// Builds the status that is shown to operators.
    pub fn status(&self, address: String) -> PeerStatus {
        let idle = self.since_last_contact();
        let state = match self.connection_state() {
            ConnectionState::Dead(_) => PeerState::Dead,
            ConnectionState::Never | ConnectionState::Connected(_) | ConnectionState::Lost(_) => match idle {
                Some(idle) if idle <= SILENT_AFTER => PeerState::Alive,
                Some(_) | None => PeerState::Silent,
            },
        };
        let boot = match self.connection_state() {
            ConnectionState::Never => BootId(0),
            ConnectionState::Connected(boot) | ConnectionState::Lost(boot) | ConnectionState::Dead(boot) => {
                boot
            }
        };
        let now_ms = self.clock.now_ms();
        let is_one_way = idle.is_some_and(|idle| idle <= SILENT_AFTER)
            && !matches!(self.connection_state(), ConnectionState::Connected(_));
        let mut notes = self.diagnostics.lock();
        notes.one_way_since_ms = notes.one_way_since_ms.or(Some(now_ms)).filter(|_| is_one_way);
        let last_contact_age_ms = idle.map(|idle| idle.as_millis() as u64);
        PeerStatus {
            node: self.node,
            address,
            state,
            boot,
            version: notes.version,
            last_contact_age_ms,
            silent_ms: last_contact_age_ms
                .unwrap_or_else(|| self.clock.now_ms().saturating_sub(self.created_ms)),
            one_way_ms: notes
                .one_way_since_ms
                .map_or(0, |since_ms| now_ms.saturating_sub(since_ms)),
            suspicion: self.suspicion(state, &notes),
            quick_elections: self.quick_rounds.load(Ordering::Relaxed),
            quick_groups: self.quick_groups.load(Ordering::Relaxed),
            refusal: notes.refusal.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct FakeClock(AtomicU64);

    impl Clock for FakeClock {
        fn now(&self) -> Duration {
            Duration::from_millis(self.0.load(Ordering::Relaxed))
        }

        fn wall_ms(&self) -> u64 {
            0
        }
    }

    fn new_detector() -> (Arc<FakeClock>, FailureDetector, broadcast::Receiver<DeadEvidence>) {
        let clock = Arc::new(FakeClock::default());
        let events = broadcast::Sender::new(4);
        let receiver = events.subscribe();
        (
            clock.clone(),
            FailureDetector::new(NodeId(2), clock, events),
            receiver,
        )
    }

    /// The peer's state, the time since the last contact, and the suspicion text.
    fn summary(health: &FailureDetector) -> (PeerState, Option<u64>, String) {
        let status = health.status("a:1".into());
        (status.state, status.last_contact_age_ms, status.suspicion)
    }

    #[test]
    fn peer_is_silent_before_first_contact_and_after_timeout() {
        let (clock, health, _) = new_detector();
        assert_eq!(
            summary(&health),
            (PeerState::Silent, None, "never connected".into())
        );
        health.unreachable("no route");
        let text = "cannot connect: no route";
        assert_eq!(summary(&health), (PeerState::Silent, None, text.into()));
        health.connected(BootId(5), 3);
        let status = health.status("a:1".into());
        assert_eq!((status.boot, status.version), (BootId(5), 3));
        for (ms, state, text) in [
            (0, PeerState::Alive, ""),
            (1000, PeerState::Alive, ""),
            (1001, PeerState::Silent, "connected, but not responding"),
        ] {
            clock.0.store(ms, Ordering::Relaxed);
            assert_eq!(summary(&health), (state, Some(ms), text.into()));
        }
        health.record_contact();
        assert_eq!(summary(&health), (PeerState::Alive, Some(0), String::new()));
    }

    #[test]
    fn only_refusal_after_lost_connection_marks_peer_dead() {
        let (clock, health, mut deaths) = new_detector();
        health.refused("refused");
        health.connected(BootId(5), 1);
        health.refused("refused");
        health.lost("reset");
        health.address_changed();
        health.refused("refused");
        assert!(
            deaths.try_recv().is_err(),
            "no evidence without a lost connection to the current address"
        );
        health.connected(BootId(6), 1);
        health.record_graceful_shutdown();
        health.lost("reset");
        health.refused("refused");
        let evidence = DeadEvidence {
            node: NodeId(2),
            boot: BootId(6),
            planned: true,
        };
        assert_eq!(deaths.try_recv(), Ok(evidence));
        clock.0.store(70, Ordering::Relaxed);
        let text = "shut down gracefully 70 ms ago: connection lost (reset), then refused";
        assert_eq!(summary(&health), (PeerState::Dead, Some(70), text.into()));
        health.connected(BootId(7), 1);
        assert_eq!(summary(&health).0, PeerState::Alive);
    }

    #[test]
    fn status_reports_quick_elections_and_last_refusal() {
        let (_, health, _) = new_detector();
        health.count_quick_elections(3);
        health.count_quick_elections(4);
        health.refusal("wrong node");
        let status = health.status("a:1".into());
        assert_eq!((status.quick_elections, status.quick_groups), (2, 7));
        assert_eq!(status.refusal.as_deref(), Some("wrong node"));
    }
}
