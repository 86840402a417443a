//! Validates a snapshot and turns it into the steps of an import.
//!
//! ```text
//! Import -> leases (frozen) -> events, newest first -> leases again (with their remaining TTL) -> Publish
//! ```
//!
//! Leases come first because keys refer to them. They are sent again at the end so that the time spent
//! importing does not count against them.

use machine::command::{KeyValue, RestoreFill, RestoreImport, RestoreStep, RestoredLease};
use machine::outcome::Empty;
use machine::record::kv::KvRecord;
use prost::Message;
use sha2::{Digest, Sha256};
use types::limits;

use crate::bolt::read::{Cursor, Database, Entry, Source};
use crate::schema::{self, CHECKSUM_BYTES, EventKey};
use crate::{Auth, Error};

/// Overhead charged to a step per entry, since each one expands to several records when applied.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Size of the reads that compute the checksum.
const READ_BYTES: u64 = 1 << 20;

/// What a snapshot contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// The current revision.
    pub revision: i64,
    /// The compact revision, or 0.
    pub compact_revision: i64,
    /// Number of puts and deletes, including those of the history.
    pub events: u64,
    /// Number of leases.
    pub leases: u64,
    /// Size of the keys and values of all events.
    pub bytes: u64,
    /// Whether the source had authentication turned on.
    pub auth_enabled: bool,
}

/// A snapshot whose events and leases are all valid.
pub struct Snapshot {
    database: Database,
    summary: Summary,
    auth: Auth,
}

impl Snapshot {
    /// Reads and validates the entire snapshot. Without `check_hash`, it also accepts a bare database, such as
    /// `member/snap/db` of a stopped etcd. Blocks.
    pub fn open(source: impl Source + 'static, check_hash: bool) -> Result<Snapshot, Error> {
        let database = Database::open(Box::new(source))?;
        if check_hash {
            verify_checksum(database.source())?;
        }
        let summary = summarize(&database)?;
        let auth = Auth {
            enabled: summary.auth_enabled,
            users: read_all(&database, schema::USERS)?,
            roles: read_all(&database, schema::ROLES)?,
        };
        Ok(Snapshot {
            database,
            summary,
            auth,
        })
    }

    /// The users and roles, which are not part of [`Snapshot::steps`].
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// What the snapshot contains.
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// Raises the revision, if it is lower.
    pub fn advance_to(&mut self, revision: i64) {
        self.summary.revision = self.summary.revision.max(revision);
    }

    /// Returns the steps of the import, to be numbered from 0. See [`RestoreImport::bump_revision`].
    pub fn steps(self, bump_revision: bool) -> Steps {
        let begin = RestoreImport {
            revision: self.summary.revision,
            compact_revision: self.summary.compact_revision,
            bump_revision,
        };
        Steps {
            database: self.database,
            phase: Phase::Begin(begin),
            cursor: None,
            deferred: None,
        }
    }
}

fn verify_checksum(source: &dyn Source) -> Result<(), Error> {
    let size_bytes = source.size_bytes()?;
    // etcd's own test: a database consists of whole sectors.
    if size_bytes % 512 != CHECKSUM_BYTES {
        return Err(Error::MissingChecksum);
    }
    let end = size_bytes - CHECKSUM_BYTES;
    let mut hash = Sha256::new();
    let mut buffer = Vec::new();
    for offset in (0..end).step_by(READ_BYTES as usize) {
        buffer.resize(READ_BYTES.min(end - offset) as usize, 0);
        source.read_into(&mut buffer, offset)?;
        hash.update(&buffer);
    }
    let mut expected = [0; CHECKSUM_BYTES as usize];
    source.read_into(&mut expected, end)?;
    if hash.finalize()[..] == expected {
        Ok(())
    } else {
        Err(Error::Corrupt("its SHA-256 checksum does not match".to_owned()))
    }
}

