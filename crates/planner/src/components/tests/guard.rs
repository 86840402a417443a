//! Scenarios for the guard. The fixture checks every permit against the budgets.

use std::collections::BTreeSet;

use checker::database::Loss;
use machine::outcome::Empty;
use service_machine::command::{Change, Restart};
use service_machine::group::RolePhase;
use service_machine::guard::{NO_PERMIT, action};
use service_machine::policy::{Budgets, Freeze, GuardPolicy, Quantity, SITE_LABEL, SiteShare, WindowLimit};
use service_machine::workload::{Component, PRIMARY, hook};
use service_machine::{Desired, InstanceState, Phase, ReasonKind, Spec};

use super::random::for_each_seed;
use super::world::{CUT, World, apply};
use super::{component, database};

fn number(value: u32) -> Option<Quantity> {
    Some(Quantity {
        value,
        percent: false,
    })
}

fn budget(shard: Option<Quantity>, total: Option<Quantity>) -> GuardPolicy {
    GuardPolicy {
        max_unavailable: Some(Budgets {
            shard,
            total,
            ..Budgets::default()
        }),
        ..GuardPolicy::default()
    }
}

fn freeze(until_wall_ms: u64) -> GuardPolicy {
    GuardPolicy {
        freezes: vec![Freeze {
            until_wall_ms,
            ..Freeze::default()
        }],
        ..GuardPolicy::default()
    }
}

/// Lets all shards of a component be updated concurrently.
fn sharded(shards: u32, mut component: Component) -> Component {
    component.shards = shards;
    component.spec.update.max_shards = shards;
    component
}

fn restart(world: &mut World) {
    let restarts = world.records.service.restarts + 1;
    world.commit(Change::Restart(Restart { restarts }));
}

fn permits(world: &World) -> Vec<String> {
    let instances = world
        .records
        .instances
        .iter()
        .filter(|instance| instance.is_disrupted());
    instances
        .filter_map(|instance| Some(instance.permit.clone()?.action))
        .collect()
}

fn restarted(world: &World) -> usize {
    world
        .records
        .instances
        .iter()
        .filter(|instance| instance.restarts != 0)
        .count()
}

fn reason(world: &World) -> &str {
    &world.records.service.status.reason
}

/// Runs until the service has converged, and returns the most permits that were held concurrently.
fn peak_permits(world: &mut World) -> usize {
    let mut peak = 0;
    world.until(|world| {
        peak = peak.max(permits(world).len());
        peak > 0 && world.gap().is_none()
    });
    peak
}

#[test]
fn shards_share_the_total_budget_and_use_all_of_it() {
    let mut world = World::running(&[sharded(5, database(3, 1, &[]))]);
    world.set_policy(budget(number(1), number(2)));
    restart(&mut world);
    assert_eq!(peak_permits(&mut world), 2);
    assert_eq!((restarted(&world), reason(&world)), (15, ""));
    assert_eq!(permits(&world), [""; 0]);
}

#[test]
fn site_without_budget_does_not_hold_up_replicas_in_other_sites() {
    let mut world = World::new(&[sharded(2, database(3, 1, &[]))]);
    world.settle();
    // Each ordinal has its own site, so both shards would begin in the same one.
    for instance in &world.records.clone().instances {
        let site = format!("site-{}", instance.ordinal);
        world
            .host(instance.host)
            .observed
            .labels
            .insert(SITE_LABEL.to_owned(), site);
    }
    let mut policy = budget(number(1), None);
    policy
        .max_unavailable
        .iter_mut()
        .for_each(|budgets| budgets.site = number(1));
    world.set_policy(policy);
    world.settle();
    restart(&mut world);
    world.until(|world| !permits(world).is_empty());
    assert_eq!(permits(&world).len(), 2);
    world.settle();
    assert_eq!(restarted(&world), 6);
}

