//! Turns a key space into a snapshot, without a temporary file.
//!
//! The header of a bbolt file names its root page and its size, which are known only at the end. The pages
//! are therefore generated twice from the same view: once to compute the header, and once to be sent.

use std::mem::take;
use std::ops::ControlFlow;

use bytes::Bytes;
use machine::command::KeyValue;
use machine::record::key::{self, Kind};
use machine::record::kv::{self, KvRecord};
use machine::record::{Space, lease, ownership};
use machine::{View, ViewError};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::Auth;
use crate::bolt::write::{Pages, Tree};
use crate::schema::{self, EventKey};

/// Size of the records after which a step ends.
const STEP_BYTES: usize = 256 * 1024;

/// The buckets of etcd 3.4 and 3.5, sorted. Those of alarms and members stay empty.
const BUCKETS: [&str; 10] = [
    "alarm",
    schema::AUTH,
    schema::ROLES,
    schema::USERS,
    "cluster",
    schema::KEYS,
    schema::LEASES,
    "members",
    "members_removed",
    schema::META,
];

/// The next part of a snapshot file.
#[derive(Debug, Default)]
pub struct Chunk {
    /// The bytes. Empty while the export is still computing the header.
    pub data: Vec<u8>,
    /// Bytes that follow this chunk, not counting the checksum.
    pub remaining_bytes: u64,
}

/// A cursor that produces the snapshot file of one key space.
pub struct Export {
    pass: Pass,
    auth: Auth,
    phase: Phase,
    hash: Sha256,
    remaining_bytes: u64,
}

enum Phase {
    Measure,
    Send,
    Checksum,
    Finished,
}

impl Export {
    /// Starts the export of a key space.
    pub fn new(space: Space) -> Export {
        Export {
            pass: Pass::new(space),
            auth: Auth::default(),
            phase: Phase::Measure,
            hash: Sha256::new(),
            remaining_bytes: 0,
        }
    }

    /// Adds users and roles, before the first step.
    #[must_use]
    pub fn with_auth(self, auth: Auth) -> Export {
        Export { auth, ..self }
    }

    /// Does a bounded amount of work and returns its output, or `None` after the last chunk. Every call must
    /// pass the same point-in-time view. Blocks.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Chunk>, ViewError> {
        let data = match self.phase {
            Phase::Measure => {
                let root = self.pass.step(view, &self.auth)?;
                self.pass.pages.buffer.clear();
                let Some(root) = root else {
                    return Ok(Some(Chunk::default()));
                };
                let header = self.pass.pages.header(root);
                self.remaining_bytes = self.pass.pages.size_bytes();
                self.pass = Pass::new(self.pass.space);
                self.phase = Phase::Send;
                header
            }
            Phase::Send => {
                if self.pass.step(view, &self.auth)?.is_some() {
                    self.phase = Phase::Checksum;
                }
                take(&mut self.pass.pages.buffer)
            }
            Phase::Checksum => {
                assert_eq!(self.remaining_bytes, 0, "both passes must read the same view");
                self.phase = Phase::Finished;
                return Ok(Some(Chunk {
                    data: self.hash.finalize_reset().to_vec(),
                    remaining_bytes: 0,
                }));
            }
            Phase::Finished => return Ok(None),
        };
        self.hash.update(&data);
        self.remaining_bytes -= data.len() as u64;
        Ok(Some(Chunk {
            data,
            remaining_bytes: self.remaining_bytes,
        }))
    }
}

/// One traversal of the key space, which generates all pages after the header.
struct Pass {
    space: Space,
    pages: Pages,
    /// The record ranges that are left to read, last first.
    ranges: Vec<(Kind, Bytes, Bytes)>,
    events: Tree,
    leases: Tree,
}

impl Pass {
    fn new(space: Space) -> Pass {
        let log = key::family(space, Kind::Log);
        let leases = key::family(space, Kind::Lease);
        // etcd sorts lease ids as unsigned numbers, so the negative ones come last.
        let ranges = vec![
            (Kind::Lease, leases.0, key::lease(space, 0)),
            (Kind::Lease, key::lease(space, 0), leases.1),
            (Kind::Log, log.0, log.1),
        ];
        Pass {
            space,
            pages: Pages::new(),
            ranges,
            events: Tree::default(),
            leases: Tree::default(),
        }
    }

