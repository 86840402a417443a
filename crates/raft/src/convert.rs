//! Conversions between openraft's types and the `proto::peer` messages, which are also the on-disk format of
//! entries, votes and memberships. Decoding returns an error on malformed input and never panics.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use proto::peer;

use crate::types::{
    AppendRequest, AppendResponse, ConflictHint, EncodedBatch, Entry, LeaderId, LogId, Membership, Payload,
    ReplicaNode, SnapshotMeta, StoredMembership, TransferRequest, Vote, VoteRequest, VoteResponse,
};

/// Input that no correct writer can have produced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what}: {reason}")]
pub struct Malformed {
    /// The kind of message.
    pub what: &'static str,
    /// What is wrong with it.
    pub reason: String,
}

impl From<Malformed> for std::io::Error {
    fn from(error: Malformed) -> Self {
        // This is not corruption, since stored data is checksummed. Another version wrote it to all replicas.
        std::io::Error::new(std::io::ErrorKind::Unsupported, error)
    }
}

impl From<Malformed> for tonic::Status {
    fn from(error: Malformed) -> Self {
        tonic::Status::invalid_argument(error.to_string())
    }
}

fn missing(what: &'static str, field: &str) -> Malformed {
    Malformed {
        what,
        reason: format!("{field} is missing"),
    }
}

/// Decodes a message. `what` names it in the error.
pub fn decode<M: Message + Default>(what: &'static str, bytes: impl bytes::Buf) -> Result<M, Malformed> {
    M::decode(bytes).map_err(|error| Malformed {
        what,
        reason: error.to_string(),
    })
}

/// Encodes a message.
pub fn encode<M: Message>(message: &M) -> Bytes {
    Bytes::from(message.encode_to_vec())
}

/// Converts a log id to its protobuf form.
pub fn log_id_to_proto(id: &LogId) -> peer::LogId {
    peer::LogId {
        term: id.leader_id.term,
        replica: id.leader_id.node_id,
        index: id.index,
    }
}

/// Converts a log id from its protobuf form.
pub fn log_id_from_proto(id: &peer::LogId) -> LogId {
    LogId {
        leader_id: LeaderId {
            term: id.term,
            node_id: id.replica,
        },
        index: id.index,
    }
}

/// Encodes a log id.
pub fn log_id_bytes(id: &LogId) -> Bytes {
    encode(&log_id_to_proto(id))
}

/// Decodes a log id.
pub fn log_id_from_bytes(bytes: &Bytes) -> Result<LogId, Malformed> {
    Ok(log_id_from_proto(&decode("log id", bytes.clone())?))
}

/// Converts a vote to its protobuf form.
pub fn vote_to_proto(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        replica: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

/// Converts a vote from its protobuf form.
pub fn vote_from_proto(vote: &peer::Vote) -> Vote {
    Vote {
        leader_id: LeaderId {
            term: vote.term,
            node_id: vote.replica,
        },
        committed: vote.committed,
    }
}

fn required_vote(what: &'static str, vote: &Option<peer::Vote>) -> Result<Vote, Malformed> {
    vote.as_ref()
        .map(vote_from_proto)
        .ok_or_else(|| missing(what, "vote"))
}

/// Encodes a vote.
pub fn vote_bytes(vote: &Vote) -> Bytes {
    encode(&vote_to_proto(vote))
}

/// Decodes a vote.
pub fn vote_from_bytes(bytes: &Bytes) -> Result<Vote, Malformed> {
    Ok(vote_from_proto(&decode("vote", bytes.clone())?))
}

/// Converts a membership to its protobuf form.
pub fn membership_to_proto(membership: &Membership) -> peer::Membership {
    let configs = membership.get_joint_config().iter();
    peer::Membership {
        configs: configs
            .map(|set| peer::VoterSet {
                replicas: set.iter().copied().collect(),
            })
            .collect(),
        members: membership
            .nodes()
            .map(|(id, node)| peer::Member {
                replica: *id,
                node: node.node,
            })
            .collect(),
    }
}

/// Converts a membership from its protobuf form. Rejects empty voter sets, voters that are not members, and
/// duplicate members. Release a3f745fc can have stored three voter sets.
pub fn membership_from_proto(membership: &peer::Membership) -> Result<Membership, Malformed> {
    let what = "membership";
    let mut members = BTreeMap::new();
    for member in &membership.members {
        if members
            .insert(member.replica, ReplicaNode { node: member.node })
            .is_some()
        {
            return Err(Malformed {
                what,
                reason: format!("replica {} is listed twice", member.replica),
            });
        }
    }
    let configs = membership.configs.iter();
    let configs: Vec<BTreeSet<u64>> = configs
        .map(|set| set.replicas.iter().copied().collect())
        .collect();
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(Malformed {
            what,
            reason: "a voter set is empty".to_owned(),
        });
    }
    Membership::new(configs, members).map_err(|error| Malformed {
        what,
        reason: error.to_string(),
    })
}

