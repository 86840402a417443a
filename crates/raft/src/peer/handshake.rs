//! The handshake that opens every lane: both ends send a hello and check the other's by the same rules.
//!
//! Raft is safe only if a node keeps the votes and entries that it has acknowledged. A data directory that
//! was wiped, copied or restored breaks that assumption, so a hello carries more than the cluster and node
//! ids:
//!
//! - The incarnation identifies the data directory. A mismatch means a wiped directory or a reused node id.
//! - The boot id identifies the process. Two live boot ids for one node mean a copied directory.
//! - The boot count grows with each start. A count below a known one means an older copy of the directory.
//!
//! No frame is handled before the hello is accepted. A rejection names the rule that failed, so that the
//! rejected process can tell whether it must exit.

use proto::peer::{Hello, Lane};
use tonic::Status;
use types::{BootId, ClusterId, ClusterVersion, Incarnation, NodeId};

/// Version of the frame format.
pub const FORMAT: u32 = 1;
/// The gRPC metadata key that names the failed rule when a stream is rejected.
pub const REFUSAL_HEADER: &str = "holdfast-refusal";

/// The identity that this process presents to its peers.
#[derive(Debug, Clone)]
pub struct LocalIdentity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its node id.
    pub node: NodeId,
    /// Identifies its data directory.
    pub incarnation: Incarnation,
    /// Identifies this process.
    pub boot: BootId,
    /// The number of starts from this data directory, or 0 if they are not counted.
    pub boots: u64,
    /// The highest cluster version that this build supports.
    pub version: ClusterVersion,
    /// The lowest cluster version that is accepted from a peer.
    pub oldest: ClusterVersion,
    /// The address at which it listens for peers.
    pub address: String,
}

impl LocalIdentity {
    /// Builds the hello for a lane. `to` is 0 in a response.
    pub fn hello(&self, lane: Lane, to: NodeId) -> Hello {
        Hello {
            format: FORMAT,
            cluster_id: self.cluster.0,
            node_id: self.node.0,
            incarnation: self.incarnation.0,
            boot_id: self.boot.0,
            boots: self.boots,
            version: self.version.0,
            to_node: to.0,
            lane: lane as i32,
            peer_address: self.address.clone(),
        }
    }
}

/// The rule that rejected a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The sender's frame format or version is not supported. That is not fatal for it, or one controller that was
    /// upgraded too far would stop all the others.
    Format,
    /// The sender belongs to another cluster.
    ForeignCluster,
    /// The connection reached a different node than intended.
    WrongNode,
    /// The sender has this node's own id.
    Myself,
    /// The sender is not in the cluster map.
    UnknownNode,
    /// The sender was permanently removed from the cluster.
    Removed,
    /// The sender has the registered address but a different data directory.
    Wiped,
    /// The sender uses a registered id with a different address and data directory.
    Reused,
    /// The sender's boot count shows that it runs on an older copy of the data directory.
    OlderCopy,
    /// Another live process has the same identity.
    InUse,
}

const TAGS: [(RefusalKind, &str); 10] = [
    (RefusalKind::Format, "format"),
    (RefusalKind::ForeignCluster, "foreign-cluster"),
    (RefusalKind::WrongNode, "wrong-node"),
    (RefusalKind::Myself, "myself"),
    (RefusalKind::UnknownNode, "unknown-node"),
    (RefusalKind::Removed, "removed"),
    (RefusalKind::Wiped, "wiped"),
    (RefusalKind::Reused, "reused"),
    (RefusalKind::OlderCopy, "older-copy"),
    (RefusalKind::InUse, "in-use"),
];

impl RefusalKind {
    fn tag(self) -> &'static str {
        TAGS.iter()
            .find(|(kind, _)| *kind == self)
            .map_or("unknown", |(_, tag)| tag)
    }

    /// Whether the rejected process must exit immediately because it cannot act as this node.
    pub fn is_fatal(self) -> bool {
        match self {
            RefusalKind::Removed | RefusalKind::Wiped | RefusalKind::Reused | RefusalKind::OlderCopy => true,
            // `InUse` is fatal only after `IN_USE_FATAL_AFTER`, and `ForeignCluster` only if all peers report
            // it.
            RefusalKind::InUse | RefusalKind::ForeignCluster => false,
            RefusalKind::Format | RefusalKind::WrongNode | RefusalKind::Myself | RefusalKind::UnknownNode => {
                false
            }
        }
    }
}

/// A handshake rejection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The rule that failed.
    pub kind: RefusalKind,
    /// The error message.
    pub text: String,
}

impl Refusal {
    fn new(kind: RefusalKind, text: String) -> Refusal {
        Refusal { kind, text }
    }

    /// Encodes the rejection as the gRPC status that ends the stream.
    pub fn status(&self) -> Status {
        let mut status = Status::failed_precondition(self.text.clone());
        if let Ok(tag) = self.kind.tag().parse() {
            status.metadata_mut().insert(REFUSAL_HEADER, tag);
        }
        status
    }

    /// Decodes a rejection from a gRPC status. Returns `None` for any other error.
    pub fn from_status(status: &Status) -> Option<Refusal> {
        let tag = status.metadata().get(REFUSAL_HEADER)?.to_str().ok()?;
        let kind = TAGS.iter().find(|(_, other)| *other == tag)?.0;
        Some(Refusal::new(kind, status.message().to_owned()))
    }
}

