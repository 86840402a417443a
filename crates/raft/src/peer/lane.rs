//! Keeps one outgoing lane connected and reads its responses.
//!
//! The control lane connects first and is the only source of evidence for the failure detector. The other
//! lanes connect only while it is up. After losing its connection, the control lane retries rapidly for a
//! short time, so that a dead process is detected within milliseconds, and then backs off exponentially.
//!
//! Invariant: however a connection ends, every request pending on it fails, as not sent or as unknown.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::RwLock;
use proto::peer::{Frame, Kind, Lane as LaneKind};
use types::BootId;

use super::connection::{self, Established, OpenError};
use super::detector::ConnectionState;
use super::handshake::RefusalKind;
use super::peers::Shared;
use super::remote::Peer;
use super::request::Link;
use super::transport;
use super::{BACKOFF_MAX, BACKOFF_MIN, DRAIN_TIMEOUT, PROBE_DURATION, PROBE_INTERVAL};
use crate::RequestError;

/// Interval at which a draining connection checks for pending requests.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The current connection of one lane to one peer.
#[derive(Default)]
pub struct Lane {
    link: RwLock<Option<Arc<Link>>>,
}

impl Lane {
    /// The connection, if there is one.
    pub fn link(&self) -> Option<Arc<Link>> {
        self.link.read().clone()
    }

    /// The connection, or a "not sent" error if there is none.
    pub fn connected(&self, peer: &Peer) -> Result<Arc<Link>, RequestError> {
        self.link()
            .ok_or_else(|| RequestError::NotSent(format!("node {} is not connected", peer.node)))
    }
}

/// Publishes a connection on its lane. Dropping it fails all pending requests.
struct LinkGuard<'a> {
    lane: &'a Lane,
    link: Arc<Link>,
    reason: String,
}

impl<'a> LinkGuard<'a> {
    fn new(lane: &'a Lane, link: Arc<Link>) -> LinkGuard<'a> {
        *lane.link.write() = Some(link.clone());
        LinkGuard {
            lane,
            link,
            reason: "the lane was closed".into(),
        }
    }
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        *self.lane.link.write() = None;
        self.link.close(&self.reason);
    }
}

/// The reconnection backoff.
struct Backoff {
    delays: proto::Backoff,
    /// Remaining time of rapid retries after a lost connection.
    probing: Duration,
}

impl Backoff {
    fn new() -> Backoff {
        Backoff {
            delays: proto::Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            probing: Duration::ZERO,
        }
    }

    fn next(&mut self, shared: &Shared) -> Duration {
        if self.probing > Duration::ZERO {
            self.probing = self.probing.saturating_sub(PROBE_INTERVAL);
            return PROBE_INTERVAL;
        }
        self.delays.next_delay_with(shared.env.rng.next_u64())
    }
}

/// Why a connection ended.
enum Disconnect {
    /// The connection failed, or the peer closed it.
    Lost(String),
    /// This node closed it because the peer was unresponsive for too long.
    KeepaliveTimeout,
    /// The peer's address changed.
    AddressChanged,
    /// This node closed it in order to replace it, for example with one that uses a new certificate.
    Stale,
}

/// Keeps the lane connected until the peer is removed or this node stops.
pub async fn run(shared: Arc<Shared>, peer: Arc<Peer>, lane: LaneKind) {
    tokio::select! {
        () = shared.stop.cancelled() => {}
        () = peer.removed.cancelled() => {}
        () = keep_connected(&shared, &peer, lane) => {}
    }
}

async fn keep_connected(shared: &Shared, peer: &Peer, lane: LaneKind) {
    let control = lane == LaneKind::Control;
    let mut backoff = Backoff::new();
    let mut address = peer.watch_address();
    loop {
        if !control {
            let mut state = peer.detector.watch();
            // This cannot fail: the peer owns the sender.
            let _ = state
                .wait_for(|state| matches!(state, ConnectionState::Connected(_)))
                .await;
        }
        address.mark_unchanged();
        match connection::open(shared, peer, lane).await {
            Ok(established) => {
                backoff = Backoff::new();
                let end = use_connection(shared, peer, lane, established).await;
                if control {
                    report_disconnect(shared, peer, &end);
                    backoff.probing = PROBE_DURATION;
                }
            }
            Err(error) => report_open_error(shared, peer, lane, error),
        }
        if matches!(peer.detector.connection_state(), ConnectionState::Dead(_)) {
            backoff.probing = Duration::ZERO;
        }
        let wait = backoff.next(shared);
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            _ = address.changed() => { backoff = Backoff::new(); }
            () = peer.reconnect.notified(), if control => { backoff = Backoff::new(); }
        }
    }
}