#[test]
fn primaries_do_not_all_depend_on_the_budgets_of_a_few_sites() {
    let components = vec![sharded(12, database(3, 1, &[]))];
    let mut world = World::new(&components);
    let mut sites = Vec::new();
    for (id, host) in &mut world.hosts {
        let name = format!("site-{id}");
        host.observed.labels.insert(SITE_LABEL.to_owned(), name.clone());
        sites.push(SiteShare {
            name,
            ..SiteShare::default()
        });
    }
    world.commit(apply(Spec {
        components,
        sites,
        ..Spec::default()
    }));
    world.settle();
    let primaries = world
        .records
        .instances
        .iter()
        .filter(|instance| instance.role == "primary");
    let sites: BTreeSet<&String> = primaries.map(|instance| &instance.site).collect();
    assert!(sites.len() > 3, "{sites:?}");
}

#[test]
fn drain_and_rollout_share_one_budget() {
    let mut world = World::running(&[database(2, 1, &[])]);
    world.set_policy(budget(number(1), None));
    let [primary, replica] = world.members();
    world.host(world.instance(primary).host).observed.draining = true;
    // The primary's replacement copies nothing, so the drain keeps the budget.
    world.stalled.insert(world.records.service.last.instance + 1);
    world.until(|world| permits(world) == [action::DRAIN]);
    restart(&mut world);
    world.run_for(20_000);
    let untouched = world.instance(replica);
    assert_eq!(
        (untouched.state(), untouched.incarnation),
        (InstanceState::Ready, 1)
    );
    world.heal();
    assert_eq!(peak_permits(&mut world), 1);
    assert_eq!((restarted(&world), world.records.instance(primary)), (2, None));
}

#[test]
fn drain_waits_for_a_rollout_in_another_component() {
    let mut components = [component("api", 2, &[]), database(2, 1, &[])];
    let mut world = World::running(&components);
    world.set_policy(budget(None, number(1)));
    let api = world
        .records
        .instances
        .iter()
        .rfind(|instance| instance.component == "api");
    let api = api.expect("the component has instances").id;
    let stuck = world.instance(api).host;
    let host = |world: &World, id| world.instance(id).host;
    let drained = world
        .members::<2>()
        .into_iter()
        .find(|id| host(&world, *id) != stuck);
    let drained = drained.expect("the members share no host");
    world.host(stuck).assignment_delay_ms = CUT;
    components[0].spec.launch.command = vec!["second".to_owned()];
    components[0].spec.update.max_surge = 0;
    components[0].spec.update.max_unavailable = 1;
    world.apply(&components);
    world.until(|world| world.instance(api).has_permit());
    world.host(host(&world, drained)).observed.draining = true;
    world.run_for(10_000);
    assert_eq!(permits(&world), [action::UPDATE]);
    assert!(
        world.group().status.reason.contains(NO_PERMIT),
        "{:?}",
        world.group()
    );
    world.heal();
    world.until(|world| world.records.instance(drained).is_none());
    world.settle();
}

#[test]
fn admitted_deletion_counts_until_the_instance_is_ready_again() {
    let mut world = World::running(&[database(3, 1, &[])]);
    world.set_policy(budget(number(1), None));
    let [_, first, second] = world.members();
    // The deletion is late, and so is the planner's own stop.
    world.host(world.instance(first).host).assignment_delay_ms = CUT;
    assert!(world.admit(first).allowed);
    for _ in 0..10 {
        assert_eq!(world.admit(second).rule, "max_unavailable");
        world.run_for(60_000);
    }
    assert_eq!(permits(&world), [action::EVICT]);
    world.kill(first, Loss::Nothing);
    world.heal();
    world.settle();
    assert_eq!((world.instance(first).incarnation, permits(&world).len()), (2, 0));
    assert!(world.admit(second).allowed);
}

#[test]
fn without_a_policy_a_group_loses_one_member_at_a_time_and_never_its_primarys_volume() {
    for action in [action::EVICT, action::DELETE] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let [primary, first, second] = world.members();
        let denied = world.admit_action(primary, action::DELETE, true);
        assert_eq!((denied.rule.as_str(), denied.retryable), ("last_copy", false));
        assert!(world.admit_action(first, action, true).allowed);
        assert!(world.admit_action(first, action, true).allowed, "a retry");
        for (instance, action) in [(second, action), (primary, action::EVICT)] {
            let deferred = world.admit_action(instance, action, true);
            assert_eq!((deferred.rule.as_str(), deferred.retryable), ("group", true));
        }
        assert_eq!(world.group().switchover, None);
        world.settle();
        assert!(world.admit_action(second, action, true).allowed);
    }
}

