//! Change plans of services with components. The fixture checks every step against the plan's graph.

mod random;
mod reload;

use std::collections::BTreeSet;

use checker::database::Loss;
use service_machine::change::{ControlPlan, PlanControl, PlanState};
use service_machine::command::Restart;
use service_machine::guard::Initiator;
use service_machine::policy::{Budgets, Quantity, SITE_LABEL};
use service_machine::workload::{Component, hook};
use service_machine::{Change, InstanceState, ServiceCommand, Spec, instance_name};

use super::random::{check_seeds, unblock};
use super::world::{CUT, HOSTS, World, apply};
use super::{DB, component, database, shard};
use crate::change::tests::{control, history, last_plan, outline, rules};
use crate::change::{Proposal, StepState, dag, preview};
use crate::testing::random::Random;

/// A database that runs `command`, with a health gate of 3 s between the waves.
fn waved(shards: u32, instances: u32, command: &str, waves: &[&str]) -> Spec {
    let mut db = Component {
        shards,
        ..database(instances, 1, &[hook::SHARD_ADD, hook::SHARD_REMOVE])
    };
    db.spec.launch.command = vec![command.to_owned()];
    Spec {
        components: vec![db],
        plan: rules(waves, 3000),
        ..Spec::default()
    }
}

fn with_proxy(mut spec: Spec) -> Spec {
    let mut proxy = Component {
        after: vec![DB.to_owned()],
        ..component("api", 1, &[])
    };
    proxy.spec.launch.command = spec.components[0].spec.launch.command.clone();
    spec.components.push(proxy);
    spec
}

/// Runs the components of `spec` with the command `first`. Hosts 5 and 6 are in the site `west`.
fn running(spec: &Spec) -> World {
    let mut components = spec.components.clone();
    components
        .iter_mut()
        .for_each(|part| part.spec.launch.command = vec!["first".to_owned()]);
    let mut world = World::new(&components);
    for (id, host) in &mut world.hosts {
        host.observed.labels.insert(
            SITE_LABEL.to_owned(),
            if *id > 4 { "west" } else { "east" }.to_owned(),
        );
    }
    world.settle();
    world.programs.journal.clear();
    world
}

fn updating(spec: Spec) -> World {
    let mut world = running(&spec);
    world.commit(apply(spec));
    world
}

fn updated(world: &World) -> BTreeSet<String> {
    let instances = world.records.instances.iter();
    instances
        .filter(|instance| instance.version == 2)
        .map(instance_name)
        .collect()
}

#[track_caller]
fn until_approval(world: &mut World) {
    world.until(|world| !last_plan(&world.records).progress.unapproved.is_empty());
    world.run_for(5000);
    assert_eq!(last_plan(&world.records).state_name(), "blocked");
}

#[track_caller]
fn finish(world: &mut World) {
    world.settle();
    assert_eq!(last_plan(&world.records).state(), PlanState::Done);
}

#[test]
fn preview_shows_components_waves_and_switchovers_in_order() {
    let spec = with_proxy(waved(2, 2, "second", &["1 shards", "approve rest"]));
    let mut world = running(&spec);
    let (plan, graph) = preview(
        &world.records,
        Proposal::Apply(Box::new(spec.clone().with_defaults())),
    );
    let expected = [
        "restart db-0-1 []",
        "switchover db-0-0 [1]",
        "restart db-0-0 [2]",
        "health-gate wave 1 of db [1, 3]",
        "approval wave 2 of db [4]",
        "restart db-1-1 [5]",
        "switchover db-1-0 [5, 6]",
        "restart db-1-0 [7]",
        "health-gate wave 2 of db [6, 8]",
        "restart api-0-0 [9]",
    ];
    assert_eq!(outline(&graph), expected);
    assert_eq!((plan.kind().name(), &*plan.target), ("update", "version 2"));
    world.commit(apply(spec));
    assert_eq!(dag(&world.records, &last_plan(&world.records)), graph);
    until_approval(&mut world);
    assert_eq!(dag(&world.records, &last_plan(&world.records)).steps_done(), 3);
    world.commit(control(PlanControl::Approve));
    finish(&mut world);
    let order = ["db-0-1", "db-0-0", "db-1-1", "db-1-0", "api-0-0"];
    assert_eq!(world.journal(&["stop"]), order.map(|name| format!("stop {name}")));
}