fn report_disconnect(shared: &Shared, peer: &Peer, end: &Disconnect) {
    match end {
        Disconnect::Lost(reason) => peer.detector.lost(reason),
        Disconnect::KeepaliveTimeout => peer.detector.lost("keepalive timeout"),
        Disconnect::AddressChanged => peer.detector.address_changed(),
        Disconnect::Stale => return peer.detector.lost("replacing a stale connection"),
    }
    shared.counters.count_lost();
}

async fn use_connection(
    shared: &Shared,
    peer: &Peer,
    lane: LaneKind,
    mut established: Established,
) -> Disconnect {
    let mut address = peer.watch_address();
    let mut resets = peer.resets.subscribe();
    let mut installed = LinkGuard::new(peer.lane(lane), established.link.clone());
    if lane == LaneKind::Control {
        peer.detector
            .connected(BootId(established.hello.boot_id), established.hello.version);
        peer.accepted_us();
        peer.outgoing_silence.reset();
        tracing::info!(node = %peer.node, address = peer.address(), boot = established.hello.boot_id, "peer connected");
    }
    let link = established.link.clone();
    let end = loop {
        tokio::select! {
            message = established.inbound.next() => match message {
                Some(Ok(message)) => {
                    peer.detector.record_contact();
                    shared.clock.observe(peer.node, &message);
                    shared.counters.count_in(message.frames.len());
                    handle_frames(peer, &link, lane, message.frames);
                }
                None => break Disconnect::Lost("closed by the peer".into()),
                Some(Err(status)) if transport::is_stale(&status) => {
                    // Raft repeats its own messages, and a pause in heartbeats would cause elections.
                    if lane == LaneKind::Request {
                        drain(shared, peer, lane, &mut established).await;
                    }
                    break Disconnect::Stale;
                }
                Some(Err(status)) => break Disconnect::Lost(transport::reason(&status)),
            },
            _ = resets.changed() => break Disconnect::KeepaliveTimeout,
            _ = address.changed() => break Disconnect::AddressChanged,
        }
    };
    installed.reason = match &end {
        Disconnect::Lost(reason) => format!("connection to node {} lost: {reason}", peer.node),
        Disconnect::KeepaliveTimeout => format!("connection to node {} closed: keepalive timeout", peer.node),
        Disconnect::AddressChanged => format!("the address of node {} changed", peer.node),
        Disconnect::Stale => format!("the connection to node {} was replaced", peer.node),
    };
    if lane == LaneKind::Control && !matches!(end, Disconnect::Stale) {
        // Log only the loss, not each failed attempt to reconnect.
        tracing::warn!(node = %peer.node, why = installed.reason, "peer disconnected");
    }
    end
}

/// Withdraws a connection, so that new requests fail as not sent, and receives the responses that are still due.
async fn drain(shared: &Shared, peer: &Peer, lane: LaneKind, established: &mut Established) {
    *peer.lane(lane).link.write() = None;
    let responses = async {
        while established.link.has_pending_calls() {
            // A request that its caller abandons leaves without a message.
            match tokio::time::timeout(DRAIN_POLL_INTERVAL, established.inbound.next()).await {
                Ok(Some(Ok(message))) => {
                    peer.detector.record_contact();
                    shared.clock.observe(peer.node, &message);
                    shared.counters.count_in(message.frames.len());
                    established.link.deliver(message.frames);
                }
                Ok(_closed) => break,
                Err(_elapsed) => {}
            }
        }
    };
    let _closed_anyway = tokio::time::timeout(DRAIN_TIMEOUT, responses).await;
}

fn handle_frames(peer: &Peer, link: &Link, lane: LaneKind, frames: Vec<Frame>) {
    if lane == LaneKind::Control {
        peer.outgoing_silence.reset();
        if frames.iter().any(|frame| frame.kind == Kind::Goodbye as i32) {
            peer.detector.record_graceful_shutdown();
        }
    }
    link.deliver(frames);
}