#[test]
fn single_instance_can_be_evicted_but_keeps_its_volume() {
    let mut world = World::running(&[database(1, 0, &[])]);
    let [only] = world.members();
    assert_eq!(world.admit_action(only, action::DELETE, true).rule, "last_copy");
    assert!(world.admit_action(only, action::EVICT, true).allowed);
    assert_eq!(world.admit_action(only, action::DELETE, true).rule, "last_copy");
}

#[test]
fn admitted_eviction_is_not_a_failure() {
    // With a budget of 0, the agent leaves the restart to the planner.
    for max in [None, Some(0)] {
        let mut component = database(3, 1, &[]);
        component.spec.restarts.max = max;
        let mut world = World::running(&[component]);
        let [_, evicted, other] = world.members();
        // The planner does not stop a replica while the other is unhealthy.
        world.host(world.instance(other).host).report_delay_ms = CUT;
        world.until(|world| world.instance(other).state() != InstanceState::Ready);
        assert!(world.admit(evicted).allowed);
        world.run_for(1000);
        assert_eq!(world.instance(evicted).incarnation, 1);
        world.kill(evicted, Loss::Nothing);
        world.run_for(5000);
        world.heal();
        world.settle();
        assert_eq!(world.instance(evicted).failures_ms, [0; 0]);
        world.kill(evicted, Loss::Nothing);
        world.run_for(1000);
        assert_eq!(world.instance(evicted).failures_ms.len(), 1);
    }
}

#[test]
fn eviction_of_a_primary_is_admitted_after_a_switchover() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, ..] = world.members::<3>();
    let decision = world.admit(primary);
    assert_eq!(
        (decision.allowed, decision.rule.as_str(), decision.retryable),
        (false, "primary", true)
    );
    world.until(|world| world.admit(primary).allowed);
    assert_ne!(world.group().replication.primary, primary);
    world.settle();
    assert_eq!(
        world.instance(primary).incarnation,
        2,
        "restarted although nothing deleted it"
    );
}

#[test]
fn primary_with_a_permit_restarts_after_its_replicas() {
    let mut component = database(3, 1, &[]);
    let roles = component.spec.roles.as_mut().expect("roles");
    roles.position_survives_restart = true;
    let mut world = World::running(&[component]);
    let members @ [primary, first, second] = world.members();
    let term = world.group().replication.term;
    // The switchover has to choose a replica that gets a permit too.
    assert!(!world.admit(primary).allowed);
    world.until(|world| world.group().replication.phase() != RolePhase::Serving);
    assert!(world.admit(first).allowed && world.admit(second).allowed);
    world.until(|world| world.admit(primary).allowed);
    world.settle();
    assert_eq!(members.map(|id| world.instance(id).incarnation), [2; 3]);
    assert_eq!(world.group().replication.term, term + 2);
}

#[test]
fn eviction_waits_for_the_end_of_maintenance() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, replica, _] = world.members();
    world.commit(Change::SetMaintenance(true));
    for instance in [primary, replica] {
        let decision = world.admit(instance);
        assert_eq!(
            (decision.allowed, decision.rule.as_str(), decision.retryable),
            (false, "maintenance", true)
        );
    }
    world.run_for(5000);
    assert_eq!((world.primary(), permits(&world).len()), (primary, 0));
    world.commit(Change::SetMaintenance(false));
    world.until(|world| world.admit(primary).allowed);
}

/// Stops or resumes the exchange with every agent. The instances keep running.
fn set_agent_delay(world: &mut World, delay_ms: u64) {
    for host in world.hosts.values_mut() {
        host.assignment_delay_ms = delay_ms;
        host.report_delay_ms = delay_ms;
    }
}

