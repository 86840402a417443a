//! Randomized tests. The fixture checks safety in every tick; these choose the faults and require convergence.
//!
//! `HOLDFAST_SEEDS=0..5000` selects other seeds.

use std::ops::Range;

use checker::database::{Loss, Role};
use service_machine::command::{Change, Restart};
use service_machine::group::RolePhase;
use service_machine::workload::{Component, VolumePolicy, hook};
use service_machine::{Desired, Group, InstanceIntent, Spec, instance_name};

use super::world::{CUT, HOSTS, World, apply};
use super::{DB, component, database, shard};
use crate::testing::agent::PROBE;
use crate::testing::random::Random;

/// The group sizes and numbers of acknowledgements.
const SHAPES: [(u32, u32); 10] = [
    (3, 1),
    (3, 1),
    (3, 1),
    (2, 1),
    (4, 1),
    (3, 2),
    (4, 2),
    (5, 2),
    (3, 0),
    (1, 0),
];
const LOSSES: [Loss; 4] = [Loss::Nothing, Loss::Position, Loss::Everything, Loss::Tail];

/// Runs a scenario for each seed, and then fails with the list of those that failed.
pub(crate) fn check_seeds(default: Range<u64>, scenario: impl Fn(u64) + std::panic::RefUnwindSafe) {
    let seeds = std::env::var("HOLDFAST_SEEDS").map_or(default, |seeds| {
        let (from, to) = seeds.split_once("..").expect("HOLDFAST_SEEDS is FROM..TO");
        from.parse().expect("a seed")..to.parse().expect("a seed")
    });
    let fails = |seed: &u64| {
        let result = std::panic::catch_unwind(|| scenario(*seed));
        result.inspect_err(|_| println!("seed {seed} failed\n")).is_err()
    };
    assert_eq!(
        seeds.filter(fails).take(20).collect::<Vec<u64>>(),
        [0; 0],
        "failed seeds"
    );
}

pub(super) fn for_each_seed(default: Range<u64>, scenario: fn(&mut Run)) {
    check_seeds(default, |seed| scenario(&mut Run::new(seed)));
}

