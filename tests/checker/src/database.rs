//! A model of a replicated database that detects the loss of acknowledged writes.
//!
//! Each member has a log, whose length is its position. A primary appends writes, replicas copy them, and a
//! write is acknowledged once enough linked replicas have it. Like Redis, the database has no protection of its
//! own: several members can be primary, and a replica discards whatever its upstream lacks. It is therefore
//! only as safe as the sequence of `fence`, `promote` and `follow` calls that it receives.
//!
//! The property: a member that is promoted in some term has every write that was acknowledged in an earlier
//! term, whether before or after that promotion. That holds with asynchronous replication too, except for the writes that
//! a test [excuses](Database::excuse).

use std::collections::{BTreeMap, BTreeSet};

/// The role of a running member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// Neither accepts writes nor replicates. Every member starts like this.
    #[default]
    Fenced,
    /// Accepts writes. The value is the term of its promotion.
    Primary(u64),
    /// Replicates from the member with this id.
    Replica(u64),
}

/// What a member loses in a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only its role.
    Nothing,
    /// Its position, which reads 0 until it resynchronizes or is promoted. The data survives.
    Position,
    /// The second half of its log.
    Tail,
    /// All its data.
    Everything,
}

/// The result of a role probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    pub position: u64,
    /// The length of its log, even if it has lost its position.
    pub stored: u64,
    /// Whether a replica is streaming from its upstream.
    pub linked: bool,
    /// Whether the member was neither bootstrapped nor copied from one that was.
    pub empty: bool,
}

/// What a member has stored.
#[derive(Debug, Default)]
pub struct Disk {
    /// Its writes, in order.
    pub log: Vec<u64>,
    bootstrapped: bool,
}

#[derive(Debug, Default)]
struct Member {
    running: bool,
    /// The number of replicas that have to acknowledge its writes.
    acks: usize,
    /// Whether the writes that it takes now may be lost.
    is_excused: bool,
    role: Role,
    log: Vec<u64>,
    bootstrapped: bool,
    linked: bool,
    position_lost: bool,
    /// Whether it lost data in a crash and has not caught up since.
    data_lost: bool,
    /// On a primary, the index of the first write that is waiting for acknowledgements.
    pending_from: usize,
    /// The members whose acknowledgements it ignores.
    excluded: BTreeSet<u64>,
}

/// The members of one replication group.
#[derive(Debug, Default)]
pub struct Database {
    /// That of a new member.
    acks: usize,
    /// Whether it owns no keys, and so takes no writes.
    is_closed: bool,
    /// The last write that may be lost.
    excused: u64,
    members: BTreeMap<u64, Member>,
    writes: u64,
    acknowledged: BTreeSet<u64>,
    /// The term, the member and its log for the promotion with the highest term.
    newest: (u64, u64, Vec<u64>),
    /// The terms in which an operator accepted the loss of writes.
    forced: BTreeSet<u64>,
    violations: Vec<String>,
}

impl Database {
    /// Creates a group in which `acks` replicas acknowledge each write.
    pub fn new(acks: u32) -> Database {
        Database {
            acks: acks as usize,
            ..Database::default()
        }
    }

    /// Creates an asynchronous group whose writes have higher ids than `write`.
    pub fn after_write(write: u64) -> Database {
        Database {
            writes: write,
            ..Database::default()
        }
    }

    /// Starts a member, with its data if it has run before.
    pub fn start(&mut self, id: u64) {
        self.start_with(id, None);
    }

    /// Like [`Database::start`], but with the data of `disk` if there is one.
    pub fn start_with(&mut self, id: u64, disk: Option<Disk>) {
        let member = self.members.entry(id).or_insert_with(|| Member {
            acks: self.acks,
            ..Member::default()
        });
        member.running = true;
        if let Some(disk) = disk {
            member.log = disk.log;
            member.bootstrapped = disk.bootstrapped;
        }
    }

    /// Removes a member, and returns its data.
    pub fn take_disk(&mut self, id: u64) -> Option<Disk> {
        let Member {
            log, bootstrapped, ..
        } = self.members.remove(&id)?;
        Some(Disk { log, bootstrapped })
    }