    /// Adds the next records. After the last, returns the root page.
    fn step(&mut self, view: &dyn View, auth: &Auth) -> Result<Option<u64>, ViewError> {
        let Some((kind, from, to)) = self.ranges.pop() else {
            return self.finish(view, auth).map(Some);
        };
        let mut values = Vec::new();
        let mut step_bytes = 0;
        view.scan(&from, &to, false, &mut |key, value| {
            if step_bytes >= STEP_BYTES {
                self.ranges.push((kind, Bytes::copy_from_slice(key), to.clone()));
                return ControlFlow::Break(());
            }
            step_bytes += key.len() + value.len();
            values.push(Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        })?;
        let clock_ms = ownership::clock_ms(view, self.space.slot, 0)?;
        for value in values {
            let (tree, entry) = match kind {
                Kind::Log => (&mut self.events, event_entry(value)),
                _ => (&mut self.leases, lease_entry(value, clock_ms)),
            };
            let (key, value) =
                entry.map_err(|error| ViewError::new(format!("cannot decode a record: {error}")))?;
            tree.push(&mut self.pages, key, value);
        }
        Ok(None)
    }

    fn finish(&mut self, view: &dyn View, auth: &Auth) -> Result<u64, ViewError> {
        let revision = kv::namespace(view, self.space)?.compact_revision;
        let mut meta = Tree::default();
        for name in schema::COMPACT_REVISIONS.into_iter().filter(|_| revision > 0) {
            let value = EventKey {
                revision,
                ..EventKey::default()
            };
            meta.push(&mut self.pages, name.into(), value.encode());
        }
        let mut buckets = Tree::default();
        for name in BUCKETS {
            let tree = match name {
                schema::KEYS => take(&mut self.events),
                schema::LEASES => take(&mut self.leases),
                schema::META => take(&mut meta),
                schema::AUTH if auth.enabled => self.tree([(schema::AUTH_ENABLED, vec![1])]),
                schema::USERS => self.tree(auth.users.iter().map(|user| (&*user.name, user.encode_to_vec()))),
                schema::ROLES => self.tree(auth.roles.iter().map(|role| (&*role.name, role.encode_to_vec()))),
                _ => Tree::default(),
            };
            let root = tree.finish(&mut self.pages);
            buckets.push_bucket(&mut self.pages, name, root);
        }
        Ok(buckets.finish(&mut self.pages))
    }

    fn tree<'a>(&mut self, sorted: impl IntoIterator<Item = (&'a str, Vec<u8>)>) -> Tree {
        let mut tree = Tree::default();
        for (key, value) in sorted {
            tree.push(&mut self.pages, key.to_owned().into(), value.into());
        }
        tree
    }
}

fn event_entry(record: Bytes) -> Result<(Bytes, Bytes), prost::DecodeError> {
    let KvRecord {
        mut kv, sub, delete, ..
    } = KvRecord::decode(record)?;
    let key = EventKey {
        revision: kv.mod_revision,
        sub,
        delete,
    };
    if delete {
        kv = KeyValue {
            key: kv.key,
            ..KeyValue::default()
        };
    }
    Ok((key.encode(), kv.encode_to_vec().into()))
}

fn lease_entry(record: Bytes, clock_ms: u64) -> Result<(Bytes, Bytes), prost::DecodeError> {
    let lease::Lease {
        id,
        ttl_s,
        deadline_ms,
        ..
    } = lease::Lease::decode(record)?;
    // An overdue lease gets one second, because 0 stands for the full TTL.
    let remaining_s = deadline_ms.saturating_sub(clock_ms).div_ceil(1000).max(1) as i64;
    let lease = schema::Lease {
        id,
        ttl_s,
        remaining_s,
    };
    Ok((id.to_be_bytes().to_vec().into(), lease.encode_to_vec().into()))
}
