//! Tests of the placement of many shards on many hosts, whose instances become ready immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use machine::command::Body;
use machine::outcome::CommandResult;
use machine::record::Space;
use service_machine::command::{Apply, Change, Claim};
use service_machine::policy::SiteShare;
use service_machine::workload::Component;
use service_machine::{Instance, InstanceState, ServiceRecords, Spec, read};
use types::{NamespaceId, Slot};

use super::sites::{labelled, ranged, share};
use crate::components::{ComponentInput, ComponentPlanner};
use crate::services::{HostSource, HostView, ReportChanges, Roster};
use crate::services::{ObservedHost, ObservedInstance, ProcessStatus, ServiceLimits};
use crate::testing::Partition;

const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};
const NOW_MS: u64 = 1_000_000;

fn commit(state: &mut Partition, change: Change) -> ServiceRecords {
    let command = machine::Command {
        slot: u32::from(SPACE.slot.0),
        namespace: SPACE.namespace.0,
        body: Some(Body::from(change)),
        ..machine::Command::default()
    };
    let result = state.apply(NOW_MS, command);
    assert!(!matches!(result, Some(CommandResult::Refused(_))), "{result:?}");
    let read = read::service_records(&state.view, SPACE).expect("an in-memory view cannot fail");
    read.expect("the service exists")
}

/// Places `shards` shards of `size` instances, spread by site and zone. Each site has `hosts` hosts in two zones.
fn place(sites: Vec<SiteShare>, hosts: u64, shards: u32, size: u32) -> Vec<Instance> {
    place_on_hosts(sites, hosts, shards, size).0.instances
}

/// Like [`place`], and also returns the hosts with their reports.
fn place_on_hosts(
    sites: Vec<SiteShare>,
    hosts: u64,
    shards: u32,
    size: u32,
) -> (ServiceRecords, BTreeMap<u64, ObservedHost>) {
    let in_site = |site: &SiteShare| {
        let zones = ["a", "b"].into_iter().cycle().take(hosts as usize);
        zones
            .map(|zone| labelled(&[("site", &site.name), ("zone", zone)]))
            .collect::<Vec<_>>()
    };
    let mut hosts: BTreeMap<u64, ObservedHost> = (1..).zip(sites.iter().flat_map(in_site)).collect();
    let mut component = Component {
        name: "db".into(),
        shards,
        ..Component::default()
    };
    component.spec.launch.command = vec!["db".into()];
    component.spec.scaling.min = size;
    component.spec.placement.spread = vec!["site".into(), "zone".into()];
    let mut apply = Apply::default();
    apply.spec.sites = sites;
    apply.spec.components = vec![component];
    apply.spec = Spec::with_defaults(apply.spec);
    let mut state = Partition::default();
    let mut planner = ComponentPlanner::default();
    state.skipped_checks = 10_000;
    commit(&mut state, Change::Apply(Box::new(apply)));
    let claim = Claim {
        owner: "test".into(),
        ..Claim::default()
    };
    let mut records = commit(&mut state, Change::Claim(claim));
    for _ in 0..10 + shards {
        let input = ComponentInput {
            records: &records,
            hosts: hosts.clone().into(),
            reported: Default::default(),
            now_ms: NOW_MS,
            wall_ms: NOW_MS,
        };
        if let Some(step) = planner.plan(input, &ServiceLimits::default()).take_reconcile() {
            records = commit(&mut state, Change::Reconcile(Box::new(step)));
        }
        let in_state = |state| {
            records
                .instances
                .iter()
                .filter(move |instance| instance.state() == state)
        };
        if in_state(InstanceState::Ready).count() == (shards * size) as usize {
            return (records, hosts);
        }
        for instance in in_state(InstanceState::Provisioning) {
            let report = ObservedInstance {
                incarnation: instance.incarnation,
                process: ProcessStatus::Running { ready: true },
                ..ObservedInstance::default()
            };
            let host = hosts.get_mut(&instance.host).expect("the host exists");
            Arc::make_mut(&mut host.report)
                .instances
                .insert(instance.id, report);
        }
    }
    panic!(
        "not all instances became ready: {}",
        records.service.status.reason
    );
}

fn count_by<K: Ord>(instances: &[Instance], key: impl Fn(&Instance) -> K) -> Vec<usize> {
    let mut counts: BTreeMap<K, usize> = BTreeMap::new();
    instances
        .iter()
        .for_each(|instance| *counts.entry(key(instance)).or_default() += 1);
    counts.into_values().collect()
}