    /// Sets the number of replicas that have to acknowledge a member's writes.
    pub fn configure(&mut self, id: u64, acks: u32) {
        self.members
            .entry(id)
            .and_modify(|member| member.acks = acks as usize);
    }

    /// That number.
    pub fn acks(&self, id: u64) -> u32 {
        self.members.get(&id).map_or(0, |member| member.acks as u32)
    }

    /// Whether a member acknowledges writes by itself, or is still alone with one that it has.
    pub fn is_asynchronous(&self, id: u64) -> bool {
        let mut others = self.members.iter().filter(|(other, _)| **other != id);
        let is_copied =
            |write: &u64| others.any(|(_, member)| member.log.iter().rev().any(|own| own == write));
        self.acks(id) == 0 || !self.acknowledged.last().is_none_or(is_copied)
    }

    /// Sets whether a member has a fault that excuses the loss of writes. That takes effect while it is the latest primary, or
    /// acts as one, and covers all writes so far.
    pub fn excuse(&mut self, id: u64, is_excused: bool) {
        self.members
            .entry(id)
            .and_modify(|member| member.is_excused = is_excused);
        if is_excused && id == self.newest.1 {
            self.excused = self.writes;
        }
    }

    /// Makes the group refuse writes, because its keys are moving to another.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Makes the group take writes again.
    pub fn open(&mut self) {
        self.is_closed = false;
    }

    /// Closes the group, and ends its responsibility for the writes so far.
    pub fn disown(&mut self) {
        self.close();
        self.acknowledged.clear();
    }

    /// Stops a member. Only one member at a time loses data; any other loses its position instead, so that
    /// every acknowledged write survives somewhere.
    pub fn crash(&mut self, id: u64, loss: Loss) {
        let mut others = self.members.iter().filter(|(other, _)| **other != id);
        let is_second_loss = others.any(|(_, member)| member.data_lost);
        let Some(member) = self.running_mut(id) else {
            return;
        };
        member.running = false;
        member.role = Role::Fenced;
        member.linked = false;
        match loss {
            Loss::Nothing => {}
            Loss::Tail | Loss::Everything if !is_second_loss => {
                member.data_lost = true;
                member.bootstrapped &= loss == Loss::Tail;
                let kept = if loss == Loss::Tail {
                    member.log.len() / 2
                } else {
                    0
                };
                member.log.truncate(kept);
            }
            _ => member.position_lost = true,
        }
        self.unlink_replicas(id);
    }

    /// Initializes a member's data. Idempotent.
    pub fn bootstrap(&mut self, id: u64) {
        if let Some(member) = self.running_mut(id) {
            member.bootstrapped = true;
        }
    }

    /// Makes a member stop accepting writes and replicating. Its linked replicas can still catch up.
    pub fn fence(&mut self, id: u64) {
        if let Some(member) = self.running_mut(id) {
            member.role = Role::Fenced;
            member.linked = false;
        }
    }

    /// Makes a member a replica of `upstream`. It links in the next call of [`Database::replicate`].
    pub fn follow(&mut self, id: u64, upstream: u64) {
        let role = Role::Replica(upstream);
        if let Some(member) = self.running_mut(id).filter(|member| member.role != role) {
            member.role = role;
            member.linked = false;
            self.unlink_replicas(id);
        }
    }

    /// Makes a member the primary of `term`, and checks that it has all acknowledged writes.
    pub fn promote(&mut self, id: u64, term: u64) {
        let Some(member) = self.running_mut(id) else {
            return;
        };
        if !matches!(member.role, Role::Primary(_)) {
            member.pending_from = member.log.len();
        }
        member.role = Role::Primary(term);
        member.linked = false;
        member.position_lost = false;
        let log = member.log.clone();
        let (newest_term, newest_id, _) = self.newest;
        if term == newest_term && id != newest_id {
            let text = format!("members {newest_id} and {id} were both promoted in term {term}");
            self.violations.push(text);
        }
        // A late promotion is harmless unless that member gets a write acknowledged.
        if term < newest_term {
            return;
        }
        let held: BTreeSet<u64> = log.iter().copied().collect();
        let is_forced = self.forced.first().is_some_and(|forced| *forced <= term);
        self.forced.retain(|forced| *forced > term);
        let mut lost = self.acknowledged.difference(&held);
        if !is_forced && let Some(write) = lost.find(|write| **write > self.excused) {
            let text = format!("member {id} was promoted in term {term} without acknowledged write {write}");
            self.violations.push(text);
        }
        self.acknowledged.retain(|write| held.contains(write));
        self.newest = (term, id, log);
    }

