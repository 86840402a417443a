//! Rewrites the records of a snapshot set so that they can start a new cluster. The caller commits the
//! returned changes on top of each partition's restored state.
//!
//! The old cluster may have kept running after its snapshots, or may still be running, so its clients and
//! hosts may have seen state that the new cluster lacks. They must not mistake one cluster for the other:
//!
//! - The cluster gets a new id and a higher restore epoch.
//! - Revisions, ids and generations jump far past anything that the old cluster can have allocated since. Those that
//!   clients and hosts keep are derived from the epoch, so they also pass those of an earlier restore: see
//!   [`RestoreJump`]. Only node ids restart at 1, because a node is also identified by its cluster id.
//! - All earlier history counts as compacted, so a watcher that resumes gets a compaction error.
//! - Sessions keep their cached replies but execute nothing new, because the old cluster may already have
//!   executed a late write.
//! - Entity applications lose their members, owners and ticket key, so that no call reaches a member of the old cluster.
//!
//! Invariant: user data is unchanged. Keys are preserved, and leases keep their remaining TTL.
//!
//! [`SpaceCopy`] restores a single key space into a running cluster instead. See docs/design/restore.md.

mod copy;
mod slots;
mod survivors;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use types::epoch::{CLUSTER_VERSION, RestoreJump};
use types::{ClusterId, Incarnation, NodeId, PartitionId, ReplicaId, Slot, limits};

use crate::apply::Context;
use crate::guard::GuardPolicy;
use crate::outcome::Change;
use crate::record::audit::{self, AuditBatch, AuditOutcome, AuditRecord};
use crate::record::auth;
use crate::record::key::{self, Kind};
use crate::record::meta::{self, Cluster, ClusterMap, Namespace, Node, NodeState, Partition, Replica, Site};
use crate::record::meta::{LostHosts, Moves, SlotMap};
use crate::record::session::Session;
use crate::record::slot_set::SlotSet;
use crate::record::snapshot::{self, SnapshotCounters};
use crate::record::{Space, decode, encode, state};
use crate::view::{View, ViewError};

pub use copy::SpaceCopy;
pub use slots::{SlotLosses, locate_slots};
pub use survivors::{key_spaces, reconcile_map};

/// How far the revision jumps when a single key space is restored or imported.
pub const REVISION_JUMP: u64 = 1_000_000_000;
/// How far the ids, counters and generations jump that have a meaning only together with the cluster id.
const ID_JUMP: u64 = 1_000_000;
/// Key space ids have 32 bits, so their clock starts in 2026, as a Unix time, and advances slowly.
const KEY_SPACE_ORIGIN: u64 = 1_767_225_600;
const KEY_SPACES_PER_SECOND: u64 = 2;
/// Maximum number of ancestors that a cluster remembers.
const MAX_ANCESTORS: usize = 64;
/// The first node of the new cluster.
pub const FIRST_NODE: NodeId = NodeId(1);

/// What distinguishes one restore from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occasion {
    /// The new cluster's id, which is random.
    pub cluster: ClusterId,
    /// Its first node's incarnation, which is random.
    pub incarnation: Incarnation,
    /// The current time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The highest epoch of an earlier restore that is known, or 0.
    pub last_epoch: u64,
    /// The command, for the audit log.
    pub command: &'static str,
    /// Where the data comes from, for the audit log.
    pub source: String,
}

/// Why a restore cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The map has no cluster record.
    #[error("the cluster map has no cluster record")]
    NoCluster,
    /// The epoch, or an id that is derived from it, does not fit its field.
    #[error("restore epoch {0} is too high; check this host's clock")]
    EpochTooHigh(u64),
}

/// The metadata of a new single-node cluster, derived from the old cluster's map.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    cluster: Cluster,
    node: Node,
    partitions: Vec<Partition>,
    slots: SlotMap,
    namespaces: Vec<Namespace>,
    sites: Vec<Site>,
    guard_policies: Vec<GuardPolicy>,
    jump: RestoreJump,
    audit: AuditRecord,
}

