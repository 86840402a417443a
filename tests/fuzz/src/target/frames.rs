//! Fuzzes what a known or unknown peer sends on a lane. A hello must be accepted or rejected for a named
//! reason. A frame's body must decode as its kind or be rejected.

use machine::{Command, Query, Reply};
use prost::Message;
use proto::peer::{self, Frame, Frames, Hello, Kind, Lane};
use raft::peer::{LastAccepted, LocalIdentity, MapEntry, Refusal, check_cluster, check_node, reply_frame};
use tonic::{Code, Status};
use types::{BootId, ClusterId, ClusterVersion, Incarnation, NodeId};

use super::entries::{self, log_id, vote};
use super::fixture;
use crate::input::decode;

fn local_identity() -> LocalIdentity {
    LocalIdentity {
        cluster: ClusterId(0xc1),
        node: NodeId(1),
        incarnation: Incarnation(0xa),
        boot: BootId(11),
        boots: 3,
        version: ClusterVersion(1),
        oldest: ClusterVersion(1),
        address: "a:2380".into(),
    }
}

/// The input is one `Frames` message, with an optional hello.
pub fn run(bytes: &[u8]) {
    let Some(message) = decode::<Frames>(bytes) else {
        return;
    };
    if let Some(hello) = &message.hello {
        check_hello(hello);
    }
    message.frames.into_iter().for_each(check_frame);
}

fn check_hello(hello: &Hello) {
    let local = local_identity();
    let observed = LastAccepted {
        boot: BootId(22),
        boots: 2,
        min_boots: 1,
        address: "b:2380".into(),
        live: hello.boots.is_multiple_of(2),
    };
    let known = [
        MapEntry::Member(Incarnation(0xb), "b:2380"),
        MapEntry::Member(Incarnation(0), ""),
        MapEntry::Removed,
        MapEntry::Absent,
    ];
    let results = [
        check_cluster(hello, &local, false),
        check_cluster(hello, &local, true),
    ];
    let results = results
        .into_iter()
        .chain(known.iter().map(|known| check_node(hello, *known, &observed)));
    for refusal in results.filter_map(Result::err) {
        // The rejection must survive a gRPC status, even if its text has characters that are invalid in a
        // header.
        let arrived = Refusal::from_status(&refusal.status());
        assert_eq!(arrived.as_ref(), Some(&refusal));
        let _ = refusal.kind.is_fatal();
    }
    let cluster = hello.cluster_id == local.cluster.0 && hello.node_id != local.node.0;
    let accepted = check_cluster(hello, &local, true).is_ok();
    assert!(cluster || !accepted, "a foreign peer was accepted: {hello:?}");
    assert!(check_node(hello, MapEntry::Removed, &observed).is_err());
    assert!(check_node(hello, MapEntry::Absent, &LastAccepted::default()).is_err());
}

fn check_frame(frame: Frame) {
    let body: &[u8] = &frame.body;
    match Kind::try_from(frame.kind) {
        Ok(Kind::Append | Kind::Heartbeat) => entries::run(&with_selector(1, body)),
        Ok(Kind::Vote | Kind::PreVote) => entries::run(&with_selector(4, body)),
        Ok(Kind::TransferLeader) => entries::run(&with_selector(9, body)),
        Ok(Kind::CheckpointBegin) => ignore(decode::<peer::CheckpointBegin>(body)),
        Ok(Kind::CheckpointChunk) => ignore(decode::<peer::CheckpointChunk>(body)),
        Ok(Kind::CheckpointEnd) => ignore(decode::<peer::CheckpointEnd>(body)),
        Ok(Kind::LastLog) => ignore(decode::<peer::LastLogs>(body)),
        Ok(Kind::SharedHeartbeats) => ignore(decode::<peer::SharedHeartbeats>(body)),
        Ok(Kind::QueryVotes) => ignore(decode::<peer::VoteQueries>(body)),
        Ok(Kind::Propose) => {
            ignore(decode::<Command>(body).map(|command| state_machine::MACHINE.properties(&command)))
        }
        Ok(Kind::Query) => {
            if let Some(request) = decode::<peer::QueryRequest>(body) {
                ignore(decode::<Query>(&request.query));
            }
        }
        Ok(Kind::Status) => ignore(decode::<peer::StatusAsk>(body)),
        Ok(Kind::Admin) => ignore(decode::<peer::AdminAsk>(body)),
        // The remaining kinds have empty or opaque bodies, or are responses.
        Ok(_) => {
            ignore(decode::<peer::Proposed>(body).map(|proposed| decode::<Reply>(&proposed.reply)));
            ignore(decode::<peer::NodeReport>(body));
        }
        Err(_) => {}
    }
    let status = Status::new(Code::from_i32(frame.code as i32), "no");
    let reply = reply_frame(frame.id, frame.kind, Err(status));
    assert!(reply.reply && (reply.id, reply.kind) == (frame.id, frame.kind));
}

fn with_selector(selector: u8, body: &[u8]) -> Vec<u8> {
    [&[selector][..], body].concat()
}

fn ignore<T>(_: Option<T>) {}

/// Seeds: a hello, and frames of the main kinds.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut remote = local_identity();
    remote.node = NodeId(2);
    remote.incarnation = Incarnation(0xb);
    remote.boot = BootId(22);
    let hello = Frames {
        hello: Some(remote.hello(Lane::Log, NodeId(1))),
        ..Frames::default()
    };
    let begin = peer::CheckpointBegin {
        vote: vote(),
        meta: Some(entries::snapshot_meta()),
        files: vec![peer::FileSize {
            name: "STATE".into(),
            size_bytes: 100,
        }],
        elsewhere: None,
    };
    let logs = peer::LastLogs {
        groups: vec![peer::LastLog {
            partition: 1,
            replica: 2,
            last_log_id: log_id(6),
            is_cold: true,
            is_leader: false,
        }],
        discarded: vec![3],
    };
    let propose = fixture::command(fixture::put("a", "1", 0));
    let bodies = [
        (Kind::Ping, Vec::new()),
        (Kind::Append, entries::append_request().encode_to_vec()),
        (Kind::Vote, entries::vote_request().encode_to_vec()),
        (Kind::TransferLeader, entries::transfer_request().encode_to_vec()),
        (Kind::CheckpointBegin, begin.encode_to_vec()),
        (Kind::LastLog, logs.encode_to_vec()),
        (Kind::Propose, propose.encode_to_vec()),
        (Kind::StreamCredit, vec![0; 8]),
    ];
    let frames = bodies.into_iter().map(|(kind, body)| Frame {
        id: 7,
        kind: kind as i32,
        partition: 1,
        to_replica: 2,
        from_replica: 3,
        body: body.into(),
        ..Frame::default()
    });
    let mut seeds = vec![hello.encode_to_vec()];
    seeds.extend(frames.map(|frame| {
        let frames = Frames {
            frames: vec![frame],
            ..Frames::default()
        };
        frames.encode_to_vec()
    }));
    seeds
}
