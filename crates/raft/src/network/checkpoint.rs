//! Sends a checkpoint to a replica that is too far behind: begin, chunks of files in order, end. Paced, so that it
//! takes only its share of the disk and the network; a broken connection is taken up again where it broke. Of a copy that stands
//! elsewhere only the name is sent: begin, end.
//!
//! Must never: read a copy for a receiver that is away or takes none. To list it is to read all of it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use env::{Clock, Env};
use openraft::errors::{NetworkError, StreamingError};
use parking_lot::Mutex;
use proto::peer::{
    CheckpointBegin, CheckpointBegun, CheckpointChunk, CheckpointDone, CheckpointEnd, FileSize, Kind, Lane,
};
use storage::{Checkpoint, CheckpointFile};
use types::limits::BULK_CHUNK_BYTES;

use super::client::{GroupClient, rpc_error};
use super::{CHUNK_LIMIT, CHUNKS_IN_FLIGHT, REFUSALS, REFUSED_PAUSE, SIZE_REFUSALS, TRANSFER_RESUMES};
use crate::RequestError;
use crate::convert;
use crate::offers::Offered;
use crate::types::{SnapshotMeta, TypeConfig, Vote};

type Error = StreamingError<TypeConfig>;

/// Spreads bytes over time, for all transfers of a node together.
pub struct Pace {
    clock: Arc<dyn Clock>,
    bytes_per_second: u64,
    /// When the next byte may go.
    next: Mutex<Duration>,
    spent: Mutex<Duration>,
}

impl Pace {
    /// At most `bytes_per_second`, after a burst of a twentieth of a second.
    pub fn new(clock: Arc<dyn Clock>, bytes_per_second: u64) -> Pace {
        Pace {
            clock,
            bytes_per_second,
            next: Mutex::new(Duration::ZERO),
            spent: Mutex::default(),
        }
    }

    /// What all bytes so far take at this rate.
    pub fn spent(&self) -> Duration {
        *self.spent.lock()
    }

    /// Waits until `bytes` may go.
    pub async fn take(&self, bytes: usize) {
        let takes = Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second);
        *self.spent.lock() += takes;
        let wait = {
            let now = self.clock.now();
            let mut next = self.next.lock();
            let start = (*next).max(now.saturating_sub(Duration::from_millis(50)));
            *next = start + takes;
            next.saturating_sub(now)
        };
        if wait > Duration::from_millis(1) {
            tokio::time::sleep(wait).await;
        }
    }
}

/// Whether taking the same transfer up again may help.
fn is_passing(error: &RequestError) -> bool {
    match error {
        RequestError::NotSent(_) | RequestError::Unknown(_) => true,
        RequestError::Refused { .. } => false,
    }
}

/// Whether the receiver may take later what it refuses now: it has no room, enough others, or has not opened the replica.
fn is_for_now(error: &RequestError) -> bool {
    use tonic::Code::{NotFound, ResourceExhausted, Unavailable};
    match error {
        RequestError::Refused { code, .. } => matches!(code, NotFound | ResourceExhausted | Unavailable),
        RequestError::NotSent(_) | RequestError::Unknown(_) => false,
    }
}

fn sizes(files: &[CheckpointFile]) -> Vec<FileSize> {
    let size = |file: &CheckpointFile| FileSize {
        name: file.name.clone(),
        size_bytes: file.size_bytes,
    };
    files.iter().map(size).collect()
}

/// The files, after all of them were verified. Damage costs the replica here its place: no other would take the copy.
async fn list(client: &GroupClient, checkpoint: &Arc<dyn Checkpoint>) -> io::Result<Vec<CheckpointFile>> {
    let checkpoint = checkpoint.clone();
    let listing = client.network.env.blocking.run(move || checkpoint.list());
    client.trouble.check("list a checkpoint", listing.await.flatten())
}

/// What the receiver is told first.
fn beginning(
    client: &GroupClient,
    vote: &Vote,
    meta: &SnapshotMeta,
    files: &[CheckpointFile],
    elsewhere: Option<FileSize>,
) -> Bytes {
    let mut meta = convert::snapshot_meta_out(meta);
    meta.snapshot_id = format!("{:016x}", client.network.env.rng.nonzero());
    convert::encode(&CheckpointBegin {
        vote: Some(convert::vote_out(vote)),
        meta: Some(meta),
        files: sizes(files),
        elsewhere,
    })
}