pub(super) struct Run {
    pub(super) world: World,
    pub(super) random: Random,
    /// The desired components. The first is the database.
    pub(super) components: Vec<Component>,
    acks: u32,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Random(seed);
        let (instances, acks) = random.pick(&SHAPES);
        let optional = [
            hook::MEMBER_JOIN,
            hook::MEMBER_LEAVE,
            hook::PRE_TERMINATE,
            hook::SHARD_ADD,
        ];
        let mut hooks: Vec<&str> = optional.into_iter().filter(|_| random.once_in(2)).collect();
        hooks.push(hook::SHARD_REMOVE);
        let mut components = vec![database(instances, acks, &hooks)];
        components[0].spec.volume = Some(VolumePolicy {
            retain_ms: None,
            replace_after_ms: random.pick(&[0, 5000]),
        });
        let roles = components[0].spec.roles.as_mut().expect("roles");
        roles.position_survives_restart = seed.is_multiple_of(2);
        if random.once_in(4) {
            components.push(Component {
                after: vec![DB.to_owned()],
                ..component("proxy", 1, &[])
            });
        }
        let mut world = World::new(&components);
        world.programs.random = Random(!seed);
        world.programs.is_noisy = true;
        world.changes_owner = random.once_in(4);
        world.programs.is_firewalled = random.once_in(2);
        Run {
            world,
            random,
            components,
            acks,
        }
    }

    fn note(&mut self, action: &str, subject: String) {
        let programs = &mut self.world.programs;
        programs
            .journal
            .push((programs.now_ms, format!("* {action}"), subject));
    }

    /// Picks an instance that has a host, and prefers a primary.
    pub(super) fn victim(&mut self) -> Option<(u64, u64, String)> {
        let all = self.world.records.clone();
        let only_primaries = self.random.once_in(3);
        let is_primary = |id: u64| all.groups.values().any(|group| group.replication.primary == id);
        let placed = all
            .instances
            .iter()
            .filter(|instance| self.world.hosts.contains_key(&instance.host));
        let candidates: Vec<_> = placed
            .filter(|instance| !only_primaries || is_primary(instance.id))
            .collect();
        let instance = (!candidates.is_empty()).then(|| self.random.pick(&candidates))?;
        Some((instance.id, instance.host, instance_name(instance)))
    }

    /// Injects one fault. A last primary may resume without a quorum, so only when it is the `only` fault may a
    /// member other than a streaming replica lose part of its log.
    pub(super) fn fault(&mut self, only: bool) {
        let Some((id, host, name)) = self.victim() else {
            return;
        };
        let mut databases = self.world.programs.ledger.shards.values();
        let is_replica = databases.any(|database| {
            database
                .status(id)
                .is_some_and(|status| matches!(status.role, Role::Replica(_)))
        });
        let loss = self
            .random
            .pick(&LOSSES[..if only || is_replica { 4 } else { 3 }]);
        let delay_ms = self.random.pick(&[300, 1000, 4000, CUT, CUT]);
        let action = match self.random.below(if only { 9 } else { 14 }) {
            0..=2 => {
                self.world.kill(id, loss);
                format!("kill with loss of {loss:?}")
            }
            3 => {
                let loss = self.random.pick(&LOSSES[..3]);
                self.world.power_off(host, loss);
                format!("power off with loss of {loss:?}")
            }
            4..=6 => {
                self.world.delay(id, CUT);
                self.world.host(host).is_isolated = self.random.once_in(3);
                format!("cut off, isolated: {}", self.world.host(host).is_isolated)
            }
            7 => {
                self.world.host(host).is_isolated = true;
                "isolate".to_owned()
            }
            8 => {
                self.world.programs.hanging.insert((name.clone(), PROBE));
                "hang the probe".to_owned()
            }
            9 => {
                self.world.host(host).assignment_delay_ms = delay_ms;
                format!("delay assignments by {delay_ms}")
            }
            10 => {
                self.world.host(host).report_delay_ms = delay_ms;
                format!("delay reports by {delay_ms}")
            }
            11 => {
                let hook = self
                    .random
                    .pick(&[hook::FENCE, hook::PROMOTE, hook::FOLLOW, hook::MEMBER_LEAVE]);
                self.world.programs.hanging.insert((name.clone(), hook));
                format!("hang {hook}")
            }
            _ => {
                self.world.stalled.insert(id);
                "stall".to_owned()
            }
        };
        self.note(&action, format!("{name} ({id} on host {host})"));
    }

    /// Makes one of an operator's changes. It may be rejected.
    pub(super) fn change(&mut self) {
        let Some((id, host, name)) = self.victim() else {
            return;
        };
        let mut next = self.components.clone();
        let world = &mut self.world;
        let (action, refusal) = match self.random.below(9) {
            0 | 1 => (
                "switchover",
                world.switchover(world.instance(id).group_id(), self.random.pick(&[0, id]), false),
            ),
            2 => ("replace", world.set_intent(id, InstanceIntent::Gone)),
            3 => {
                world
                    .hosts
                    .iter_mut()
                    .for_each(|(other, state)| state.observed.draining = *other == host);
                ("drain", None)
            }
            4 => (
                "restart",
                world.propose(Change::Restart(Restart {
                    restarts: world.records.service.restarts + 1,
                })),
            ),
            choice => {
                let instances = self.acks + 1 + self.random.below(u64::from(5 - self.acks)) as u32;
                match choice {
                    5 => next[0].spec.launch.command = vec![format!("at {}", world.programs.now_ms)],
                    6 => next[0].shards = 3 - next[0].shards,
                    _ => (next[0].spec.scaling.min, next[0].spec.scaling.max) = (instances, instances),
                }
                (
                    "apply",
                    world.propose(apply(Spec {
                        components: next.clone(),
                        ..Spec::default()
                    })),
                )
            }
        };
        if refusal.is_none() {
            let shards = next[0].shards;
            let instances = next[0].spec.scaling.min;
            self.note(action, format!("{name} ({id}); {shards} shards of {instances}"));
            self.components = next;
        }
    }

    /// Injects a fault or makes a change that affects more than one instance, or that lasts.
    fn upheaval(&mut self) {
        let (id, host, name) = self.victim().unwrap_or_default();
        let action = match self.random.below(6) {
            0 => {
                let loss = self.random.pick(&LOSSES[..2]);
                (1..=HOSTS).for_each(|host| self.world.power_off(host, loss));
                "power off everything"
            }
            1 => {
                self.world.set_desired(Desired::Paused);
                "pause"
            }
            2 if self.world.hosts.len() == HOSTS as usize => {
                self.world.power_off(host, Loss::Everything);
                self.world.hosts.remove(&host);
                "remove the host"
            }
            3 => {
                self.world.set_intent(id, InstanceIntent::Offline);
                "take offline"
            }
            _ => {
                self.world.crash_controller();
                "crash the controller"
            }
        };
        self.note(action, format!("{name} ({id} on host {host})"));
    }

    pub(super) fn heal(&mut self) {
        self.note("heal", String::new());
        self.world.heal();
        if self.world.records.service.desired() == Desired::Paused {
            self.world.set_desired(Desired::Running);
        }
        for instance in &self.world.records.clone().instances {
            if instance.intent() == InstanceIntent::Offline {
                self.world.set_intent(instance.id, InstanceIntent::Same);
            }
        }
    }

    /// Heals everything, and does what the service's status asks an operator to do until it has converged.
    pub(super) fn recover(&mut self) {
        self.heal();
        self.world
            .hosts
            .values_mut()
            .for_each(|host| host.observed.draining = false);
        let healed_ms = self.world.programs.now_ms;
        self.world.run_for(1000);
        self.world.until(|world| {
            if (world.programs.now_ms - healed_ms).is_multiple_of(5000) {
                let all = world.records.clone();
                all.groups.values().for_each(|group| unblock(world, group));
            }
            world.gap().is_none()
        });
    }
}

