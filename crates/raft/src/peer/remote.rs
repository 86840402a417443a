//! One peer: its identity, its address, and its lanes in both directions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use proto::peer::{Hello, Lane as LaneKind};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use types::{Incarnation, NodeId};

use super::IN_USE_WITHIN;
use super::detector::{ConnectionState, FailureDetector};
use super::handshake::{self, KnownPeer, LastAccepted, MapEntry, Refusal, RefusalKind};
use super::incoming::IncomingLanes;
use super::lane::Lane;
use super::peers::Shared;
use super::pings::Silence;

/// The connections and state of one peer.
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) detector: Arc<FailureDetector>,
    /// Signals the control lane to reconnect immediately.
    pub(super) reconnect: Notify,
    /// Incremented to drop all outgoing connections.
    pub(super) resets: watch::Sender<u64>,
    /// Cancelled when the peer is removed from the cluster map.
    pub(super) removed: CancellationToken,
    incarnation: AtomicU64,
    boots: AtomicU64,
    address: watch::Sender<String>,
    lanes: [Lane; 4],
    pub(super) incoming: Mutex<IncomingLanes>,
    /// Since the last response on the outgoing control lane.
    pub(super) outgoing_silence: Silence,
    /// Since the last message on an incoming lane, counted only while the peer responds.
    pub(super) incoming_silence: Silence,
    /// Local time, plus one, since which this peer has reported our node id as in use. 0 if it has not.
    pub(super) in_use_since_ms: AtomicU64,
    pub(super) reports_foreign_cluster: AtomicBool,
}

impl Peer {
    pub(super) fn new(shared: &Shared, known: KnownPeer) -> Peer {
        let clock = shared.env.clock.clone();
        Peer {
            node: known.node,
            detector: Arc::new(FailureDetector::new(known.node, clock, shared.events.clone())),
            reconnect: Notify::new(),
            resets: watch::Sender::new(0),
            removed: CancellationToken::new(),
            incarnation: AtomicU64::new(known.incarnation.0),
            boots: AtomicU64::new(known.boots),
            address: watch::Sender::new(known.address),
            lanes: std::array::from_fn(|_| Lane::default()),
            incoming: Mutex::default(),
            outgoing_silence: Silence::default(),
            incoming_silence: Silence::default(),
            in_use_since_ms: AtomicU64::new(0),
            reports_foreign_cluster: AtomicBool::new(false),
        }
    }

    pub(super) fn update(&self, known: KnownPeer) {
        self.incarnation.store(known.incarnation.0, Ordering::Relaxed);
        self.boots.store(known.boots, Ordering::Relaxed);
        // The map learns of a restart only once there is a quorum. Until then the handshake is newer.
        let arrivals = self.incoming.lock();
        if arrivals.boots <= known.boots || arrivals.address.is_empty() {
            self.set_address(&known.address);
        }
    }

    fn set_address(&self, address: &str) -> bool {
        self.address.send_if_modified(|old| {
            let changed = old != address;
            address.clone_into(old);
            changed
        })
    }

    /// Records an accepted hello, and adopts its address if the process is newer than the cluster map knows.
    fn record_hello(&self, hello: &Hello, arrivals: &mut IncomingLanes) {
        arrivals.record_hello(hello);
        let is_newer = hello.boots > self.boots.load(Ordering::Relaxed);
        if is_newer && !hello.peer_address.is_empty() && self.set_address(&hello.peer_address) {
            tracing::info!(node = %self.node, address = hello.peer_address, "peer has a new address");
        }
    }

    pub(super) fn address(&self) -> String {
        self.address.borrow().clone()
    }

    pub(super) fn watch_address(&self) -> watch::Receiver<String> {
        self.address.subscribe()
    }

    pub(super) fn lane(&self, kind: LaneKind) -> &Lane {
        &self.lanes[kind as usize]
    }

    /// Records that the peer accepted our hello.
    pub(super) fn accepted_us(&self) {
        self.in_use_since_ms.store(0, Ordering::Relaxed);
        self.reports_foreign_cluster.store(false, Ordering::Relaxed);
    }

    fn check(&self, hello: &Hello, arrivals: &IncomingLanes) -> Result<(), Refusal> {
        let recent = self
            .detector
            .since_last_contact()
            .is_some_and(|idle| idle <= IN_USE_WITHIN);
        let connected = self.detector.connection_state() == ConnectionState::Connected(arrivals.boot);
        let last = LastAccepted {
            boot: arrivals.boot,
            boots: arrivals.boots,
            min_boots: self.boots.load(Ordering::Relaxed),
            address: arrivals.address.clone(),
            live: recent && (connected || !arrivals.lanes.is_empty()),
        };
        let incarnation = Incarnation(self.incarnation.load(Ordering::Relaxed));
        handshake::check_node(
            hello,
            MapEntry::Member(incarnation, &self.address.borrow()),
            &last,
        )
    }

    /// Checks and records the hello that the process at this peer's address responded with.
    pub(super) fn accept_response_hello(&self, hello: &Hello) -> Result<(), Refusal> {
        let mut arrivals = self.incoming.lock();
        if hello.node_id != self.node.0 {
            let text = format!(
                "wrong node: node {} responded at the address of node {}",
                hello.node_id, self.node
            );
            return Err(Refusal {
                kind: RefusalKind::WrongNode,
                text,
            });
        }
        self.check(hello, &arrivals)?;
        self.record_hello(hello, &mut arrivals);
        Ok(())
    }

    pub(super) fn admit(self: &Arc<Self>, hello: &Hello, lane: LaneKind) -> Result<IncomingLane, Refusal> {
        let mut arrivals = self.incoming.lock();
        self.check(hello, &arrivals)?;
        self.record_hello(hello, &mut arrivals);
        arrivals.next += 1;
        let number = arrivals.next;
        let replaced = CancellationToken::new();
        if let Some((_, old)) = arrivals.lanes.insert(lane as i32, (number, replaced.clone())) {
            old.cancel();
        }
        drop(arrivals);
        self.detector.record_contact();
        if lane == LaneKind::Control && self.lane(LaneKind::Control).link().is_none() {
            self.reconnect.notify_one();
        }
        Ok(IncomingLane {
            peer: self.clone(),
            lane: lane as i32,
            number,
            replaced,
        })
    }

    pub(super) fn close_incoming(&self) {
        for (_, token) in std::mem::take(&mut self.incoming.lock().lanes).into_values() {
            token.cancel();
        }
    }
}

/// An admitted incoming lane. It is unregistered on drop.
pub(super) struct IncomingLane {
    pub(super) peer: Arc<Peer>,
    /// Cancelled when a newer connection replaces this one or the peer is removed.
    pub(super) replaced: CancellationToken,
    lane: i32,
    number: u64,
}

impl IncomingLane {
    pub(super) fn node(&self) -> NodeId {
        self.peer.node
    }
}

impl Drop for IncomingLane {
    fn drop(&mut self) {
        let mut arrivals = self.peer.incoming.lock();
        if arrivals
            .lanes
            .get(&self.lane)
            .is_some_and(|(number, _)| *number == self.number)
        {
            arrivals.lanes.remove(&self.lane);
        }
    }
}