impl Plan {
    /// Plans a restore. `map` must be at least as new as every snapshot in the set.
    pub fn new(map: ClusterMap, occasion: &Occasion) -> Result<Plan, PlanError> {
        let old = map.cluster.ok_or(PlanError::NoCluster)?;
        let last_recovery = old.moves.as_ref().map_or(0, Moves::last_restore_epoch);
        let last_epoch = old.restore_epoch.max(last_recovery).max(occasion.last_epoch);
        let jump = RestoreJump {
            from: old.restore_epoch,
            to: last_epoch.saturating_add(1).max(occasion.wall_ms / 1000),
        };
        let next_namespace =
            next_key_space(old.next_namespace, jump).filter(|_| jump.to <= RestoreJump::MAX_EPOCH);
        let next_namespace = next_namespace.ok_or(PlanError::EpochTooHigh(jump.to))?;
        let mut ancestors = old.ancestors.clone();
        ancestors.push(old.id);
        ancestors.drain(..ancestors.len().saturating_sub(MAX_ANCESTORS));
        // Older builds would derive other ids from the epoch, so none may join.
        let version = old.version.max(CLUSTER_VERSION.0);
        let first = old.next_replica.saturating_add(ID_JUMP);
        let replica = |partition: u32| Replica {
            id: first.saturating_add(u64::from(partition)),
            node: FIRST_NODE.0,
            voter: true,
            founder: false,
            replaces: 0,
        };
        let partitions = map.partitions.iter().map(|partition| Partition {
            id: partition.id,
            generation: partition.generation.saturating_add(ID_JUMP),
            replicas: vec![replica(partition.id)],
            kept_voters: 0,
        });
        // Moves in progress are abandoned.
        let epochs = map.slots.ranges.iter().map(|range| range.epoch);
        let moves = (old.moves.is_some() || map.slots.has_moved()).then(|| Moves {
            last_epoch: epochs.max().unwrap_or(0),
            ..Moves::default()
        });
        Ok(Plan {
            jump,
            audit: AuditRecord {
                wall_ms: occasion.wall_ms,
                principal: "local".to_owned(),
                method: occasion.command.to_owned(),
                target: format!(
                    "{}, as cluster {} with restore epoch {}",
                    occasion.source, occasion.cluster, jump.to
                ),
                outcome: AuditOutcome::Ok as i32,
                count: 1,
                ..AuditRecord::default()
            },
            partitions: partitions.collect(),
            // The node registers its addresses when it starts, as on any other start.
            node: Node {
                id: FIRST_NODE.0,
                incarnation: occasion.incarnation.0,
                state: NodeState::Active as i32,
                version,
                ..Node::default()
            },
            slots: map.slots,
            namespaces: map.namespaces,
            sites: map.sites,
            guard_policies: map.guard_policies,
            cluster: Cluster {
                id: occasion.cluster.0,
                version,
                ancestors,
                restore_epoch: jump.to,
                map_revision: old.map_revision.saturating_add(ID_JUMP),
                next_node: FIRST_NODE.0 + 1,
                next_replica: replica(old.partitions).id.saturating_add(1),
                next_namespace,
                last_host: old.last_host.saturating_add(ID_JUMP),
                // Both refer to the old cluster's nodes.
                alarms: Vec::new(),
                leader_pins: Vec::new(),
                moves,
                ..old
            },
        })
    }

    /// Makes the new cluster forget all hosts, and restore their services' data to a time. See [`LostHosts`].
    pub fn without_hosts(mut self, restore_to_ms: u64) -> Plan {
        self.cluster.lost_hosts = Some(LostHosts {
            last_host: self.cluster.last_host,
            restore_to_ms,
        });
        self
    }

    /// The first node of the new cluster.
    pub fn node(&self) -> NodeId {
        FIRST_NODE
    }