/// A peer as recorded in the cluster map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownPeer {
    /// Its node id.
    pub node: NodeId,
    /// Identifies its data directory, or 0 if not known yet.
    pub incarnation: Incarnation,
    /// A lower bound on its boot count, or 0 if unknown.
    pub boots: u64,
    /// The address at which it listens for peers.
    pub address: String,
}

/// The status of a node id in the cluster map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapEntry<'a> {
    /// A member, with its incarnation (0 if not known yet) and peer address.
    Member(Incarnation, &'a str),
    /// Permanently removed.
    Removed,
    /// Not in the map.
    Absent,
}

/// The last accepted process of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastAccepted {
    /// Its boot id, or 0 if no process has been accepted.
    pub boot: BootId,
    /// Its boot count.
    pub boots: u64,
    /// The lower bound on the boot count from the cluster map, or 0 if unknown.
    pub min_boots: u64,
    /// The address that it advertised.
    pub address: String,
    /// Whether it is connected and was recently active.
    pub live: bool,
}

/// Runs the checks that do not need the cluster map. If `is_response`, the destination id is not checked.
pub fn check_cluster(hello: &Hello, local: &LocalIdentity, is_response: bool) -> Result<(), Refusal> {
    let node = hello.node_id;
    if hello.format != FORMAT {
        let text = format!("node {node} uses peer format {}, expected {FORMAT}", hello.format);
        return Err(Refusal::new(RefusalKind::Format, text));
    }
    if hello.cluster_id != local.cluster.0 {
        let cluster = ClusterId(hello.cluster_id);
        let text = format!(
            "foreign cluster id: node {node} belongs to cluster {cluster}, expected {}",
            local.cluster
        );
        return Err(Refusal::new(RefusalKind::ForeignCluster, text));
    }
    if !is_response && hello.to_node != local.node.0 {
        let text = format!(
            "wrong node: this is node {}, not node {}",
            local.node, hello.to_node
        );
        return Err(Refusal::new(RefusalKind::WrongNode, text));
    }
    if node == local.node.0 {
        let text = if hello.boot_id == local.boot.0 {
            format!("node {node} connected to itself")
        } else {
            format!(
                "node id {node} is already in use by the process at {}: copied directory",
                local.address
            )
        };
        return Err(Refusal::new(RefusalKind::Myself, text));
    }
    if hello.version < local.oldest.0 {
        let text = format!(
            "incompatible version: node {node} supports cluster version {}, but at least {} is required; stop all \
             controllers, and start them with the newer release",
            hello.version, local.oldest
        );
        return Err(Refusal::new(RefusalKind::Format, text));
    }
    Ok(())
}

/// Checks the hello against the cluster map and against the last accepted process of that node.
pub fn check_node(hello: &Hello, entry: MapEntry<'_>, last: &LastAccepted) -> Result<(), Refusal> {
    let node = hello.node_id;
    match entry {
        MapEntry::Absent => {
            let text = format!("unknown node id: node {node} is not in the cluster map");
            return Err(Refusal::new(RefusalKind::UnknownNode, text));
        }
        MapEntry::Removed => {
            let text =
                format!("removed node: node {node} was removed from the cluster and its id cannot be reused");
            return Err(Refusal::new(RefusalKind::Removed, text));
        }
        MapEntry::Member(incarnation, address)
            if incarnation.0 != 0 && incarnation.0 != hello.incarnation =>
        {
            return Err(other_incarnation(hello, address));
        }
        MapEntry::Member(..) => {}
    }
    let same = last.boot.0 == hello.boot_id;
    let boots = if same {
        last.min_boots
    } else {
        last.min_boots.max(last.boots)
    };
    if hello.boots != 0 && hello.boots < boots {
        let text = format!(
            "node {node} runs on an older copy of the data directory: it was started {} times, expected at least {boots}",
            hello.boots
        );
        return Err(Refusal::new(RefusalKind::OlderCopy, text));
    }
    if same || last.boot.0 == 0 {
        return Ok(());
    }
    if last.live || (hello.boots != 0 && hello.boots == last.boots) {
        let text = format!(
            "node id {node} is already in use by another process at {}: copied directory",
            last.address
        );
        let kind = if last.live {
            RefusalKind::InUse
        } else {
            RefusalKind::OlderCopy
        };
        return Err(Refusal::new(kind, text));
    }
    Ok(())
}

/// Explains an incarnation mismatch: a wiped directory at the registered address, a reused id at any other.
fn other_incarnation(hello: &Hello, address: &str) -> Refusal {
    let node = hello.node_id;
    if hello.peer_address == address {
        let text = format!(
            "node id {node} belongs to another incarnation: the data directory of node {node} was wiped"
        );
        return Refusal::new(RefusalKind::Wiped, text);
    }
    let text = format!(
        "node id {node} belongs to another incarnation, at {address}: it is reused by {}",
        hello.peer_address
    );
    Refusal::new(RefusalKind::Reused, text)
}

/// The rejection for a node that is not a member.
pub(super) fn refusal_of(hello: &Hello, entry: MapEntry<'_>) -> Refusal {
    match check_node(hello, entry, &LastAccepted::default()) {
        Err(refusal) => refusal,
        // Unreachable in practice, because only members pass the check.
        Ok(()) => Refusal {
            kind: RefusalKind::UnknownNode,
            text: "unknown node id".into(),
        },
    }
}

#[cfg(test)]
mod tests;