    /// Accepts the loss of writes in the first promotion from `term` on, which an operator has forced.
    pub fn force(&mut self, term: u64) {
        self.forced.insert(term);
    }

    /// Makes `primary` ignore the acknowledgements of `member`.
    pub fn exclude(&mut self, primary: u64, member: u64) {
        if let Some(primary) = self.running_mut(primary) {
            primary.excluded.insert(member);
        }
    }

    /// Appends a write on a member that considers itself primary, and returns the write's id.
    pub fn write(&mut self, id: u64) -> Option<u64> {
        if self.is_closed {
            return None;
        }
        let write = self.writes + 1;
        let member = self.running_mut(id)?;
        matches!(member.role, Role::Primary(_)).then(|| member.log.push(write))?;
        if member.is_excused {
            self.excused = write;
        }
        self.writes = write;
        self.acknowledge(id);
        Some(write)
    }

    /// Like [`Database::write`], on the latest primary.
    pub fn write_on_primary(&mut self) -> Option<u64> {
        self.write(self.newest.1)
    }

    /// Whether the latest primary may still acknowledge a write.
    pub fn is_pending(&self, write: u64) -> bool {
        let primary = self.members.get(&self.newest.1);
        primary.is_some_and(|primary| {
            primary
                .log
                .iter()
                .skip(primary.pending_from)
                .any(|own| *own == write)
        })
    }

    /// A member's writes.
    pub fn log(&self, id: u64) -> &[u64] {
        self.members.get(&id).map_or(&[], |member| &member.log)
    }

    /// Lets a replica link to its upstream if that is a primary, and copy up to `limit` writes.
    pub fn replicate(&mut self, id: u64, limit: usize) {
        let Some(Status {
            role: Role::Replica(upstream),
            linked,
            ..
        }) = self.status(id)
        else {
            return;
        };
        let source = self.members.get(&upstream).filter(|source| source.running);
        let Some(source) = source.filter(|source| linked || matches!(source.role, Role::Primary(_))) else {
            return;
        };
        let pairs = source.log.iter().zip(&self.members[&id].log);
        let common = pairs.take_while(|(theirs, ours)| theirs == ours).count();
        let copied: Vec<u64> = source.log[common..].iter().take(limit).copied().collect();
        let length = source.log.len();
        let bootstrapped = source.bootstrapped;
        let Some(member) = self.running_mut(id) else {
            return;
        };
        member.log.truncate(common);
        member.log.extend(copied);
        member.linked = true;
        member.position_lost = false;
        member.bootstrapped = bootstrapped;
        member.data_lost &= member.log.len() < length;
        self.acknowledge(upstream);
    }

    /// Breaks a replica's connection to its upstream.
    pub fn unlink(&mut self, id: u64) {
        if let Some(member) = self.running_mut(id) {
            member.linked = false;
        }
    }

    /// Probes a member. Returns `None` unless it is running.
    pub fn status(&self, id: u64) -> Option<Status> {
        let member = self.members.get(&id).filter(|member| member.running)?;
        Some(Status {
            role: member.role,
            position: if member.position_lost {
                0
            } else {
                member.log.len() as u64
            },
            stored: member.log.len() as u64,
            linked: member.linked,
            empty: !member.bootstrapped,
        })
    }

    /// Returns the ids of the running members.
    pub fn running(&self) -> Vec<u64> {
        let running = self.members.iter().filter(|(_, member)| member.running);
        running.map(|(id, _)| *id).collect()
    }

    /// Returns the acknowledged writes, without those whose loss was already reported or excused.
    pub fn acknowledged(&self) -> &BTreeSet<u64> {
        &self.acknowledged
    }

    /// Returns whether a member has every acknowledged write.
    pub fn is_complete(&self, id: u64) -> bool {
        let held = self
            .log(id)
            .iter()
            .filter(|write| self.acknowledged.contains(write));
        held.count() == self.acknowledged.len()
    }