fn summarize(database: &Database) -> Result<Summary, Error> {
    let mut summary = Summary {
        revision: 1,
        ..Summary::default()
    };
    let mut last = None;
    let has_keys = for_each(database, schema::KEYS, |entry| {
        if let Some(revision) = bumped_revision(&entry) {
            summary.revision = summary.revision.max(revision);
            return Ok(());
        }
        let event = decode_event(entry)?;
        if last.replace(event.position()) == Some(event.position()) {
            return Err(corrupt_event(event.kv.mod_revision));
        }
        summary.revision = summary.revision.max(event.kv.mod_revision);
        summary.events += 1;
        summary.bytes += event.size_bytes();
        Ok(())
    })?;
    if !has_keys {
        return Err(Error::NotSnapshot(
            "it is a bbolt database without etcd's key bucket",
        ));
    }
    for_each(database, schema::LEASES, |entry| {
        summary.leases += 1;
        decode_lease(entry).map(drop)
    })?;
    for_each(database, schema::META, |entry| {
        if schema::COMPACT_REVISIONS.iter().any(|name| entry.key == name) {
            let invalid = || Error::Corrupt("its compact revision is invalid".to_owned());
            let revision = EventKey::decode(&entry.value).ok_or_else(invalid)?.revision;
            summary.compact_revision = summary.compact_revision.max(revision);
            summary.revision = summary.revision.max(revision);
        }
        Ok(())
    })?;
    for_each(database, schema::AUTH, |entry| {
        summary.auth_enabled |= entry.key == schema::AUTH_ENABLED && entry.value[..] == [1];
        Ok(())
    })?;
    Ok(summary)
}

/// Reads the users or the roles.
fn read_all<T: Message + Default>(database: &Database, bucket: &str) -> Result<Vec<T>, Error> {
    let mut all = Vec::new();
    for_each(database, bucket, |entry| {
        let decoded = T::decode(entry.value);
        all.push(decoded.map_err(|_| Error::Corrupt("a user or a role is invalid".to_owned()))?);
        Ok(())
    })?;
    all.reverse();
    Ok(all)
}

/// Visits the entries of a bucket, and returns whether it exists.
fn for_each(
    database: &Database,
    bucket: &str,
    mut visit: impl FnMut(Entry) -> Result<(), Error>,
) -> Result<bool, Error> {
    let Some(mut cursor) = database.bucket(bucket)? else {
        return Ok(false);
    };
    while let Some(entry) = cursor.previous(database)? {
        visit(entry)?;
    }
    Ok(true)
}

/// The revision in the empty entry with which `etcdutl snapshot restore --bump-revision` advances it. That is no event.
fn bumped_revision(entry: &Entry) -> Option<i64> {
    let key = EventKey::decode(&entry.key).filter(|key| entry.value.is_empty() && !key.delete)?;
    Some(key.revision)
}

fn corrupt_event(revision: i64) -> Error {
    Error::Corrupt(format!("the event at revision {revision} is invalid"))
}

fn decode_event(entry: Entry) -> Result<KvRecord, Error> {
    let Some(EventKey {
        revision,
        sub,
        delete,
    }) = EventKey::decode(&entry.key)
    else {
        return Err(Error::Corrupt("an event has an invalid revision".to_owned()));
    };
    let mut kv = KeyValue::decode(entry.value).map_err(|_| corrupt_event(revision))?;
    if delete {
        kv = KeyValue {
            key: kv.key,
            mod_revision: revision,
            ..KeyValue::default()
        };
    }
    let is_put = (1..=revision).contains(&kv.create_revision) && (1..i64::MAX / 2).contains(&kv.version);
    if kv.key.is_empty() || revision == 0 || kv.mod_revision != revision || !(delete || is_put) {
        return Err(corrupt_event(revision));
    }
    if kv.key.len() > limits::KEY_BYTES || kv.key.len() + kv.value.len() > limits::REQUEST_BYTES {
        return Err(Error::TooLarge(format!(
            "key \"{}\" at revision {revision} has {} bytes and a value of {}, but the limits are {} for a key \
             and {} for both",
            kv.key[..kv.key.len().min(100)].escape_ascii(),
            kv.key.len(),
            kv.value.len(),
            limits::KEY_BYTES,
            limits::REQUEST_BYTES,
        )));
    }
    Ok(KvRecord {
        kv,
        sub,
        delete,
        ..KvRecord::default()
    })
}