fn report_open_error(shared: &Shared, peer: &Peer, lane: LaneKind, error: OpenError) {
    let control = lane == LaneKind::Control;
    match error {
        OpenError::Connect(error) if control && error.kind() == io::ErrorKind::ConnectionRefused => {
            peer.detector.refused(&error.to_string());
        }
        OpenError::Connect(error) => peer.detector.unreachable(&error.to_string()),
        OpenError::Handshake(reason) => peer.detector.unreachable(&reason),
        OpenError::RefusedByPeer(refusal) => shared.handle_peer_refusal(peer, refusal),
        OpenError::RefusedLocally(refusal) => {
            // Reaching this node at a peer's address is only a wrong address, so it is not counted.
            if refusal.kind != RefusalKind::Myself {
                shared.counters.count_refusal();
            }
            shared.record_refusal(peer.node, &peer.address(), &refusal, "refused here");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::super::PeerState;
    use super::super::handshake::Refusal;
    use super::super::peers::tests::node;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_with_jitter_up_to_maximum() {
        let (_, peers) = node(&[2]);
        let shared = peers.service().0;
        let mut backoff = Backoff::new();
        backoff.probing = PROBE_DURATION;
        let probes = PROBE_DURATION.as_millis() / PROBE_INTERVAL.as_millis();
        for _ in 0..probes {
            assert_eq!(backoff.next(&shared), PROBE_INTERVAL);
        }
        for ms in [15, 30, 60, 120, 240, 480] {
            let limit = Duration::from_millis(ms);
            let wait = backoff.next(&shared);
            assert!((limit / 2..=limit).contains(&wait), "{wait:?} of {ms} ms");
        }
        let waits: Vec<Duration> = (0..100).map(|_| backoff.next(&shared)).collect();
        let bounds = BACKOFF_MAX / 2..=BACKOFF_MAX;
        assert!(waits.iter().all(|wait| bounds.contains(wait)), "{waits:?}");
        assert!(waits.iter().any(|wait| *wait > BACKOFF_MAX * 3 / 4), "{waits:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_refused_control_connection_is_evidence() {
        for (lane, kind, state) in [
            (LaneKind::Control, ErrorKind::TimedOut, PeerState::Alive),
            (LaneKind::Log, ErrorKind::ConnectionRefused, PeerState::Alive),
            (LaneKind::Control, ErrorKind::ConnectionRefused, PeerState::Dead),
        ] {
            let (_, peers) = node(&[2]);
            let shared = peers.service().0;
            let peer = peers.service().0.all().remove(0);
            peer.detector.connected(BootId(1), 1);
            report_disconnect(&shared, &peer, &Disconnect::Lost("reset".into()));
            report_open_error(&shared, &peer, lane, OpenError::Connect(kind.into()));
            assert_eq!(peers.status()[0].state, state, "{lane:?} {kind:?}");
            assert_eq!(peers.stats().connections_lost, 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn self_connection_is_reported_but_not_counted() {
        let (_, peers) = node(&[2]);
        let shared = peers.service().0;
        let peer = peers.service().0.all().remove(0);
        for (kind, refusals) in [(RefusalKind::Myself, 0), (RefusalKind::WrongNode, 1)] {
            let text = format!("{kind:?}");
            let refusal = Refusal {
                kind,
                text: text.clone(),
            };
            report_open_error(
                &shared,
                &peer,
                LaneKind::Control,
                OpenError::RefusedLocally(refusal),
            );
            assert_eq!(peers.stats().refusals, refusals);
            let reported = peers.status().remove(0).refusal.unwrap_or_default();
            assert!(reported.contains(&text), "{reported}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn counts_frames_and_messages() {
        let (_, peers) = node(&[2]);
        let counters = &peers.service().0.counters;
        for frames in [3, 0] {
            counters.count_in(frames);
            counters.count_out(frames + 1);
        }
        let stats = peers.stats();
        assert_eq!((stats.messages_in, stats.frames_in), (2, 3));
        assert_eq!((stats.messages_out, stats.replies_out), (2, 5));
    }
}
