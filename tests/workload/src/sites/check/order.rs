//! Checks that no step of an update or a restart starts before its predecessors have finished.
//!
//! | Step | Predecessors |
//! |---|---|
//! | Any restart | The plan is open and not paused |
//! | A restart of the proxy | All restarts of the database |
//! | A restart in the second wave | The first wave, its health gate and the approval |
//! | A switchover | The restarts of the shard's replicas, unless the first wave's site has only primaries |
//! | A restart of the primary | The switchover, if a replica can take over |
//!
//! The planner may choose any instances or shards for the first wave, so the checker counts them: the second wave has
//! begun when more have started than the first wave holds.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::guard::action;

use super::Transition;
use crate::sites::revisions::{Member, Plan, Records, State};
use crate::sites::rules::{DATABASE, FirstWave, PROXY, Rules, SHARD_SIZE};

/// The progress of the open rollout, as the checker has observed it.
#[derive(Default)]
pub(super) struct Order {
    plan: u64,
    /// The instances that existed when the plan began. Later ones are no step of it.
    original: BTreeSet<u64>,
    /// Those that were not ready then, and so may have been restarting for an earlier plan.
    inherited: BTreeSet<u64>,
    /// Those that have been a primary since, which defers them to a later wave.
    primaries: BTreeSet<u64>,
    /// Those whose restart has begun.
    started: BTreeMap<u64, Member>,
    /// Those that have been ready on the plan's version, as they were at that time.
    finished: BTreeMap<u64, Member>,
    /// The components whose second wave has begun.
    past_gate: BTreeSet<String>,
    /// The instances that were replaced while they were down, under any plan or none. One that becomes ready again is
    /// surplus, so stopping it is no step, although its permit names an update if its version is old.
    surplus: BTreeSet<u64>,
    /// Whether the plan is an update, or has superseded one. That can be unfinished although all instances are updated.
    is_updating: bool,
}

fn open_rollout(records: &Records) -> Option<(&Plan, (u64, u64))> {
    let mut open = records.plans.iter().filter(|plan| plan.is_open);
    open.find_map(|plan| Some((plan, plan.rolls_out?)))
}

/// Whether the shard of `member` has too many instances, as after a cancelled drain. The workload updates in place, so
/// removing one of them is no step, although its permit names an update if its version is old.
fn is_oversized(records: &Records, member: &Member) -> bool {
    let is_peer = |other: &&Member| {
        other.component == member.component && other.shard == member.shard && !other.is_replaced
    };
    records.members.iter().filter(is_peer).count() > SHARD_SIZE as usize
}

impl Order {
    /// Checks the next transition. `approved` holds the plans that a client may have approved.
    pub(super) fn check(
        &mut self,
        rules: &Rules,
        approved: &BTreeSet<u64>,
        transition: &Transition<'_>,
    ) -> Result<(), String> {
        let Transition {
            before,
            after,
            disrupted,
        } = transition;
        for member in &before.members {
            if !member.is_replaced {
                self.surplus.remove(&member.id);
            } else if member.state == State::Down {
                self.surplus.insert(member.id);
            }
        }
        let is_step = |member: &&Member| {
            matches!(member.permit.as_deref(), Some(action::UPDATE | action::RESTART))
                && !self.surplus.contains(&member.id)
                && !(member.is_replaced && is_oversized(before, member))
        };
        let stopped: Vec<&Member> = disrupted.iter().copied().filter(is_step).collect();
        let rollout = open_rollout(before);
        if let Some(member) = stopped
            .first()
            .filter(|_| rollout.is_none_or(|(plan, _)| plan.is_paused))
        {
            return Err(format!(
                "instance {} is restarted although no plan is running",
                member.id
            ));
        }
        let Some((plan, target)) = rollout else {
            return Ok(());
        };
        self.observe(plan.id, target, transition);
        let is_in_first_update_wave = self.is_updating && !self.past_gate.contains(DATABASE);
        check_roles(rules, transition, &stopped, target, is_in_first_update_wave)?;
        // An instance that is not ready needs no permit, so only its version shows that its step has begun.
        let is_updated = |member: &&Member| {
            member.runs == target
                && !self.inherited.contains(&member.id)
                && !stopped.contains(member)
                && before.member(member.id).is_some_and(|old| old.runs != target)
        };
        let updated: Vec<&Member> = after.members.iter().filter(is_updated).collect();
        let stops = stopped.iter().map(|member| (*member, Some(member.since_ms)));
        for (member, now_ms) in stops.chain(updated.into_iter().map(|member| (member, None))) {
            let is_first = self.started.insert(member.id, member.clone()).is_none();
            if is_first && !plan.is_rollback && self.original.contains(&member.id) {
                let result = self.check_start(rules, after, member, now_ms, approved.contains(&plan.id));
                result.map_err(|text| {
                    format!("plan {} restarts instance {} before {text}", plan.id, member.id)
                })?;
            }
        }
        Ok(())
    }

    fn observe(&mut self, plan: u64, target: (u64, u64), Transition { before, after, .. }: &Transition<'_>) {
        if self.plan != plan {
            let members = before.members.iter();
            let unready = members.clone().filter(|member| member.state != State::Ready);
            let is_superseded = |old: &Plan| old.id == self.plan && !old.is_done;
            *self = Order {
                plan,
                original: members.map(|member| member.id).collect(),
                inherited: unready.map(|member| member.id).collect(),
                surplus: std::mem::take(&mut self.surplus),
                is_updating: self.is_updating && before.plans.iter().any(is_superseded),
                ..Order::default()
            };
        }
        self.is_updating |= before.members.iter().any(|member| member.runs.0 != target.0);
        let shards = before.shards.iter().chain(&after.shards);
        self.primaries.extend(shards.map(|shard| shard.primary));
        for member in after
            .members
            .iter()
            .filter(|member| member.runs == target && member.state == State::Ready)
        {
            self.finished.entry(member.id).or_insert_with(|| member.clone());
        }
    }