/// Asks whether the receiver takes a checkpoint, by the beginning of one that never goes on, of so many bytes. If it does, that
/// keeps a place for the one that follows.
pub(super) async fn ask(
    client: &GroupClient,
    vote: &Vote,
    meta: &SnapshotMeta,
    size_bytes: u64,
) -> Result<(), RequestError> {
    let all = CheckpointFile {
        name: "all".to_owned(),
        size_bytes,
    };
    let question = beginning(client, vote, meta, &[all], None);
    let asked = client.call(Lane::Bulk, Kind::CheckpointBegin, question, CHUNK_LIMIT);
    asked.await.map(drop)
}

/// Asks until it does, however long that takes.
pub(super) async fn wait_until_taken(client: &GroupClient, vote: &Vote, meta: &SnapshotMeta) {
    let last = client.network.sendings.last_size(client.partition, client.target);
    for refusals in 1.. {
        tokio::time::sleep(REFUSED_PAUSE).await;
        // The state may be smaller by now: that is seen by making a copy, now and then.
        let size_bytes = if refusals % SIZE_REFUSALS == 0 { 0 } else { last };
        if ask(client, vote, meta, size_bytes).await.is_ok() {
            return;
        }
    }
}

/// Sends the whole and has it installed; returns the vote of the receiver.
pub(super) async fn send(
    client: &GroupClient,
    vote: Vote,
    meta: &SnapshotMeta,
    checkpoint: Arc<dyn Checkpoint>,
) -> Result<Vote, Error> {
    let files = list(client, &checkpoint)
        .await
        .map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
    let size_bytes = files.iter().map(|file| file.size_bytes).sum();
    let sendings = &client.network.sendings;
    sendings.learn_size(client.partition, client.target, size_bytes);
    let begin = beginning(client, &vote, meta, &files, None);
    let copy = Frozen { checkpoint, files };
    Ok(carry(client, begin, Some(&copy)).await?)
}

/// Tells the receiver where it gets a copy by itself, and waits until it is installed there. What the receiver cannot bring is
/// offered no more.
pub(super) async fn point_to(
    client: &GroupClient,
    vote: Vote,
    meta: &SnapshotMeta,
    offered: &Offered,
) -> Result<Vote, Error> {
    let elsewhere = FileSize {
        name: offered.offer.name.clone(),
        size_bytes: offered.offer.size_bytes,
    };
    let begin = beginning(client, &vote, meta, &[], Some(elsewhere));
    let carried = carry(client, begin, None).await;
    if let Err(Attempt::Request(error @ RequestError::Refused { .. })) = &carried {
        tracing::info!(node = %client.node, partition = %client.partition, %error, "the state is sent from here instead");
        offered.failed();
    }
    Ok(carried?)
}

/// Carries a transfer on until it is installed or cannot be.
async fn carry(client: &GroupClient, begin: Bytes, copy: Option<&Frozen>) -> Result<Vote, Attempt> {
    let (mut resumes, mut refusals) = (0, 0);
    let mut there = 0;
    loop {
        let before = there;
        let error = match attempt(client, begin.clone(), copy, &mut there).await {
            Err(Attempt::Request(error)) => error,
            ended => return ended,
        };
        if is_for_now(&error) && refusals < REFUSALS {
            refusals += 1;
            tokio::time::sleep(REFUSED_PAUSE).await;
            continue;
        }
        resumes = if there > before { 1 } else { resumes + 1 };
        if !is_passing(&error) || resumes > TRANSFER_RESUMES {
            return Err(error.into());
        }
        tracing::info!(node = %client.node, partition = %client.partition, %error, "checkpoint broke off, going on");
        tokio::time::sleep(Duration::from_millis(100 << resumes)).await;
    }
}

/// A frozen state, and what it consists of.
struct Frozen {
    checkpoint: Arc<dyn Checkpoint>,
    files: Vec<CheckpointFile>,
}

enum Attempt {
    /// The local copy cannot be read.
    Read(io::Error),
    Request(RequestError),
}

