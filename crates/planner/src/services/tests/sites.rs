//! Tests of the sites' shares, ordinal ranges, cut-off sites and Kubernetes hosts.

use std::collections::BTreeMap;

use machine::record::meta::Site;
use service_machine::command::{Change, Scale};
use service_machine::policy::{KubernetesOptions, OrdinalRange, SiteShare};
use service_machine::workload::VolumePolicy;
use service_machine::{Instance, InstanceState, Spec};

use super::scene::Scene;
use super::world::World;
use crate::services::{ObservedHost, ObservedSite, ProcessStatus, join_sites};

pub fn share(name: &str, weight: u32) -> SiteShare {
    SiteShare {
        name: name.to_owned(),
        weight,
        ..SiteShare::default()
    }
}

pub fn ranged(name: &str, weight: u32, first: u32, last: u32) -> SiteShare {
    SiteShare {
        ordinals: Some(OrdinalRange { first, last }),
        ..share(name, weight)
    }
}

pub fn labelled(labels: &[(&str, &str)]) -> ObservedHost {
    let labels = labels
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    ObservedHost {
        labels: labels.collect(),
        ..ObservedHost::default()
    }
}

/// Hosts 1 and 2 are in the site `east`, and hosts 3 and 4 in `west`.
fn two_sites(instances: u32, change: impl FnOnce(&mut Spec)) -> World {
    let mut world = World::new();
    for (id, site) in [(1, "east"), (2, "east"), (3, "west"), (4, "west")] {
        *world.host(id) = labelled(&[("site", site)]);
        world.host(id).site = Some(ObservedSite::default());
    }
    world.skip_most_checks();
    world.apply("good", |spec| {
        spec.scaling.min = instances;
        change(spec);
    });
    world.settle();
    world
}

/// The ordinals of the ready instances in the east and in the west.
fn ordinals(world: &World) -> [Vec<u32>; 2] {
    let mut instances = world.records().instances;
    instances.retain(|instance| instance.state() == InstanceState::Ready);
    instances.sort_by_key(|instance| instance.ordinal);
    ["east", "west"].map(|site| {
        let own = instances.iter().filter(|instance| instance.site == site);
        own.map(|instance| instance.ordinal).collect()
    })
}

fn counts(world: &World) -> [usize; 2] {
    ordinals(world).map(|ordinals| ordinals.len())
}

fn scale(world: &mut World, instances: u32) {
    let instances = Some(instances);
    world.commit(Change::Scale(Scale { instances }));
    world.settle();
}

fn set_west(world: &mut World, site: ObservedSite) {
    world.host(3).site = Some(site);
    world.host(4).site = Some(site);
}

fn cut_off_west(world: &mut World, cut_off: bool) {
    let site = ObservedSite::default();
    set_west(world, ObservedSite { cut_off, ..site });
    for host in [3, 4] {
        if cut_off {
            world.disconnect(host)
        } else {
            world.heal(host)
        }
    }
    world.settle();
}

#[test]
fn weights_hold_when_scaling_up_and_down() {
    let mut world = two_sites(9, |spec| spec.sites = vec![share("east", 2), share("west", 0)]);
    assert_eq!(counts(&world), [6, 3]);
    // That is more than the hosts may start concurrently.
    scale(&mut world, 90);
    assert_eq!(counts(&world), [60, 30]);
    scale(&mut world, 3);
    assert_eq!(counts(&world), [2, 1]);
}

#[test]
fn minimum_comes_first_and_maximum_is_never_exceeded() {
    let mut world = two_sites(4, |spec| {
        spec.sites = vec![share("east", 100), share("west", 1)];
        spec.sites[0].max = Some(3);
        spec.sites[1].min = 3;
        spec.sites[1].max = Some(4);
    });
    assert_eq!(counts(&world), [1, 3]);
    scale(&mut world, 8);
    assert_eq!(counts(&world), [3, 4]);
    let reason = world.records().service.status.reason;
    assert!(reason.ends_with("has the service's maximum"), "{reason}");
}