    /// Describes each violation so far.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    fn running_mut(&mut self, id: u64) -> Option<&mut Member> {
        self.members.get_mut(&id).filter(|member| member.running)
    }

    fn unlink_replicas(&mut self, upstream: u64) {
        for member in self.members.values_mut() {
            member.linked &= member.role != Role::Replica(upstream);
        }
    }

    /// Acknowledges the writes of a primary that enough of its replicas have.
    fn acknowledge(&mut self, id: u64) {
        let primary = &self.members[&id];
        let Role::Primary(term) = primary.role else { return };
        let replicas = self.members.iter().filter(|(replica, member)| {
            member.linked && member.role == Role::Replica(id) && !primary.excluded.contains(replica)
        });
        let mut lengths: Vec<usize> = replicas.map(|(_, member)| member.log.len()).collect();
        lengths.push(primary.log.len());
        lengths.sort_unstable_by(|a, b| b.cmp(a));
        let end = lengths
            .get(primary.acks)
            .copied()
            .unwrap_or(0)
            .max(primary.pending_from);
        let (newest_term, newest_id, newest_log) = &self.newest;
        let first = if self.is_closed { end } else { primary.pending_from };
        for write in &primary.log[first..end] {
            if term >= *newest_term || id == *newest_id || newest_log.contains(write) {
                self.acknowledged.insert(*write);
            } else if *write > self.excused {
                self.violations.push(format!(
                    "member {id} acknowledged write {write} in term {term}, after member {newest_id} was promoted \
                     without it in term {newest_term}"
                ));
            }
        }
        self.members.entry(id).or_default().pending_from = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a group in which primary 1 and replica 2 have an acknowledged write that replica 3 lacks.
    fn lagging() -> Database {
        let mut database = Database::new(1);
        (1..=3).for_each(|id| database.start(id));
        database.bootstrap(1);
        database.promote(1, 1);
        (2..=3).for_each(|id| database.follow(id, 1));
        assert_eq!(database.write(1), Some(1));
        assert!(database.acknowledged().is_empty());
        database.replicate(2, 10);
        assert!(database.acknowledged().contains(&1));
        database
    }

    #[test]
    fn fenced_failover_to_the_most_advanced_replica_is_valid() {
        let mut database = lagging();
        (2..=3).for_each(|id| database.fence(id));
        database.promote(2, 2);
        assert_eq!(database.write(1), Some(2), "the old primary still accepts writes");
        for id in [1, 3] {
            database.follow(id, 2);
            database.replicate(id, 10);
            assert!(database.is_complete(id));
        }
        assert_eq!(database.status(1).map(|status| status.position), Some(1));
        assert_eq!(database.violations(), [""; 0]);
    }

    #[test]
    fn promoting_a_laggard_is_reported_unless_forced() {
        for forced in [false, true] {
            let mut database = lagging();
            if forced {
                database.force(2);
            }
            database.promote(3, 2);
            assert_eq!(database.violations().is_empty(), forced);
        }
    }

    #[test]
    fn acknowledgement_by_an_unfenced_replica_is_reported() {
        let mut database = lagging();
        database.promote(2, 2);
        database.write(1);
        database.replicate(3, 10);
        assert!(database.violations()[0].contains("acknowledged write 2 in term 1"));
    }

    #[test]
    fn an_asynchronous_write_may_be_lost_only_to_a_fault_of_its_primary() {
        for (faulty, is_lost) in [(1, false), (2, true)] {
            let mut database = lagging();
            database.configure(1, 0);
            database.write(1);
            assert!(database.is_asynchronous(1));
            database.excuse(faulty, true);
            database.promote(2, 2);
            assert_eq!(!database.violations().is_empty(), is_lost);
        }
    }

    #[test]
    fn only_one_member_at_a_time_loses_data() {
        let mut database = lagging();
        for id in [1, 2] {
            database.crash(id, Loss::Everything);
            database.start(id);
            assert_eq!(database.status(id).map(|status| status.position), Some(0));
        }
        assert!(!database.is_complete(1) && database.is_complete(2));
    }
}