#[test]
fn shards_are_spread_over_sites_and_weights_decide_the_rest() {
    let plain = vec![share("a", 3), share("b", 2), share("c", 1)];
    let with_ranges = vec![
        ranged("a", 3, 0, 9),
        ranged("b", 2, 10, 19),
        ranged("c", 1, 20, 29),
    ];
    for sites in [plain, with_ranges] {
        let instances = place(sites.clone(), 4, 30, 2);
        assert_eq!(
            count_by(&instances, |instance| instance.site.clone()),
            [30, 20, 10]
        );
        assert_eq!(
            count_by(&instances, |instance| (instance.shard, instance.site.clone())),
            [1; 60]
        );
        let instances = place(sites, 4, 5, 3);
        assert_eq!(count_by(&instances, |instance| instance.site.clone()), [5; 3]);
    }
}

#[test]
fn maximum_of_a_site_holds_over_all_shards_and_against_their_spread() {
    let mut sites = vec![share("a", 1), share("b", 1)];
    sites[1].max = Some(4);
    let instances = place(sites, 4, 10, 2);
    assert_eq!(count_by(&instances, |instance| instance.site.clone()), [16, 4]);
    let zones: BTreeSet<_> = instances
        .iter()
        .map(|instance| (instance.shard, &instance.site, &instance.zone))
        .collect();
    assert_eq!(zones.len(), 20);
}

/// Notes which hosts a pass looks at.
#[derive(Default)]
struct Witness(Mutex<BTreeSet<u64>>);

impl HostSource for Witness {
    fn complete(&self, id: u64, _: &mut ObservedHost) {
        self.0.lock().unwrap().insert(id);
    }

    fn retaining(&self) -> Vec<u64> {
        Vec::new()
    }

    fn has_newer_reports(&self) -> bool {
        false
    }
}

#[test]
fn a_pass_looks_only_at_the_hosts_of_the_groups_that_an_event_concerns() {
    // It is too large for the comparison with a recomputation, which looks at all hosts.
    let (records, hosts) = place_on_hosts(vec![share("a", 1)], 300, 700, 3);
    let roster = Arc::new(Roster::from(hosts));
    let mut planner = ComponentPlanner::default();
    let mut observed = |roster: &Arc<Roster>, reported: ReportChanges| {
        let witness = Arc::new(Witness::default());
        let input = ComponentInput {
            records: &records,
            hosts: HostView::new(roster.clone(), Some(witness.clone())),
            reported,
            now_ms: NOW_MS,
            wall_ms: NOW_MS,
        };
        planner.plan(input, &ServiceLimits::default());
        witness.0.lock().unwrap().clone()
    };
    assert!((0..10).any(|_| observed(&roster, ReportChanges::default()).is_empty()));
    let mut reported = ReportChanges::default();
    reported.instances.insert(records.instances[0].id);
    let group = records
        .instances
        .iter()
        .filter(|other| other.shard == records.instances[0].shard);
    assert_eq!(
        observed(&roster, reported),
        group.map(|member| member.host).collect()
    );

    let on_first = records.instances.iter().filter(|instance| instance.host == 1);
    let shards: BTreeSet<u32> = on_first.map(|instance| instance.shard).collect();
    let neighbors = records
        .instances
        .iter()
        .filter(|other| shards.contains(&other.shard));
    let neighbors: BTreeSet<u64> = neighbors.map(|member| member.host).collect();
    let mut silent = Roster::clone(&roster);
    silent.set_silence(1, 1500);
    assert_eq!(observed(&Arc::new(silent), ReportChanges::default()), neighbors);
    assert_eq!(observed(&roster, ReportChanges::default()), neighbors);
}

#[test]
fn ten_thousand_instances_are_placed_evenly_on_a_thousand_hosts() {
    let sites = (0..10).map(|n| share(&format!("site-{n}"), 1));
    let instances = place(sites.collect(), 100, 2000, 5);
    assert_eq!(count_by(&instances, |instance| instance.site.clone()), [1000; 10]);
    assert_eq!(
        count_by(&instances, |instance| (instance.shard, instance.site.clone())).len(),
        10_000
    );
    assert_eq!(count_by(&instances, |instance| instance.host), [10; 1000]);
}
