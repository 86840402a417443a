//! Turns one key space of a snapshot into the commands that recreate it in a running cluster.
//!
//! ```text
//! Begin -> leases (frozen) -> keys -> leases again (with their remaining TTL) -> Publish
//! ```
//!
//! Leases come first because keys refer to them. They are sent again at the end so that the time spent
//! copying keys does not count against them. Sessions are not copied, because they belong to the source key
//! space.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;

use types::limits;

use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::outcome::Empty;
use crate::record::key::{self, Kind};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::lease::Lease;
use crate::record::{Space, decode, ownership};
use crate::view::{View, ViewError};

/// Overhead charged per record, since each one expands to several records when applied.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// The next phase of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CopyPhase {
    Begin,
    /// This phase and the next two hold the record key to resume from.
    Leases(Bytes),
    Keys(Bytes),
    Deadlines(Bytes),
    Publish,
    Finished,
}

/// A cursor that produces the restore commands for one key space.
#[derive(Debug, Clone)]
pub struct SpaceCopy {
    source: Space,
    metadata: Namespace,
    clock_ms: u64,
    token: u64,
    steps: u64,
    /// The revision from which the copy jumps.
    begin_revision: i64,
    next: CopyPhase,
}

impl SpaceCopy {
    /// Starts a copy of the key space `source` in `view`. `token` must be random. Returns `None` if the
    /// source is incomplete because it was itself being restored.
    pub fn new(view: &dyn View, source: Space, token: u64) -> Result<Option<SpaceCopy>, ViewError> {
        let metadata = kv::namespace(view, source)?;
        let clock_ms = ownership::clock_ms(view, source.slot, 0)?;
        Ok(metadata.restoring().is_none().then_some(SpaceCopy {
            source,
            begin_revision: metadata.revision,
            metadata,
            clock_ms,
            token,
            steps: 0,
            next: CopyPhase::Begin,
        }))
    }

    /// Derives the copy's revision from the time, so that it passes that of an earlier copy with the same name. Only a
    /// source that is ahead of the clock jumps from its own, which would be the same for every copy.
    pub fn set_time(&mut self, wall_ms: u64) {
        let revision = super::revision_before_jump(wall_ms);
        if revision > 0 && revision.saturating_add(super::REVISION_JUMP as i64) > self.metadata.revision {
            self.begin_revision = revision;
        }
    }

    /// The source key space's metadata.
    pub fn metadata(&self) -> &Namespace {
        &self.metadata
    }

    /// Returns the next command, or `None` after the last. Every call must pass the same view.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Restore>, ViewError> {
        let first = |kind| key::family(self.source, kind).0;
        let (step, next) = match &self.next {
            CopyPhase::Begin => {
                let revision = self.begin_revision;
                let begin = RestoreStep::Begin(RestoreBegin { revision });
                (begin, CopyPhase::Leases(first(Kind::Lease)))
            }
            CopyPhase::Leases(from) => {
                let (leases, more) = self.leases(view, from, false)?;
                let next = more.map_or_else(|| CopyPhase::Keys(first(Kind::Head)), CopyPhase::Leases);
                (leases, next)
            }
            CopyPhase::Keys(from) => {
                let read = |head: &[u8]| kv::decode_head(view, self.source, head);
                let (mut records, more) = read_chunk(view, from, self.source, Kind::Head, read)?;
                // History is not copied, so the back pointers would dangle.
                records.iter_mut().for_each(KvRecord::unlink);
                let leases = Vec::new();
                let next = more.map_or_else(|| CopyPhase::Deadlines(first(Kind::Lease)), CopyPhase::Keys);
                (RestoreStep::Fill(RestoreFill { leases, records }), next)
            }
            CopyPhase::Deadlines(from) => {
                let (leases, more) = self.leases(view, from, true)?;
                (leases, more.map_or(CopyPhase::Publish, CopyPhase::Deadlines))
            }
            CopyPhase::Publish => (RestoreStep::Publish(Empty {}), CopyPhase::Finished),
            CopyPhase::Finished => return Ok(None),
        };
        self.next = next;
        self.steps += 1;
        Ok(Some(Restore {
            token: self.token,
            number: self.steps - 1,
            step: Some(step),
        }))
    }

    /// Returns the command that aborts the restore.
    pub fn abort(&self) -> Restore {
        Restore {
            token: self.token,
            number: self.steps,
            step: Some(RestoreStep::Abort(Empty {})),
        }
    }

    fn leases(
        &self,
        view: &dyn View,
        from: &[u8],
        running: bool,
    ) -> Result<(RestoreStep, Option<Bytes>), ViewError> {
        let read = |lease: &[u8]| decode("a lease", Bytes::copy_from_slice(lease));
        let (leases, more) = read_chunk(view, from, self.source, Kind::Lease, read)?;
        let restored = |lease: Lease| RestoredLease {
            id: lease.id,
            ttl_s: lease.ttl_s,
            remaining_ms: if running {
                lease.end_ms(self.clock_ms).saturating_sub(self.clock_ms)
            } else {
                limits::LEASE_TTL_MAX_S.unsigned_abs() * 1000
            },
        };
        let fill = RestoreFill {
            leases: leases.into_iter().map(restored).collect(),
            records: Vec::new(),
        };
        Ok((RestoreStep::Fill(fill), more))
    }
}

/// Reads as many records of a family as fit in one step, starting at `from`. Also returns the key to resume
/// from.
fn read_chunk<M: Message>(
    view: &dyn View,
    from: &[u8],
    source: Space,
    kind: Kind,
    read: impl Fn(&[u8]) -> Result<M, ViewError>,
) -> Result<(Vec<M>, Option<Bytes>), ViewError> {
    let mut chunk = Vec::new();
    let mut chunk_bytes = 0;
    let mut next = None;
    view.scan(from, &key::family(source, kind).1, false, &mut |key, value| {
        let record = read(value);
        // A large record gets its own step, because with others it might exceed the size limit of a command.
        chunk_bytes += record.as_ref().map_or(0, M::encoded_len) + RECORD_OVERHEAD_BYTES;
        if chunk_bytes > limits::RESTORE_STEP_BYTES && !chunk.is_empty() {
            next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        chunk.push(record);
        ControlFlow::Continue(())
    })?;
    Ok((chunk.into_iter().collect::<Result<_, _>>()?, next))
}