#[test]
fn each_kind_of_wave_selects_its_instances() {
    let cases: [(&str, &[&str]); 5] = [
        ("1 shards", &["db-0-0", "db-0-1"]),
        ("70% shards", &["db-0-0", "db-0-1", "db-1-0", "db-1-1"]),
        ("3 instances", &["db-0-0", "db-0-1", "db-1-1"]),
        ("role replica", &["db-0-1", "db-1-1", "db-2-1"]),
        // A primary never goes before its replicas.
        ("role primary", &[]),
    ];
    for (wave, expected) in cases {
        let mut world = updating(waved(3, 2, "second", &[wave, "approve rest"]));
        until_approval(&mut world);
        assert_eq!(Vec::from_iter(updated(&world)), expected, "{wave}");
        world.commit(control(PlanControl::Approve));
        world.until(|world| {
            let down = world
                .records
                .instances
                .iter()
                .filter(|instance| instance.state() != InstanceState::Ready);
            let shards: BTreeSet<u32> = down.map(|instance| instance.shard).collect();
            assert!(shards.len() <= 1, "max_shards is exceeded after {wave}");
            !last_plan(&world.records).is_open()
        });
        assert_eq!(world.journal(&["stop"]).len(), 6);
    }
}

#[test]
fn site_wave_takes_the_replicas_of_that_site() {
    let mut world = updating(waved(3, 4, "second", &["site west", "approve rest"]));
    let instances = world.records.instances.iter();
    let west = instances.filter(|instance| instance.host > 4 && instance.ordinal != 0);
    let expected: BTreeSet<String> = west.map(instance_name).collect();
    until_approval(&mut world);
    assert!(!expected.is_empty());
    assert_eq!(updated(&world), expected);
}

#[test]
fn site_wave_passes_for_a_component_that_returns_to_its_stable_template() {
    let mut spec = with_proxy(waved(3, 4, "second", &["site west", "approve rest"]));
    let mut world = updating(spec.clone());
    until_approval(&mut world);
    let first_wave = updated(&world).len();
    world.commit(control(PlanControl::Approve));
    world.until(|world| updated(world).len() > first_wave + 1);
    spec.components[0].spec.launch.command = vec!["first".to_owned()];
    world.commit(apply(spec));
    until_approval(&mut world);
}

#[test]
fn failure_during_the_health_gate_starts_it_again() {
    let mut spec = waved(2, 2, "second", &["1 instances"]);
    spec.plan = rules(&["1 instances"], 20_000);
    let mut world = updating(spec);
    world.until(|world| last_plan(&world.records).progress.reason.contains("stay healthy"));
    world.run_for(15_000);
    let [_, canary] = world.members();
    world.kill(canary, Loss::Nothing);
    assert!(world.until(|world| updated(world).len() > 1) > 20_000);
    finish(&mut world);
}

#[test]
fn crash_does_not_update_a_component_before_those_that_it_comes_after() {
    let spec = |command| with_proxy(waved(1, 2, command, &["1 instances", "approve rest"]));
    let proxy = |world: &World| {
        world
            .records
            .instances
            .iter()
            .find(|instance| instance.component != DB)
            .cloned()
    };
    let mut world = updating(spec("second"));
    until_approval(&mut world);
    world.commit(control(PlanControl::Approve));
    world.until(|world| proxy(world).is_some_and(|instance| instance.version == 2));
    // This supersedes the proxy's rollout, which stays open.
    world.commit(apply(spec("third")));
    until_approval(&mut world);
    world.kill(proxy(&world).expect("it exists").id, Loss::Nothing);
    world.run_for(5000);
    let restarted = proxy(&world).expect("it exists");
    assert_eq!(
        (restarted.version, restarted.state()),
        (1, InstanceState::Ready),
        "version 2 was abandoned"
    );
    world.commit(control(PlanControl::Approve));
    finish(&mut world);
}