#[test]
fn site_has_a_default_weight_and_a_capacity() {
    let mut world = two_sites(1, |spec| spec.sites = vec![share("east", 0), share("west", 0)]);
    let west = ObservedSite {
        weight: 3,
        room: Some(7),
        cut_off: false,
    };
    set_west(&mut world, west);
    scale(&mut world, 8);
    assert_eq!(counts(&world), [2, 6]);
    scale(&mut world, 12);
    assert_eq!(counts(&world), [5, 7]);
}

#[test]
fn surge_update_proceeds_in_sites_that_are_at_their_maximum() {
    let full = |spec: &mut Spec| {
        spec.sites = vec![share("east", 1), share("west", 1)];
        spec.sites[0].max = Some(3);
        spec.sites[1].max = Some(1);
        spec.scaling.min = 4;
        spec.update.max_surge = 1;
    };
    let mut world = two_sites(4, full);
    world.apply("better", full);
    world.settle();
    assert_eq!((counts(&world), world.endpoints()), ([3, 1], vec![2; 4]));
}

#[test]
fn instances_take_the_ordinals_of_their_site() {
    let sites = vec![ranged("east", 2, 0, 4), ranged("west", 1, 100, 103)];
    let mut world = two_sites(6, |spec| {
        spec.sites = sites;
        spec.volume = Some(VolumePolicy::default());
    });
    assert_eq!(ordinals(&world), [vec![0, 1, 2, 3], vec![100, 101]]);
    scale(&mut world, 10);
    assert_eq!(counts(&world), [5, 4]);
    let reason = world.records().service.status.reason;
    assert!(reason.ends_with("the end of its ordinals"), "{reason}");
    let instances = Some(3);
    world.force(Change::Scale(Scale { instances }));
    world.settle();
    assert_eq!(ordinals(&world), [vec![0, 1], vec![100]]);
}

#[test]
fn drained_site_hands_its_instances_to_the_other_ranges() {
    let sites = vec![ranged("east", 1, 0, 9), ranged("west", 1, 100, 109)];
    let mut world = two_sites(4, |spec| spec.sites = sites);
    world.drain(3);
    world.drain(4);
    world.settle_with(|world| assert!(world.ready() >= 4));
    assert_eq!(ordinals(&world), [vec![0, 1, 2, 3], vec![]]);
}

#[test]
fn instance_that_waits_for_its_site_is_replaced_where_there_are_hosts() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 2;
        spec.sites = vec![ranged("east", 1, 0, 9), ranged("west", 1, 100, 109)];
    });
    world.settle();
    let texts: Vec<String> = world
        .records()
        .instances
        .into_iter()
        .map(|event| event.text)
        .collect();
    assert_eq!(
        texts[1],
        "no host is available in site west, which has its ordinal"
    );
    *world.host(1) = labelled(&[("site", "east")]);
    world.settle();
    assert_eq!(ordinals(&world), [vec![0, 1], vec![]]);
}

#[test]
fn instances_of_a_cut_off_site_are_awaited() {
    let mut world = two_sites(4, |spec| spec.sites = vec![share("east", 1), share("west", 1)]);
    let before = ordinals(&world);
    cut_off_west(&mut world, true);
    let all = world.records();
    // Those in the west are a last resort.
    assert_eq!(
        (all.instances.len(), world.ready(), world.endpoints().len()),
        (4, 2, 4)
    );
    assert!(all.service.status.reason.starts_with("site west is cut off"));
    cut_off_west(&mut world, false);
    assert_eq!((ordinals(&world), world.launches()), (before, 4));
}

#[test]
fn instances_of_a_cut_off_site_count_against_the_budgets() {
    let mut world = two_sites(4, |spec| {
        spec.sites = vec![share("east", 1), share("west", 1)];
        spec.guard = Some(service_machine::policy::GuardPolicy::default());
    });
    let tally = |world: &World| {
        let total = world.records().guard.expect("a policy applies").total;
        (total.instances, total.disrupted)
    };
    cut_off_west(&mut world, true);
    assert_eq!(tally(&world), (4, 2));
    cut_off_west(&mut world, false);
    assert_eq!(tally(&world), (4, 0));
}