    /// Returns the predecessor that has not finished. `now_ms` is the partition clock, if it is known.
    fn check_start(
        &mut self,
        rules: &Rules,
        records: &Records,
        member: &Member,
        now_ms: Option<u64>,
        is_approved: bool,
    ) -> Result<(), &'static str> {
        if member.component == PROXY
            && self
                .finished_ms(records, |other| other.component == DATABASE)
                .is_none()
        {
            return Err("the database has been updated");
        }
        if !self.is_beyond_first_wave(rules, records, member)
            || !self.past_gate.insert(member.component.clone())
        {
            return Ok(());
        }
        let finished_ms = self.first_wave_finished_ms(rules, records, &member.component);
        let finished_ms = finished_ms.ok_or("the first wave has finished")?;
        if finished_ms != 0 && now_ms.is_some_and(|now_ms| now_ms < finished_ms + rules.min_healthy_ms) {
            return Err("the first wave has been healthy for long enough");
        }
        if rules.needs_approval && !is_approved {
            Err("its wave has been approved")
        } else {
            Ok(())
        }
    }

    fn is_beyond_first_wave(&self, rules: &Rules, records: &Records, member: &Member) -> bool {
        let started = self
            .started
            .values()
            .filter(|other| other.component == member.component && self.original.contains(&other.id));
        match &rules.first_wave {
            FirstWave::Instances(count) => {
                // Another instance takes the place of one that the wave has lost, as to a drain.
                let remains = |other: &&Member| records.member(other.id).is_some_and(|now| !now.is_replaced);
                started.filter(remains).count() > *count as usize
            }
            FirstWave::Shards(count) => {
                started.map(|other| other.shard).collect::<BTreeSet<_>>().len() > *count as usize
            }
            FirstWave::Site(site) => member.site != *site,
        }
    }

    /// The earliest time by which any valid choice of the first wave had finished.
    fn first_wave_finished_ms(&self, rules: &Rules, records: &Records, component: &str) -> Option<u64> {
        let (count, mut times_ms): (u32, Vec<u64>) = match &rules.first_wave {
            FirstWave::Instances(count) => {
                let finished = self
                    .finished
                    .values()
                    .filter(|other| other.component == component);
                (*count, finished.map(|other| other.since_ms).collect())
            }
            FirstWave::Shards(count) => {
                let shard = |shard| {
                    self.finished_ms(records, |other| {
                        other.component == component && other.shard == shard
                    })
                };
                (*count, (0..rules.shards).filter_map(shard).collect())
            }
            FirstWave::Site(site) => {
                let is_selected = |other: &Member| {
                    other.component == component && other.site == *site && !self.primaries.contains(&other.id)
                };
                return self.finished_ms(records, is_selected);
            }
        };
        times_ms.sort_unstable();
        times_ms.get(count as usize - 1).copied()
    }

    /// The time by which the steps of all selected instances had finished, or `None` if one has not.
    fn finished_ms(&self, records: &Records, is_selected: impl Fn(&Member) -> bool) -> Option<u64> {
        let has_step = |member: &&Member| {
            self.original.contains(&member.id) && !member.is_replaced && is_selected(member)
        };
        let mut steps = records.members.iter().filter(has_step);
        steps.try_fold(0, |last_ms, member| {
            Some(self.finished.get(&member.id)?.since_ms.max(last_ms))
        })
    }
}

/// Checks the order within a shard: replicas, switchover, old primary.
fn check_roles(
    rules: &Rules,
    Transition { before, after, .. }: &Transition<'_>,
    stopped: &[&Member],
    target: (u64, u64),
    is_in_first_update_wave: bool,
) -> Result<(), String> {
    for shard in &after.shards {
        let Some(primary) = after.member(shard.primary) else {
            continue;
        };
        let replicas = shard.in_sync.iter().filter_map(|id| after.member(*id));
        let mut ready = replicas.filter(|replica| {
            replica.state == State::Ready && !replica.is_replaced && replica.permit.is_none()
        });
        if stopped.contains(&primary)
            && let Some(replica) = ready.next()
        {
            return Err(format!(
                "the primary {} is restarted before a switchover to instance {}",
                primary.id, replica.id
            ));
        }
        let was_handing_over = before
            .shards
            .iter()
            .any(|old| old.primary == primary.id && old.is_handing_over);
        // A primary that has a permit is restarted for an eviction, and not as a step.
        let begins = shard.is_handing_over && !was_handing_over && primary.permit.is_none();
        // A restart that joins an unfinished update leaves a primary that has the new version in the first wave.
        let is_exposed = is_in_first_update_wave && primary.runs.0 == target.0;
        if begins
            && !is_exposed
            && !must_yield(rules, before, primary)
            && let Some(replica) = ready.find(|replica| replica.runs != target)
        {
            return Err(format!(
                "the primary {} in site {} hands over before its replica {} has been restarted, and the first wave is {:?}",
                primary.id, primary.site, replica.id, rules.first_wave
            ));
        }
    }
    Ok(())
}

/// Whether the first wave selects the site of `primary`, and finds no ready replica there.
fn must_yield(rules: &Rules, records: &Records, primary: &Member) -> bool {
    let is_primary = |member: &Member| records.shards.iter().any(|shard| shard.primary == member.id);
    let mut neighbors = records.members.iter().filter(|member| {
        member.component == DATABASE
            && member.site == primary.site
            && member.state == State::Ready
            && !member.is_replaced
    });
    matches!(&rules.first_wave, FirstWave::Site(site) if *site == primary.site) && neighbors.all(is_primary)
}
