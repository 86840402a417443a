//! Tests of spread levels, utilisation, rules about other services, explanations and rebalancing.

use service_machine::InstanceState;
use service_machine::change::BeginRebalance;
use service_machine::command::Change;
use service_machine::workload::VolumePolicy;

use super::scene::{NOW_MS, Scene};
use super::sites::labelled;
use super::world::World;
use crate::services::{ObservedHost, PlacedService, Rebalance, Utilization, propose_moves};

/// A service with `pending` instances to place on the hosts, whose ids start at 1.
fn scene(pending: u32, hosts: impl IntoIterator<Item = ObservedHost>) -> Scene {
    let mut scene = Scene::new(pending);
    scene.hosts = (1..).zip(hosts).collect();
    for (id, host) in &mut scene.hosts {
        host.name = format!("host-{id}");
    }
    (0..pending).for_each(|_| _ = scene.add(InstanceState::Pending));
    scene
}

fn chosen(scene: &Scene) -> Vec<u64> {
    scene.next().iter().map(|instance| instance.host).collect()
}

fn busy(cpu: u32) -> ObservedHost {
    let memory = 0;
    let disk = 0;
    ObservedHost {
        utilization: Some(Utilization { cpu, memory, disk }),
        ..ObservedHost::default()
    }
}

fn placed(scene: &Scene) -> PlacedService {
    PlacedService {
        records: scene.records.clone(),
        hosts: scene.hosts.clone().into(),
        now_ms: NOW_MS,
    }
}

#[test]
fn levels_nest_and_the_first_is_the_most_important() {
    let racks = [
        ("a", "1"),
        ("a", "1"),
        ("a", "2"),
        ("b", "2"),
        ("b", "2"),
        ("b", "1"),
    ];
    let mut scene = scene(
        6,
        racks.map(|(zone, rack)| labelled(&[("zone", zone), ("rack", rack)])),
    );
    scene.spec().placement.spread = vec!["zone".into(), "rack".into()];
    assert_eq!(chosen(&scene), [1, 4, 3, 6, 2, 5]);
    assert_eq!(
        scene.next()[2].placement_reason,
        "best of 6 suitable hosts, by lowest host id; other instances: 1 in zone a, 0 in rack 2, 0 on the host"
    );
}

#[test]
fn utilization_breaks_ties_if_it_differs_clearly() {
    assert_eq!(chosen(&scene(4, [busy(90), busy(40), busy(20)])), [2, 3, 1, 2]);
    let reason = scene(1, [busy(90), busy(10)]).next().remove(0).placement_reason;
    assert!(
        reason.contains("by lower utilisation") && reason.ends_with("utilisation 10%"),
        "{reason}"
    );
}

#[test]
fn services_are_packed_together_or_kept_apart() {
    let with = |names: &[&str]| ObservedHost {
        neighbors: names.iter().map(|name| (*name).to_owned()).collect(),
        ..ObservedHost::default()
    };
    let mut scene = scene(2, [with(&[]), with(&["web", "batch"]), with(&["web"])]);
    scene.spec().placement.colocate_with = vec!["web".into()];
    scene.spec().placement.separate_from = vec!["batch".into()];
    assert_eq!(chosen(&scene), [3, 3]);
    scene.hosts.retain(|id, _| *id == 2);
    assert!(
        scene.next()[0]
            .text
            .starts_with("every suitable host runs service batch")
    );
    assert!(scene.plan().wake_ms.is_some(), "the other service may leave");
}