    /// All partitions, each with its only replica.
    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, ReplicaId)> + '_ {
        let held = |partition: &Partition| {
            let replica = partition.replicas.first()?;
            Some((PartitionId(partition.id), ReplicaId(replica.id)))
        };
        self.partitions.iter().filter_map(held)
    }

    /// The restore epochs of the old and the new cluster.
    pub fn jump(&self) -> RestoreJump {
        self.jump
    }

    /// Returns the changes for the meta partition, whose records are in `view`. Sessions, schedules,
    /// settings, the audit log and, apart from the change `access`, access control are kept.
    /// The old cluster's snapshot jobs, tasks and latest snapshots are removed.
    pub fn cluster(&self, view: &dyn View, access: &auth::Update) -> Result<Vec<Change>, ViewError> {
        let mut context = restore_context(view)?;
        crate::apply::meta::overwrite_auth_entries(&mut context, access)?;
        // A namespace that is missing from the map was deleted after this snapshot was taken.
        let kept = |id: u32| self.namespaces.iter().any(|namespace| namespace.id == id);
        crate::apply::meta::remove_auth_entries(&mut context, |id| !kept(id))?;
        // An export that continues after an id must get the new entries. Whole turns keep the position in the ring.
        let mut ids = audit::counters(&context.overlay)?;
        let position = ids.changes % limits::AUDIT_ENTRIES;
        ids.changes = self
            .jump
            .advance(ids.changes - position, limits::AUDIT_ENTRIES)
            .saturating_add(position);
        context
            .overlay
            .put(key::single(Space::PARTITION, Kind::AuditCounters), encode(&ids))?;
        let batch = AuditBatch {
            append: vec![self.audit.clone()],
            complete: Vec::new(),
        };
        crate::apply::meta::append_audit(&context, &batch)?;
        let overlay = &context.overlay;
        let dropped = [
            Kind::Node,
            Kind::Partition,
            Kind::SnapshotJob,
            Kind::SnapshotPart,
            Kind::SnapshotTask,
            Kind::SnapshotLatest,
            Kind::Site,
            Kind::GuardPolicy,
        ];
        for kind in dropped {
            for (key, value) in family(view, Space::PARTITION, kind)? {
                overlay.remove_known(key, value)?;
            }
        }
        let last_lost_host = self.cluster.lost_hosts.map_or(0, |lost| lost.last_host);
        for (key, value) in family(view, Space::PARTITION, Kind::Host)? {
            if decode::<meta::Host>("a host", value.clone())?.id <= last_lost_host {
                overlay.remove_known(key, value)?;
            }
        }
        let put = |kind, id, record| overlay.put(key::number(Space::PARTITION, kind, id), record);
        put(Kind::Node, self.node.id, encode(&self.node))?;
        for partition in &self.partitions {
            put(Kind::Partition, u64::from(partition.id), encode(partition))?;
        }
        if self.cluster.moves.is_some() {
            overlay.put(key::single(Space::PARTITION, Kind::Slots), encode(&self.slots))?;
        }
        for namespace in meta::namespaces(view)?.iter().filter(|stored| !kept(stored.id)) {
            for kind in [Kind::NamespaceEntry, Kind::SnapshotSchedule] {
                overlay.remove(key::number(Space::PARTITION, kind, u64::from(namespace.id)))?;
            }
        }
        // The map has the newest settings. Raising the generation makes the leader send them to the data
        // partition again, whichever settings that partition's snapshot contains.
        for namespace in &self.namespaces {
            let namespace = Namespace {
                generation: namespace.generation.saturating_add(ID_JUMP),
                ..namespace.clone()
            };
            put(Kind::NamespaceEntry, u64::from(namespace.id), encode(&namespace))?;
        }
        let named = |kind, name: &str| key::named(Space::PARTITION, kind, name);
        for site in &self.sites {
            overlay.put(named(Kind::Site, &site.name), encode(site))?;
        }
        for policy in &self.guard_policies {
            overlay.put(named(Kind::GuardPolicy, &policy.name), encode(policy))?;
        }
        let old = snapshot::counters(view)?;
        let counters = SnapshotCounters {
            revision: old.revision.saturating_add(ID_JUMP),
            last_job: old.last_job.saturating_add(ID_JUMP),
            last_attempt: old.last_attempt.saturating_add(ID_JUMP),
            last_set: old.last_set.saturating_add(ID_JUMP),
            ..old
        };
        overlay.put(key::single(Space::PARTITION, Kind::Snapshots), encode(&counters))?;
        overlay.put(
            key::single(Space::PARTITION, Kind::Cluster),
            encode(&self.cluster),
        )?;
        Ok(context.finish(Vec::new())?.changes)
    }
}

/// The revision that [`REVISION_JUMP`] takes to the one that stands for this time, at the rate of a cluster restore.
pub fn revision_before_jump(wall_ms: u64) -> i64 {
    let revision = wall_ms.saturating_mul(RestoreJump::FAST / 1000);
    i64::try_from(revision.saturating_sub(REVISION_JUMP)).unwrap_or(0)
}

