//! The peer transport: persistent connections to the other nodes, with a handshake and a failure detector per
//! peer.
//!
//! All groups share the connections between two nodes. To avoid head-of-line blocking, traffic is split into
//! four lanes. Each lane is one TCP connection with one bidirectional gRPC stream, whose messages are batches
//! of frames. Requests flow to the peer and responses flow back, matched by frame id.
//!
//! ```text
//! this node --control--> peer     votes, heartbeats, leadership transfers, pings
//!           --log------> peer     appends
//!           --request--> peer     forwarded commands, queries, watches
//!           --bulk-----> peer     checkpoints
//! ```
//!
//! The peer opens four lanes of its own in the other direction.
//!
//! Invariants:
//!
//! - A request is sent at most once, and its error tells "not sent" from "outcome unknown".
//! - A request never waits for a connection. Without one, it fails as not sent.
//! - Every queue is bounded, and traffic on one lane never waits for traffic on another.

use std::time::Duration;

mod cluster_clock;
mod connection;
mod counters;
mod detector;
mod frames;
mod handshake;
mod incoming;
mod lane;
mod peers;
mod pings;
mod remote;
mod request;
mod service;
mod stream;
mod transport;

pub use cluster_clock::{ClusterClock, WitnessedTime};
pub use counters::PeersStats;
pub use detector::{DeadEvidence, FailureDetector, PeerState, PeerStatus};
pub use frames::{frame, reply_frame};
pub use handshake::{
    KnownPeer, LastAccepted, LocalIdentity, MapEntry, Refusal, RefusalKind, check_cluster, check_node,
};
pub use peers::{ForeignPeer, Peers, PeersConfig};
pub use request::Reply;
pub use service::{FrameHandler, PeerService};
pub use transport::{GrpcTransport, InboundStream, LaneTransport, OutboundStream, TransportError};

/// Timeout for establishing a TCP connection to a peer.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// Timeout for the peer's hello on a new connection.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1000);
/// Maximum wait for the pending responses on a stale request lane, such as one with a replaced certificate.
pub const DRAIN_TIMEOUT: Duration = Duration::from_millis(4000);
/// Interval between reconnection attempts right after the control connection is lost.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// How long reconnection is attempted at [`PROBE_INTERVAL`] before the normal backoff applies.
pub const PROBE_DURATION: Duration = Duration::from_millis(50);
/// Initial reconnection delay. It doubles up to [`BACKOFF_MAX`], with jitter.
pub const BACKOFF_MIN: Duration = Duration::from_millis(15);
/// Maximum reconnection delay.
pub const BACKOFF_MAX: Duration = Duration::from_millis(750);
/// A peer that has sent nothing for this long is pinged.
pub const PING_INTERVAL: Duration = Duration::from_millis(150);
/// A peer that has sent nothing for this long is reported as silent.
pub const SILENT_AFTER: Duration = Duration::from_millis(1000);
/// Connections to a peer that has not responded for this long are reopened, so that a healed network is used
/// immediately rather than after TCP's next retransmission.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(2500);
/// During a handshake, another process with the same node id counts as alive if it was active this recently.
pub const IN_USE_WITHIN: Duration = Duration::from_millis(1000);
/// The process exits if a peer reports for this long that its node id is in use by another process.
pub const IN_USE_FATAL_AFTER: Duration = Duration::from_millis(3000);
/// Maximum size of a gRPC message on a lane.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum size of a frame body.
pub const FRAME_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Number of queued bytes at which a lane rejects further requests.
pub const LANE_QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// HTTP/2 receive window of a lane.
pub const LANE_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum size of an HTTP/2 frame on a lane. Each frame is a system call, and the default is 16 KiB.
pub const LANE_HTTP2_FRAME_BYTES: u32 = 256 << 10;
/// Flow control window of one response stream.
pub const STREAM_WINDOW_BYTES: i64 = 1024 * 1024;

#[cfg(test)]
pub(crate) mod tests;