#[test]
fn explanation_names_each_hosts_obstacle_and_lists_pending_instances_first() {
    let mut scene = scene(
        2,
        [
            labelled(&[("disk", "ssd")]),
            labelled(&[]),
            labelled(&[("disk", "ssd")]),
        ],
    );
    scene.hosts.entry(3).and_modify(|host| host.draining = true);
    scene.spec().placement.labels = labelled(&[("disk", "ssd")]).labels;
    scene.spec().placement.anti_affinity = "host".into();
    scene.records.instances = scene.next();
    let service = placed(&scene);
    let all = service.explain(None);
    assert_eq!(
        (all[0].instance.id, all[1].instance.id, all[1].hosts.len()),
        (2, 1, 0)
    );
    assert!(
        all[0].reason.starts_with("anti-affinity") && all[1].reason.starts_with("the only suitable host")
    );
    let verdicts: Vec<_> = all[0]
        .hosts
        .iter()
        .map(|candidate| (candidate.host, candidate.eligible, &*candidate.reason))
        .collect();
    let expected = [
        (1, false, "anti-affinity: its host has another instance"),
        (2, false, "lacks a required label"),
        (3, false, "draining"),
    ];
    assert_eq!(verdicts, expected);
    let own = service.explain(Some(1)).remove(0).hosts.remove(0);
    assert_eq!((own.host, own.eligible), (1, true));
}

/// Three ready instances on host 1, which has nine in total and is at 90%.
fn overloaded(others: impl IntoIterator<Item = ObservedHost>) -> Scene {
    let mut scene = scene(0, [busy(90)].into_iter().chain(others));
    scene.hosts.entry(1).and_modify(|host| host.other_instances = 9);
    (0..3).for_each(|_| scene.add(InstanceState::Ready).has_run = true);
    scene
}

fn propose(scene: &Scene, max_moves: usize) -> Rebalance {
    propose_moves(&scene.hosts, vec![placed(scene)], 80, max_moves)
}

#[test]
fn rebalance_moves_just_enough_to_the_idlest_hosts_of_the_site() {
    let elsewhere = ObservedHost {
        labels: labelled(&[("site", "west")]).labels,
        ..busy(0)
    };
    let scene = overloaded([busy(35), busy(30), elsewhere, ObservedHost::default()]);
    let proposal = propose(&scene, 16);
    let moves: Vec<_> = proposal
        .moves
        .iter()
        .map(|relocation| (relocation.instance, relocation.from, relocation.to))
        .collect();
    assert_eq!((moves, proposal.notes.len()), (vec![(1, 1, 3), (2, 1, 2)], 0));
    let limited = propose(&scene, 1);
    assert_eq!(
        limited.notes,
        ["host-1 stays at about 80%: this rebalance has reached its limit"]
    );
}

#[test]
fn rebalance_overloads_no_target_and_abandons_no_data() {
    let note = |scene: &Scene| {
        let mut proposal = propose(scene, 16);
        assert_eq!(proposal.moves, []);
        proposal.notes.remove(0)
    };
    assert!(note(&overloaded([busy(70)])).ends_with("would stay below the threshold"));
    let mut scene = overloaded([busy(0)]);
    scene.spec().volume = Some(VolumePolicy::default());
    scene
        .records
        .instances
        .iter_mut()
        .for_each(|instance| instance.pinned = true);
    assert!(note(&scene).ends_with("the only copy of their data"));
}

#[test]
fn rebalance_plan_replaces_an_instance_on_its_destination() {
    let replicated = VolumePolicy {
        replace_after_ms: 60_000,
        ..VolumePolicy::default()
    };
    for volume in [None, Some(replicated)] {
        let mut world = World::new();
        world.apply("good", |spec| (spec.scaling.min, spec.volume) = (2, volume));
        world.settle();
        // Placement by itself would never put both on one host.
        let host = world.records().instances[1].host;
        let moves = [(1, host)].into();
        world.commit(Change::BeginRebalance(BeginRebalance { moves }));
        world.settle_with(|world| assert!(world.ready() >= 2));
        let all = world.records();
        let instances: Vec<_> = all
            .instances
            .iter()
            .map(|instance| (instance.id, instance.host, instance.destination))
            .collect();
        assert_eq!(instances, [(2, host, 0), (3, host, 0)]);
        assert!(all.instances[1].placement_reason.contains("by a rebalance"));
        assert!(all.plans.iter().all(|plan| plan.state_name() == "done"));
    }
}