/// The new cluster's first key space id, if it fits. Agents keep instances and data under these ids.
fn next_key_space(old: u32, jump: RestoreJump) -> Option<u32> {
    let jump = RestoreJump {
        from: jump.from.saturating_sub(KEY_SPACE_ORIGIN),
        to: jump.to.saturating_sub(KEY_SPACE_ORIGIN),
    };
    // The margin covers a burst of creations, which the slow rate does not.
    let next = jump
        .advance(old.into(), KEY_SPACES_PER_SECOND)
        .checked_add(limits::NAMESPACES.into())?;
    u32::try_from(next).ok()
}

/// Creates a context with the restore count incremented, which fences the existing sessions.
fn restore_context(view: &dyn View) -> Result<Context<'_>, ViewError> {
    let mut context = Context::new(view)?;
    context.state.restores = context.state.restores.saturating_add(1);
    Ok(context)
}

/// Reads all records of one kind in a space.
fn family(view: &dyn View, space: Space, kind: Kind) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
    let (from, to) = key::family(space, kind);
    let mut found = Vec::new();
    view.scan(&from, &to, false, &mut |key, value| {
        found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Returns the changes for a data partition. `mapped` lists the key spaces that the map assigns to it. Those
/// without records are included, because they may have been written and watched after the snapshot.
/// The view of a partition whose data is lost is empty.
pub fn keys(view: &dyn View, mapped: &[Space], jump: RestoreJump) -> Result<Vec<Change>, ViewError> {
    fence_keys(restore_context(view)?, mapped, jump)
}

/// Like [`keys`], and makes the partition own exactly the slots that `map` assigns to it. Those in `lost` start empty.
pub fn partition(
    view: &dyn View,
    map: &ClusterMap,
    partition: PartitionId,
    lost: &SlotSet,
    jump: RestoreJump,
) -> Result<Vec<Change>, ViewError> {
    let mut context = restore_context(view)?;
    slots::adopt(&mut context, map, partition, lost)?;
    fence_keys(context, &map.spaces_of(partition), jump)
}

/// Returns the changes that turn what is left of a partition into the target of a recovery, in a cluster that keeps
/// running. It owns exactly `slots`, from attempt `epoch` on. Those of which `view` has no complete copy start empty.
pub fn recovered_partition(
    view: &dyn View,
    map: &ClusterMap,
    slots: &SlotSet,
    epoch: u64,
    jump: RestoreJump,
) -> Result<Vec<Change>, ViewError> {
    let mut context = Context::new(view)?;
    let is_missing = |slot: &Slot| context.ownership.holding(*slot).is_none();
    let missing = slots.iter().filter(is_missing).collect();
    slots::own(&mut context, &missing, |slot| {
        slots.contains(slot).then_some(epoch)
    })?;
    // The count of restores stays, because it must be equal in all partitions between which slots move.
    for space in state::stored_spaces(&context.overlay)? {
        for (key, value) in family(&context.overlay, space, Kind::Session)? {
            let session = Session {
                restores: u64::MAX,
                ..decode("a session", value)?
            };
            context.overlay.put(key, encode(&session))?;
        }
    }
    let spaces = map.namespaces.iter().map(Namespace::space);
    let mapped: Vec<Space> = spaces.filter(|space| slots.contains(space.slot)).collect();
    fence_keys(context, &mapped, jump)
}

fn fence_keys(
    mut context: Context<'_>,
    mapped: &[Space],
    jump: RestoreJump,
) -> Result<Vec<Change>, ViewError> {
    let mut spaces: BTreeSet<Space> = state::stored_spaces(&context.overlay)?.into_iter().collect();
    spaces.retain(|space| context.ownership.holding(space.slot).is_some());
    spaces.extend(mapped);
    for space in spaces.into_iter().filter(Space::is_key_space) {
        let mut metadata = context.metadata(space)?.clone();
        let revision = jump.advance(metadata.revision.unsigned_abs(), RestoreJump::FAST);
        metadata.revision = i64::try_from(revision).unwrap_or(i64::MAX);
        metadata.lease_id_counter = jump.advance(metadata.lease_id_counter, RestoreJump::FAST);
        metadata.compact(metadata.revision);
        context.set_metadata(space, metadata);
        for (key, _) in family(&context.overlay, space, Kind::EntityMember)? {
            context.overlay.remove(key)?;
        }
        let owners = key::single(space, Kind::EntityApplication);
        context.overlay.remove(owners)?;
    }
    Ok(context.finish(Vec::new())?.changes)
}

#[cfg(test)]
pub(crate) mod tests;