/// Converts a stored membership to its protobuf form.
pub fn stored_membership_to_proto(stored: &StoredMembership) -> peer::StoredMembership {
    peer::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_proto),
        membership: Some(membership_to_proto(stored.membership())),
    }
}

/// Converts a stored membership from its protobuf form.
pub fn stored_membership_from_proto(stored: &peer::StoredMembership) -> Result<StoredMembership, Malformed> {
    let membership = stored
        .membership
        .as_ref()
        .ok_or_else(|| missing("stored membership", "membership"))?;
    Ok(StoredMembership::new(
        stored.log_id.as_ref().map(log_id_from_proto),
        membership_from_proto(membership)?,
    ))
}

/// Encodes a stored membership.
pub fn stored_membership_bytes(stored: &StoredMembership) -> Bytes {
    encode(&stored_membership_to_proto(stored))
}

/// Decodes a stored membership.
pub fn stored_membership_from_bytes(bytes: &Bytes) -> Result<StoredMembership, Malformed> {
    stored_membership_from_proto(&decode("stored membership", bytes.clone())?)
}

/// Converts a log entry to its protobuf form.
pub fn entry_to_proto(entry: &Entry) -> peer::Entry {
    let payload = match &entry.payload {
        Payload::Blank => peer::entry::Payload::Blank(true),
        Payload::Normal(batch) => peer::entry::Payload::Normal(batch.0.clone()),
        Payload::Membership(membership) => peer::entry::Payload::Membership(membership_to_proto(membership)),
    };
    peer::Entry {
        log_id: Some(log_id_to_proto(&entry.log_id)),
        payload: Some(payload),
    }
}

/// Converts a log entry from its protobuf form. Rejects payload kinds that this version does not know.
pub fn entry_from_proto(entry: peer::Entry) -> Result<Entry, Malformed> {
    let what = "entry";
    let log_id = log_id_from_proto(&entry.log_id.ok_or_else(|| missing(what, "log id"))?);
    let payload = match entry
        .payload
        .ok_or_else(|| missing(what, "payload (or of an unknown kind)"))?
    {
        peer::entry::Payload::Blank(_) => Payload::Blank,
        peer::entry::Payload::Normal(batch) => Payload::Normal(EncodedBatch(batch)),
        peer::entry::Payload::Membership(membership) => {
            Payload::Membership(membership_from_proto(&membership)?)
        }
    };
    Ok(Entry { log_id, payload })
}

/// Converts a vote request to its protobuf form. The network layer fills in the quick election fields.
pub fn vote_request_to_proto(request: &VoteRequest) -> peer::VoteRequest {
    peer::VoteRequest {
        vote: Some(vote_to_proto(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_proto),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        planned: false,
        dead_node: 0,
        dead_boot_id: 0,
    }
}

/// Converts a vote request from its protobuf form. The network layer decides whether it bypasses the leader lease.
pub fn vote_request_from_proto(request: &peer::VoteRequest) -> Result<VoteRequest, Malformed> {
    Ok(VoteRequest::new(
        required_vote("vote request", &request.vote)?,
        request.last_log_id.as_ref().map(log_id_from_proto),
    ))
}

/// Converts a vote response to its protobuf form.
pub fn vote_response_to_proto(response: &VoteResponse) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(vote_to_proto(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_proto),
    }
}

/// Converts a vote response from its protobuf form.
pub fn vote_response_from_proto(response: &peer::VoteResponse) -> Result<VoteResponse, Malformed> {
    let vote = required_vote("vote response", &response.vote)?;
    Ok(VoteResponse::new(
        vote,
        response.last_log_id.as_ref().map(log_id_from_proto),
        response.granted,
    ))
}

/// Converts an append request to its protobuf form.
pub fn append_request_to_proto(request: &AppendRequest) -> peer::AppendRequest {
    peer::AppendRequest {
        vote: Some(vote_to_proto(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_proto),
        entries: request.entries.iter().map(entry_to_proto).collect(),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_proto),
        is_prev_acknowledged: false,
    }
}