#[test]
fn lost_primary_that_may_be_serving_is_not_evicted() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let primary = world.primary();
    set_agent_delay(&mut world, CUT);
    world.until(|world| world.instance(primary).state() == InstanceState::Lost);
    assert_eq!(world.admit(primary).rule, "primary");
    world.heal();
    world.until(|world| world.admit(primary).allowed);
    assert_ne!(world.group().replication.primary, primary);
}

#[test]
fn no_switchover_begins_while_an_agent_is_silent() {
    for outage_ms in [1000, 20_000] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let primary = world.primary();
        set_agent_delay(&mut world, CUT);
        world.run_for(2000);
        assert!(!world.admit(primary).allowed);
        world.run_for(outage_ms);
        assert_eq!(world.instance(primary).role, PRIMARY);
        world.heal();
        world.until(|world| world.admit(primary).allowed);
    }
}

#[test]
fn failures_use_up_the_budget_but_failover_needs_none() {
    let failover_ms = |policy: Option<GuardPolicy>| {
        let mut world = World::running(&[sharded(2, database(3, 1, &[]))]);
        if let Some(policy) = policy {
            restart(&mut world);
            world.set_policy(policy);
            world.until(|world| reason(world).contains(NO_PERMIT));
        }
        let primary = world.primary();
        world.kill(primary, Loss::Nothing);
        world.until(|world| ![0, primary].contains(&world.primary()))
    };
    let unguarded_ms = failover_ms(None);
    assert_eq!(failover_ms(Some(freeze(0))), unguarded_ms);
    assert_eq!(failover_ms(Some(budget(number(0), number(0)))), unguarded_ms);

    let mut world = World::running(&[sharded(2, database(2, 0, &[]))]);
    world.set_policy(budget(None, number(1)));
    let [_, replica] = world.members();
    world.power_off(world.instance(replica).host, Loss::Nothing);
    world.until(|world| world.instance(replica).state() == InstanceState::Lost);
    restart(&mut world);
    world.run_for(20_000);
    assert_eq!(permits(&world), [""; 0]);
    world.heal();
    world.settle();
    assert_eq!(restarted(&world), 4);
}

#[test]
fn freeze_holds_a_rollout_and_its_switchover_until_it_ends() {
    let mut world = World::running(&[database(2, 1, &[])]);
    restart(&mut world);
    world.until(|world| restarted(world) == 1);
    let until_ms = world.programs.now_ms + 20_000;
    let term = world.group().replication.term;
    world.set_policy(freeze(until_ms));
    world.run_for(19_000);
    assert_eq!((restarted(&world), world.group().replication.term), (1, term));
    assert!(
        reason(&world).contains("rule freeze of policy test"),
        "{}",
        reason(&world)
    );
    assert!(world.plan.wake_ms.is_some_and(|at_ms| at_ms <= until_ms));
    assert!(world.until(|world| restarted(world) == 2) < 5000);
}

#[test]
fn rate_spaces_disruptions_and_blast_radius_halts_them() {
    let limit = |instances, window_ms| {
        Some(WindowLimit {
            instances: number(instances),
            window_ms,
        })
    };
    let mut world = World::running(&[sharded(3, database(2, 1, &[]))]);
    world.set_policy(GuardPolicy {
        rate: limit(2, 20_000),
        blast_radius: limit(5, 600_000),
        ..GuardPolicy::default()
    });
    restart(&mut world);
    for expected in [2, 4, 5, 5] {
        world.run_for(18_000);
        assert_eq!(restarted(&world), expected);
    }
    assert!(
        reason(&world).contains("changes are halted"),
        "{}",
        reason(&world)
    );
    world.commit(Change::Reset(Empty {}));
    world.settle();
    assert_eq!(restarted(&world), 6);
}