fn decode_lease(entry: Entry) -> Result<RestoredLease, Error> {
    let lease = schema::Lease::decode(entry.value).ok();
    let lease = lease.filter(|lease| lease.id != 0 && entry.key[..] == lease.id.to_be_bytes());
    let lease = lease.ok_or_else(|| Error::Corrupt("a lease is invalid".to_owned()))?;
    let ttl_s = lease
        .ttl_s
        .clamp(limits::LEASE_TTL_MIN_S, limits::LEASE_TTL_MAX_S);
    let remaining_s = if lease.remaining_s > 0 {
        lease.remaining_s.min(ttl_s)
    } else {
        ttl_s
    };
    Ok(RestoredLease {
        id: lease.id,
        ttl_s,
        remaining_ms: remaining_s.unsigned_abs() * 1000,
    })
}

/// The kind of the next step.
#[derive(Clone, Copy)]
enum Phase {
    Begin(RestoreImport),
    Leases,
    Events,
    Deadlines,
    Publish,
    Finished,
}

/// The steps of an import. Each reads the file, and so blocks.
pub struct Steps {
    database: Database,
    phase: Phase,
    /// The position in the current phase's bucket.
    cursor: Option<Cursor>,
    /// The entry that did not fit into the previous step.
    deferred: Option<Entry>,
}

impl Steps {
    fn step(&mut self) -> Result<Option<RestoreStep>, Error> {
        let phase = self.phase;
        let mut fill = RestoreFill::default();
        match phase {
            Phase::Begin(begin) => {
                self.phase = Phase::Leases;
                return Ok(Some(RestoreStep::Import(begin)));
            }
            Phase::Leases => {
                for entry in self.read(schema::LEASES, Phase::Events)? {
                    let remaining_ms = limits::LEASE_TTL_MAX_S.unsigned_abs() * 1000;
                    fill.leases.push(RestoredLease {
                        remaining_ms,
                        ..decode_lease(entry)?
                    });
                }
            }
            Phase::Events => {
                let entries = self.read(schema::KEYS, Phase::Deadlines)?;
                fill.records = entries
                    .into_iter()
                    .filter(|entry| bumped_revision(entry).is_none())
                    .map(decode_event)
                    .collect::<Result<_, _>>()?;
            }
            Phase::Deadlines => {
                let entries = self.read(schema::LEASES, Phase::Publish)?;
                fill.leases = entries.into_iter().map(decode_lease).collect::<Result<_, _>>()?;
            }
            Phase::Publish => {
                self.phase = Phase::Finished;
                return Ok(Some(RestoreStep::Publish(Empty {})));
            }
            Phase::Finished => return Ok(None),
        }
        Ok(Some(RestoreStep::Fill(fill)))
    }

    /// Reads as many entries of a bucket as fit into one step. At the bucket's end, moves on to phase `next`.
    fn read(&mut self, bucket: &str, next: Phase) -> Result<Vec<Entry>, Error> {
        if self.cursor.is_none() {
            self.cursor = self.database.bucket(bucket)?;
        }
        let size_bytes = |entry: &Entry| entry.value.len() + ENTRY_OVERHEAD_BYTES;
        let mut entries: Vec<Entry> = self.deferred.take().into_iter().collect();
        let mut step_bytes: usize = entries.iter().map(size_bytes).sum();
        while let Some(cursor) = &mut self.cursor
            && let Some(entry) = cursor.previous(&self.database)?
        {
            step_bytes += size_bytes(&entry);
            // A large entry gets its own step, because with others it might exceed the size limit of a command.
            if step_bytes > limits::RESTORE_STEP_BYTES && !entries.is_empty() {
                self.deferred = Some(entry);
                return Ok(entries);
            }
            entries.push(entry);
        }
        self.cursor = None;
        self.phase = next;
        Ok(entries)
    }
}

impl Iterator for Steps {
    type Item = Result<RestoreStep, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.phase = Phase::Finished;
        }
        step.transpose()
    }
}