#[test]
fn new_leader_resumes_at_the_same_step() {
    let journals = [false, true].map(|changes_owner| {
        let mut world = updating(waved(
            3,
            2,
            "second",
            &["1 instances", "role replica", "approve rest"],
        ));
        world.changes_owner = changes_owner;
        until_approval(&mut world);
        world.crash_controller();
        world.commit(control(PlanControl::Approve));
        finish(&mut world);
        world.journal(&["stop", hook::PROMOTE])
    });
    assert_eq!(journals[0], journals[1]);
    assert_eq!(journals[0].len(), 9);
}

#[test]
fn pause_lets_the_running_step_finish_and_starts_no_other() {
    let mut world = updating(waved(2, 3, "second", &[]));
    world.until(|world| {
        world
            .records
            .instances
            .iter()
            .any(|instance| instance.state() != InstanceState::Ready)
    });
    world.commit(control(PlanControl::Pause));
    world.run_for(10_000);
    let [_, held, _] = world.members();
    world.kill(held, Loss::Nothing);
    world.run_for(10_000);
    assert_eq!(Vec::from_iter(updated(&world)), ["db-0-2"]);
    let steps = dag(&world.records, &last_plan(&world.records)).steps;
    assert!(steps.iter().all(|step| step.state != StepState::Running));
    world.commit(control(PlanControl::Resume));
    finish(&mut world);
}

#[test]
fn abort_returns_only_the_updated_instances() {
    let mut world = updating(waved(3, 2, "second", &["role replica", "approve rest"]));
    until_approval(&mut world);
    world.programs.journal.clear();
    world.commit(control(PlanControl::Abort));
    finish(&mut world);
    assert_eq!(
        world.journal(&["stop", hook::PROMOTE]),
        ["stop db-0-1", "stop db-1-1", "stop db-2-1"]
    );
    assert_eq!(history(&world.records), ["update aborted", "update done"]);
}

#[test]
fn restart_with_an_initiator_is_a_plan_that_can_be_aborted() {
    let mut world = running(&waved(2, 2, "first", &[]));
    let initiator = Some(Initiator {
        subject: "user:ada".to_owned(),
        ..Initiator::default()
    });
    world.commit(ServiceCommand {
        initiator,
        ..Change::Restart(Restart { restarts: 1 }).into()
    });
    world.until(|world| !world.journal(&["stop"]).is_empty());
    world.commit(control(PlanControl::Abort));
    world.settle();
    assert_eq!(world.journal(&["stop"]), ["stop db-0-1"]);
    assert_eq!(last_plan(&world.records).initiator.subject, "user:ada");
    assert_eq!(history(&world.records), ["restart aborted"]);
}

#[test]
fn remainder_is_planned_again_after_a_failover() {
    let mut world = updating(waved(1, 3, "second", &["approve rest"]));
    let switchovers = |world: &World| -> Vec<u64> {
        let steps = dag(&world.records, &last_plan(&world.records)).steps.into_iter();
        steps
            .filter(|step| step.action.name() == "switchover")
            .map(|step| step.instance)
            .collect()
    };
    let old = world.primary();
    assert_eq!(switchovers(&world), [old]);
    world.programs.is_firewalled = true;
    world.delay(old, CUT);
    world.until(|world| ![0, old].contains(&world.primary()));
    world.heal();
    until_approval(&mut world);
    let new = world.primary();
    assert_eq!(switchovers(&world), [new]);
    world.commit(control(PlanControl::Approve));
    finish(&mut world);
    assert_eq!(
        world.journal(&["stop"]).last(),
        Some(&format!("stop {}", world.name(new)))
    );
}