/// Replaces the instances whose host was removed, and forces a blocked failover to the best member.
pub(super) fn unblock(world: &mut World, group: &Group) {
    for id in &group.instances {
        let instance = world.instance(*id);
        if instance.has_pinned_data() && instance.holds_ordinal() && !world.hosts.contains_key(&instance.host)
        {
            world.force_removal(*id);
        }
    }
    let replication = &group.replication;
    let is_blocked =
        replication.phase() == RolePhase::Fencing && replication.since_ms + 4000 < world.programs.now_ms;
    let Some(database) = world
        .programs
        .ledger
        .shards
        .get_mut(&group.id)
        .filter(|_| is_blocked)
    else {
        return;
    };
    assert!(
        group.status.reason.contains("--force"),
        "the reason is {:?}",
        group.status.reason
    );
    let running = database.running().into_iter();
    let best = running.max_by_key(|id| (replication.member(*id).is_some(), database.is_complete(*id)));
    if let Some(best) = best {
        database.force(replication.term);
        world.switchover(group.id.clone(), best, true);
    }
}

#[test]
fn no_acknowledged_write_is_lost_after_random_events() {
    for_each_seed(0..60, |run| {
        if !run.random.once_in(5) {
            run.world.settle();
        }
        for _ in 0..4 {
            for _ in 0..2 + run.random.below(6) {
                match run.random.below(12) {
                    0..=6 => run.fault(false),
                    7..=9 => run.change(),
                    10 => run.upheaval(),
                    _ => run.heal(),
                }
                let pause_ms = run.random.pick(&[0, 100, 200, 400, 700, 1500, 4000, 10_000]);
                run.world.run_for(pause_ms);
            }
            run.recover();
        }
    });
}

#[test]
fn single_random_failures_need_no_operator() {
    for_each_seed(0..30, |run| {
        run.world.settle();
        for _ in 0..6 {
            let has_spare = run.components[0].spec.scaling.min >= run.acks + 2;
            if run.random.once_in(3) {
                run.change();
            } else {
                run.fault(true);
                let duration_ms = run.random.pick(&[300, 3000, 15_000]);
                run.world.run_for(duration_ms);
                let before = run.world.database().acknowledged().last().copied();
                if has_spare && duration_ms == 15_000 {
                    run.world.run_for(2000);
                    let after = run.world.database().acknowledged().last().copied();
                    assert!(after > before, "{} acknowledges no writes", shard(0));
                }
                run.heal();
            }
            run.world.settle();
            run.world
                .hosts
                .values_mut()
                .for_each(|host| host.observed.draining = false);
        }
    });
}
