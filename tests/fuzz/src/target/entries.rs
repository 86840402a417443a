//! Fuzzes Raft log entries and RPC messages. Each must be rejected or round-trip through its conversions.

use std::fmt::Debug;

use prost::Message;
use proto::peer;
use raft::convert::{self, Malformed};

use crate::input::{decode, seed};

/// Asserts that a message that converts successfully round-trips.
fn check_round_trip<W, T>(bytes: &[u8], read: impl Fn(W) -> Result<T, Malformed>, write: impl Fn(&T) -> W)
where
    W: Message + Default + PartialEq + Debug,
    T: Debug,
{
    let Some(Ok(value)) = decode::<W>(bytes).map(&read) else {
        return;
    };
    let written = write(&value);
    let back = read(written).expect("decode our own encoding");
    // Not all openraft messages implement `PartialEq`, so compare their `Debug` output.
    assert_eq!(format!("{value:?}"), format!("{back:?}"));
}

/// The first byte selects the message type. The rest is the message.
pub fn run(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };
    match selector % 10 {
        0 => check_round_trip(rest, convert::entry_from_proto, convert::entry_to_proto),
        1 => check_round_trip(
            rest,
            convert::append_request_from_proto,
            convert::append_request_to_proto,
        ),
        2 | 3 => check_round_trip(
            rest,
            |wire| convert::append_response_from_proto(&wire),
            convert::append_response_to_proto,
        ),
        4 => check_round_trip(
            rest,
            |wire| convert::vote_request_from_proto(&wire),
            convert::vote_request_to_proto,
        ),
        5 => check_round_trip(
            rest,
            |wire| convert::vote_response_from_proto(&wire),
            convert::vote_response_to_proto,
        ),
        6 => check_round_trip(
            rest,
            |wire| convert::membership_from_proto(&wire),
            convert::membership_to_proto,
        ),
        7 => check_round_trip(
            rest,
            |wire| convert::stored_membership_from_proto(&wire),
            convert::stored_membership_to_proto,
        ),
        8 => check_round_trip(
            rest,
            |wire| convert::snapshot_meta_from_proto(&wire),
            convert::snapshot_meta_to_proto,
        ),
        _ => check_round_trip(
            rest,
            |wire| convert::transfer_request_from_proto(&wire),
            convert::transfer_request_to_proto,
        ),
    }
}

/// A log id.
pub fn log_id(index: u64) -> Option<peer::LogId> {
    Some(peer::LogId {
        term: 2,
        replica: 3,
        index,
    })
}

/// A vote.
pub fn vote() -> Option<peer::Vote> {
    Some(peer::Vote {
        term: 2,
        replica: 3,
        committed: true,
    })
}

/// A joint configuration of three members, two of which vote in both voter sets.
pub fn membership() -> peer::Membership {
    let set = |replicas: &[u64]| peer::VoterSet {
        replicas: replicas.to_vec(),
    };
    peer::Membership {
        configs: vec![set(&[1, 2]), set(&[1, 2, 3])],
        members: (1..=3)
            .map(|replica| peer::Member {
                replica,
                node: replica,
            })
            .collect(),
    }
}

/// A membership with the log id that set it.
pub fn stored_membership() -> peer::StoredMembership {
    peer::StoredMembership {
        log_id: log_id(4),
        membership: Some(membership()),
    }
}

/// An append with an entry of each kind.
pub fn append_request() -> peer::AppendRequest {
    let payloads = [
        peer::entry::Payload::Blank(true),
        peer::entry::Payload::Normal(b"batch".to_vec().into()),
        peer::entry::Payload::Membership(membership()),
    ];
    let entries = (6..).zip(payloads).map(|(index, payload)| peer::Entry {
        log_id: log_id(index),
        payload: Some(payload),
    });
    peer::AppendRequest {
        vote: vote(),
        prev_log_id: log_id(5),
        entries: entries.collect(),
        leader_commit: log_id(6),
        is_prev_acknowledged: true,
    }
}

/// A request for votes.
pub fn vote_request() -> peer::VoteRequest {
    peer::VoteRequest {
        vote: vote(),
        last_log_id: log_id(6),
        leadership_transfer: true,
        ..peer::VoteRequest::default()
    }
}

/// A leadership transfer request.
pub fn transfer_request() -> peer::TransferRequest {
    peer::TransferRequest {
        from: vote(),
        to: 2,
        last_log_id: log_id(6),
    }
}

/// The metadata of a checkpoint.
pub fn snapshot_meta() -> peer::SnapshotMeta {
    peer::SnapshotMeta {
        last_log_id: log_id(5),
        membership: Some(stored_membership()),
        snapshot_id: "s".into(),
    }
}

/// Seeds: one or more of each message type.
pub fn seeds() -> Vec<Vec<u8>> {
    use peer::append_response::Result as Wire;
    let response = |result, matching| peer::AppendResponse {
        result: Some(result),
        matching,
        hint: Some(peer::ConflictHint {
            log_ids: matching.into_iter().collect(),
        }),
    };
    let request = append_request();
    let vote_response = peer::VoteResponse {
        vote: vote(),
        granted: true,
        last_log_id: log_id(6),
    };
    let mut seeds: Vec<Vec<u8>> = request.entries.iter().map(|entry| seed(0, entry)).collect();
    for selector in [2, 3] {
        seeds.push(seed(selector, &response(Wire::Success(true), log_id(6))));
        seeds.push(seed(selector, &response(Wire::Conflict(true), log_id(6))));
        let higher = Wire::HigherVote(vote().unwrap_or_default());
        seeds.push(seed(selector, &response(higher, None)));
    }
    seeds.extend([
        seed(1, &request),
        seed(4, &vote_request()),
        seed(5, &vote_response),
        seed(6, &membership()),
        seed(7, &stored_membership()),
        seed(8, &snapshot_meta()),
        seed(9, &transfer_request()),
    ]);
    seeds
}