#[test]
fn rest_of_the_service_heals_and_scales_while_a_site_is_cut_off() {
    let mut world = two_sites(4, |_| {});
    cut_off_west(&mut world, true);
    world.disconnect(1);
    scale(&mut world, 5);
    assert_eq!(counts(&world), [3, 0]);
    world.drain(2);
    world.heal(1);
    world.settle();
    let is_left = |instance: &Instance| instance.host == 2;
    assert!(!world.records().instances.iter().any(is_left));
    world.drain(3);
    world.drain(4);
    world.settle();
    assert_eq!(counts(&world), [5, 0], "a drain gives the site up");
}

#[test]
fn replicas_in_a_cut_off_site_outlast_replace_after() {
    let mut world = two_sites(4, |spec| {
        spec.volume = Some(VolumePolicy {
            replace_after_ms: 1000,
            ..VolumePolicy::default()
        });
    });
    cut_off_west(&mut world, true);
    assert_eq!(world.launches(), 4);
    set_west(&mut world, ObservedSite::default());
    world.settle();
    assert_eq!(counts(&world), [4, 0]);
}

#[test]
fn hosts_inherit_from_their_site_which_is_cut_off_above_one_half() {
    let site = Site {
        name: "east".into(),
        labels: labelled(&[("region", "eu"), ("zone", "a")]).labels,
        capacity: 10,
        draining: true,
        ..Site::default()
    };
    let mut hosts: BTreeMap<u64, ObservedHost> = (1..=4)
        .map(|id| (id, labelled(&[("site", "east"), ("zone", "b")])))
        .collect();
    hosts.insert(5, labelled(&[("site", "unregistered")]));
    hosts.values_mut().for_each(|host| host.other_instances = 2);
    hosts
        .values_mut()
        .take(2)
        .for_each(|host| host.unreachable = true);
    let join = |mut hosts: BTreeMap<u64, ObservedHost>| {
        join_sites(std::slice::from_ref(&site), &mut hosts);
        assert_eq!((hosts[&5].site, hosts[&5].draining), (None, false));
        hosts[&4].clone()
    };
    let host = join(hosts.clone());
    assert_eq!(
        (&*host.labels["region"], &*host.labels["zone"], host.draining),
        ("eu", "b", true)
    );
    assert_eq!(
        host.site.map(|site| (site.room, site.cut_off)),
        Some((Some(2), false))
    );
    hosts.entry(3).and_modify(|host| host.just_connected = true);
    assert_eq!(join(hosts).site.map(|site| site.cut_off), Some(true));
}

#[test]
fn kubernetes_host_needs_an_image_and_enforces_anti_affinity_itself() {
    let mut scene = Scene::new(3);
    let mut cluster = labelled(&[("site", "cloud")]);
    cluster.drivers = vec!["kubernetes".into()];
    scene.hosts.insert(1, cluster);
    scene.spec().placement.anti_affinity = "zone".into();
    scene.spec().launch.ports[0].port = 6379;
    (0..3).for_each(|_| _ = scene.add(InstanceState::Pending));
    assert_eq!(scene.next()[0].text, "no suitable host has the driver \"exec\"");
    scene.spec().launch.kubernetes = Some(KubernetesOptions::default());
    scene.records.instances = scene.next();
    assert!(
        scene
            .records
            .instances
            .iter()
            .all(|instance| (instance.host, &*instance.site) == (1, "cloud"))
    );
    scene.report(1, ProcessStatus::Running { ready: true });
    scene
        .reports
        .entry(1)
        .and_modify(|pod| (pod.node, pod.zone) = ("node-7".into(), "c".into()));
    let placed = scene.next().remove(0);
    assert_eq!((&*placed.node, &*placed.zone), ("node-7", "c"));
}