#[test]
fn failed_switchover_blocks_the_plan_until_it_succeeds() {
    let mut spec = waved(3, 2, "second", &["role replica", "approve rest"]);
    spec.components[0].spec.update.max_shards = 2;
    let mut world = updating(spec);
    until_approval(&mut world);
    let [primary, replica] = world.members();
    world.stalled.insert(replica);
    world.run_for(1000);
    // The second shard keeps the other turn until the switchover has failed.
    world.programs.hanging.insert(("db-1-0".to_owned(), hook::FOLLOW));
    world.commit(control(PlanControl::Approve));
    world.until(|world| {
        last_plan(&world.records)
            .progress
            .reason
            .contains("switchover failed")
    });
    world.programs.hanging.clear();
    for _ in 0..6 {
        world.run_for(10_000);
        assert_eq!(last_plan(&world.records).state_name(), "blocked");
    }
    assert!(world.instance(primary).version == 1 && !updated(&world).contains("db-2-0"));
    world.heal();
    finish(&mut world);
}

#[test]
fn concurrency_limit_that_a_failure_uses_up_blocks_the_plan() {
    let mut spec = waved(3, 3, "second", &[]);
    let total = Some(Quantity {
        value: 1,
        percent: false,
    });
    spec.plan.iter_mut().for_each(|rules| {
        rules.concurrency = Some(Budgets {
            total,
            ..Budgets::default()
        })
    });
    let mut world = running(&spec);
    world.programs.hanging.insert(("db-2-2".to_owned(), hook::FOLLOW));
    world.kill(world.records.groups[&shard(2)].instances[2], Loss::Nothing);
    world.run_for(2000);
    world.commit(apply(spec));
    world.until(|world| {
        last_plan(&world.records)
            .progress
            .reason
            .contains("waiting for a permit")
    });
    assert!(last_plan(&world.records).progress.is_blocked && updated(&world).is_empty());
    world.heal();
    finish(&mut world);
}

#[test]
fn reshard_adds_and_removes_one_shard_at_a_time_and_can_be_paused() {
    let mut world = running(&waved(1, 2, "first", &[]));
    let cases = [
        (3, ["add-shard db-1 []", "add-shard db-2 [1]"]),
        (1, ["remove-shard db-2 []", "remove-shard db-1 [1]"]),
    ];
    for (shards, expected) in cases {
        world.programs.journal.clear();
        world.commit(apply(waved(shards, 2, "first", &[])));
        world.commit(control(PlanControl::Pause));
        world.run_for(10_000);
        assert_eq!(world.journal(&["start", "stop", hook::SHARD_REMOVE]), [""; 0]);
        assert_eq!(
            outline(&dag(&world.records, &last_plan(&world.records))),
            expected
        );
        world.commit(control(PlanControl::Resume));
        finish(&mut world);
    }
    assert_eq!(history(&world.records), ["reshard done"; 2]);
}

#[test]
fn drain_is_a_plan_and_stays_aborted_until_the_host_is_drained_again() {
    let mut world = running(&waved(1, 2, "first", &[]));
    let [primary, replica] = world.members();
    let hosts = [primary, replica].map(|id| world.instance(id).host);
    let (_, graph) = preview(&world.records, Proposal::Drain(hosts.to_vec()));
    assert_eq!(outline(&graph), ["move db-0-1 []", "move db-0-0 [1]"]);
    hosts
        .iter()
        .for_each(|id| world.host(*id).observed.draining = true);
    world.until(|world| !world.records.plans.is_empty());
    world.commit(control(PlanControl::Abort));
    world.settle();
    assert_eq!(
        (world.primary(), world.records.instance(replica)),
        (primary, None)
    );
    for draining in [false, true] {
        world.host(hosts[0]).observed.draining = draining;
        world.settle();
    }
    assert_eq!(world.records.instance(primary), None);
    assert_eq!(history(&world.records), ["drain aborted", "drain done"]);
}