#[test]
fn lost_instance_that_has_been_replaced_does_not_hide_a_halt() {
    // With two shards, the first has the lost instance and the second is halted.
    for shards in [1, 2] {
        let mut web = component("web", 2, &[]);
        web.shards = shards;
        let mut world = World::running(&[web]);
        world.set_policy(GuardPolicy {
            blast_radius: Some(WindowLimit {
                instances: number(shards),
                window_ms: 600_000,
            }),
            ..GuardPolicy::default()
        });
        restart(&mut world);
        world.run_for(10_000);
        let mut instances = world.records.instances.iter();
        let victim = instances.find(|instance| instance.shard == 0 && instance.restarts != 0);
        let (id, host) = victim
            .map(|victim| (victim.id, victim.host))
            .expect("one has been restarted");
        world.power_off(host, Loss::Nothing);
        world.run_for(30_000);
        let lost = world.instance(id);
        assert!(lost.state() == InstanceState::Lost && !lost.holds_ordinal());
        assert!(
            reason(&world).contains("changes are halted"),
            "{shards}: {}",
            reason(&world)
        );
        assert_eq!(world.records.service.status.reason_kind(), ReasonKind::Permit);
    }
}

#[test]
fn removed_shard_needs_no_shard_budget_and_pause_no_permit() {
    let mut components = [sharded(2, database(2, 1, &[hook::SHARD_REMOVE]))];
    let mut world = World::running(&components);
    world.set_policy(budget(number(0), number(1)));
    components[0].shards = 1;
    world.apply(&components);
    assert_eq!(peak_permits(&mut world), 1);
    world.set_desired(Desired::Paused);
    world.until(|world| world.records.service.status.phase() == Phase::Stopped);
    assert!(
        world
            .records
            .instances
            .iter()
            .all(|instance| instance.permit.is_none())
    );
}

#[test]
fn random_events_exceed_no_budget_and_no_step_is_rejected() {
    for_each_seed(0..40, |run| {
        run.world.label_hosts();
        run.components[0] = sharded(2, run.components[0].clone());
        run.world.apply(&run.components);
        run.world.settle();
        for _ in 0..3 {
            let mut limit = || run.random.pick(&[None, number(1), number(1), number(2)]);
            let shard = limit();
            let zone = limit();
            let site = limit();
            let total = limit();
            let now_ms = run.world.programs.now_ms;
            let window_ms = run.random.pick(&[2000, 10_000]);
            let rate = number(2);
            let blast_radius = number(run.random.pick(&[3, 100]));
            run.world.set_policy(GuardPolicy {
                max_unavailable: Some(Budgets {
                    shard,
                    zone,
                    site,
                    total,
                }),
                rate: Some(WindowLimit {
                    instances: rate,
                    window_ms,
                }),
                blast_radius: Some(WindowLimit {
                    instances: blast_radius,
                    window_ms: 60_000,
                }),
                freezes: vec![Freeze {
                    from_wall_ms: now_ms + 10_000,
                    until_wall_ms: now_ms + 12_000,
                    ..Freeze::default()
                }],
                ..GuardPolicy::default()
            });
            for _ in 0..4 + run.random.below(6) {
                match (run.random.below(10), run.victim()) {
                    (0 | 1, _) => run.fault(false),
                    (2..=5, _) => run.change(),
                    (6..=8, Some((id, ..))) => drop(run.world.admit(id)),
                    _ => run.heal(),
                }
                let pause_ms = run.random.pick(&[0, 100, 400, 1500, 4000]);
                run.world.run_for(pause_ms);
            }
            run.world.heal();
            run.world.run_for(20_000);
            run.world.set_policy(GuardPolicy::default());
            run.recover();
            assert_eq!(permits(&run.world), [""; 0]);
        }
    });
}

#[test]
fn a_release_without_a_probe_that_exits_soon_stays_within_the_budget() {
    let mut web = sharded(6, component("web", 1, &[]));
    web.spec.update.bake_ms = Some(2000);
    let mut world = World::running(std::slice::from_ref(&web));
    world.set_policy(budget(None, number(2)));
    web.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[web]);
    let mut exposed = BTreeSet::new();
    for _ in 0..10 {
        world.run_for(1500);
        let records = world.records.clone();
        for updated in records.instances.iter().filter(|instance| instance.version == 2) {
            exposed.insert(updated.shard);
            world.kill(updated.id, Loss::Tail);
        }
    }
    assert_eq!(exposed.len(), 2);
}