/// Converts an append request from its protobuf form. Rejects entries that are not consecutive.
pub fn append_request_from_proto(request: peer::AppendRequest) -> Result<AppendRequest, Malformed> {
    let what = "append request";
    let prev_log_id = request.prev_log_id.as_ref().map(log_id_from_proto);
    let mut next = prev_log_id.map_or(0, |id| id.index.saturating_add(1));
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let entry = entry_from_proto(entry)?;
        if entry.log_id.index != next {
            return Err(Malformed {
                what,
                reason: format!("expected entry {next}, got {}", entry.log_id.index),
            });
        }
        next = next.saturating_add(1);
        entries.push(entry);
    }
    Ok(AppendRequest {
        vote: required_vote(what, &request.vote)?,
        prev_log_id,
        entries,
        leader_commit: request.leader_commit.as_ref().map(log_id_from_proto),
    })
}

/// Converts an append response to its protobuf form. `matching` holds the optional log id of a partial
/// success.
pub fn append_response_to_proto(response: &AppendResponse) -> peer::AppendResponse {
    use peer::append_response::Result as Wire;
    let mut message = peer::AppendResponse::default();
    message.result = Some(match response {
        AppendResponse::Success => Wire::Success(true),
        AppendResponse::PartialSuccess(id) => {
            message.matching = id.as_ref().map(log_id_to_proto);
            Wire::PartialSuccess(message.matching.unwrap_or_default())
        }
        AppendResponse::Conflict(hint) => {
            message.hint = hint.as_ref().map(|hint| peer::ConflictHint {
                log_ids: hint.log_ids.iter().map(log_id_to_proto).collect(),
            });
            Wire::Conflict(true)
        }
        AppendResponse::HigherVote(vote) => Wire::HigherVote(vote_to_proto(vote)),
    });
    message
}

/// Converts an append response from its protobuf form.
pub fn append_response_from_proto(response: &peer::AppendResponse) -> Result<AppendResponse, Malformed> {
    use peer::append_response::Result as Wire;
    Ok(
        match response
            .result
            .as_ref()
            .ok_or_else(|| missing("append response", "result"))?
        {
            Wire::Success(_) => AppendResponse::Success,
            Wire::PartialSuccess(_) => {
                AppendResponse::PartialSuccess(response.matching.as_ref().map(log_id_from_proto))
            }
            Wire::Conflict(_) => AppendResponse::Conflict(response.hint.as_ref().map(hint_from_proto)),
            Wire::HigherVote(vote) => AppendResponse::HigherVote(vote_from_proto(vote)),
        },
    )
}

fn hint_from_proto(hint: &peer::ConflictHint) -> ConflictHint {
    ConflictHint::new(hint.log_ids.iter().map(log_id_from_proto).collect())
}

/// Converts a leadership transfer request to its protobuf form.
pub fn transfer_request_to_proto(request: &TransferRequest) -> peer::TransferRequest {
    peer::TransferRequest {
        from: Some(vote_to_proto(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_proto),
    }
}

/// Converts a leadership transfer request from its protobuf form.
pub fn transfer_request_from_proto(request: &peer::TransferRequest) -> Result<TransferRequest, Malformed> {
    let from = required_vote("transfer request", &request.from)?;
    Ok(TransferRequest::new(
        from,
        request.to,
        request.last_log_id.as_ref().map(log_id_from_proto),
    ))
}

/// Converts snapshot metadata to its protobuf form.
pub fn snapshot_meta_to_proto(meta: &SnapshotMeta) -> peer::SnapshotMeta {
    peer::SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_proto),
        membership: Some(stored_membership_to_proto(&meta.last_membership)),
        snapshot_id: String::new(),
    }
}

/// Converts snapshot metadata from its protobuf form.
pub fn snapshot_meta_from_proto(meta: &peer::SnapshotMeta) -> Result<SnapshotMeta, Malformed> {
    let membership = meta
        .membership
        .as_ref()
        .ok_or_else(|| missing("snapshot meta", "membership"))?;
    Ok(SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_from_proto),
        last_membership: stored_membership_from_proto(membership)?,
    })
}

/// Encodes an applied position in the form that the store persists.
pub fn encode_applied(log_id: &LogId, membership: &StoredMembership) -> storage::AppliedPosition {
    storage::AppliedPosition {
        log_id: log_id_bytes(log_id),
        membership: stored_membership_bytes(membership),
    }
}

/// Decodes an applied position that was read from the store.
pub fn decode_applied(applied: &storage::AppliedPosition) -> Result<(LogId, StoredMembership), Malformed> {
    Ok((
        log_id_from_bytes(&applied.log_id)?,
        stored_membership_from_bytes(&applied.membership)?,
    ))
}

#[cfg(test)]
mod tests;