impl From<RequestError> for Attempt {
    fn from(error: RequestError) -> Attempt {
        Attempt::Request(error)
    }
}

impl From<Attempt> for Error {
    fn from(attempt: Attempt) -> Error {
        match attempt {
            Attempt::Read(error) => StreamingError::Network(NetworkError::new(&error)),
            Attempt::Request(error) => rpc_error(error).into(),
        }
    }
}

fn unreadable(error: convert::Malformed) -> Attempt {
    Attempt::Request(RequestError::Refused {
        code: tonic::Code::Internal,
        text: error.to_string(),
    })
}

/// Sends what the receiver does not have. `taken`: bytes that it said it has.
async fn attempt(
    client: &GroupClient,
    begin: Bytes,
    copy: Option<&Frozen>,
    taken: &mut u64,
) -> Result<Vote, Attempt> {
    let begun = client
        .call(Lane::Bulk, Kind::CheckpointBegin, begin, CHUNK_LIMIT)
        .await?;
    let begun: CheckpointBegun = convert::decode("checkpoint begun", begun).map_err(unreadable)?;
    let transfer_id = begun.transfer_id;
    if let Some(copy) = copy {
        *taken = begun.received.iter().map(|file| file.size_bytes).sum();
        send_rest(client, begun, copy).await?;
    }
    installed(client, transfer_id).await
}

async fn send_rest(client: &GroupClient, begun: CheckpointBegun, copy: &Frozen) -> Result<(), Attempt> {
    let transfer_id = begun.transfer_id;
    let there: BTreeMap<String, u64> = begun
        .received
        .into_iter()
        .map(|file| (file.name, file.size_bytes))
        .collect();
    let mut in_flight = VecDeque::new();
    for file in &copy.files {
        let mut offset = there.get(&file.name).copied().unwrap_or(0);
        // An empty file is sent too, as one empty chunk.
        let mut first = offset == 0;
        while first || offset < file.size_bytes {
            first = false;
            let data = read(&client.network.env, &copy.checkpoint, &file.name, offset)
                .await
                .map_err(Attempt::Read)?;
            if data.is_empty() && offset < file.size_bytes {
                return Err(Attempt::Read(io::Error::from(io::ErrorKind::UnexpectedEof)));
            }
            client.network.pace.take(data.len()).await;
            client.network.host.give_way(data.len()).await;
            let hash = xxhash_rust::xxh3::xxh3_64(&data);
            let length = data.len() as u64;
            let chunk = CheckpointChunk {
                transfer_id,
                name: file.name.clone(),
                offset,
                data,
                hash,
            };
            if in_flight.len() >= CHUNKS_IN_FLIGHT {
                confirm(&mut in_flight).await?;
            }
            in_flight.push_back(client.begin(Lane::Bulk, Kind::CheckpointChunk, convert::encode(&chunk))?);
            offset += length;
        }
    }
    while !in_flight.is_empty() {
        confirm(&mut in_flight).await?;
    }
    Ok(())
}

/// Asks for the installation until it is done: it may take long, and sending all again would not make it shorter.
async fn installed(client: &GroupClient, transfer_id: u64) -> Result<Vote, Attempt> {
    let end = convert::encode(&CheckpointEnd { transfer_id });
    loop {
        let done = client
            .call(Lane::Bulk, Kind::CheckpointEnd, end.clone(), CHUNK_LIMIT)
            .await?;
        let done: CheckpointDone = convert::decode("checkpoint done", done).map_err(unreadable)?;
        if let Some(vote) = done.vote {
            return Ok(convert::vote_in(&vote));
        }
    }
}

async fn confirm(in_flight: &mut VecDeque<crate::peer::Reply>) -> Result<(), RequestError> {
    if let Some(reply) = in_flight.pop_front() {
        reply.within(CHUNK_LIMIT).await?;
    }
    Ok(())
}

async fn read(env: &Env, checkpoint: &Arc<dyn Checkpoint>, name: &str, offset: u64) -> io::Result<Bytes> {
    let (checkpoint, name) = (checkpoint.clone(), name.to_owned());
    let reading = move || checkpoint.read(&name, offset, BULK_CHUNK_BYTES);
    env.blocking.run(reading).await.flatten()
}

#[cfg(test)]
mod tests;
