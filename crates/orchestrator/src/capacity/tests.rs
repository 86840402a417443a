//! Tests of which instances count as missing capacity, and of what they need.

use service_machine::policy::OrdinalRange;
use service_machine::workload::InstanceOverride;
use service_machine::{Version, Volume, VolumeId};

use super::*;

const NO_HOST: &str = "no host has enough free CPU and memory and the required labels";

fn pending(ordinal: u32, host: u64, text: &str) -> Instance {
    Instance {
        id: u64::from(ordinal) + 1,
        ordinal,
        version: 1,
        host,
        text: text.to_owned(),
        ..Instance::default()
    }
}

fn records(spec: Spec, instances: Vec<Instance>) -> ServiceRecords {
    let mut records = ServiceRecords {
        instances,
        ..ServiceRecords::default()
    };
    records.service.version = 1;
    records.versions.push(Version {
        number: 1,
        spec,
        ..Version::default()
    });
    records
}

fn share(name: &str, max: Option<u32>) -> SiteShare {
    SiteShare {
        name: name.to_owned(),
        max,
        ..SiteShare::default()
    }
}

fn sites_of(records: &ServiceRecords) -> Vec<String> {
    let found = pending_instances(records);
    found.iter().map(|pending| pending.sites.join(",")).collect()
}

#[test]
fn only_instances_that_a_host_would_help_count() {
    for (host, text, counts) in [
        (0, NO_HOST, true),
        (0, "port 80 is in use on every suitable host", true),
        (3, NO_HOST, true),
        (0, "", false),
        (0, "waiting for component db", false),
        (0, "waiting for ordinal 0 to start", false),
        (3, "waiting for host 3, which has its volume", false),
        (3, "exited with status 1", false),
    ] {
        assert_eq!(is_unplaceable(&pending(0, host, text)), counts, "{text}");
    }
    let mut flagged = pending(0, 3, "");
    flagged.unplaceable = true;
    assert!(is_unplaceable(&flagged));
    flagged.set_state(InstanceState::Offline);
    assert!(!is_unplaceable(&flagged));
}

#[test]
fn instances_are_grouped_by_their_needs() {
    let mut spec = Spec::default();
    spec.launch.cpu_milli = 500;
    spec.placement.labels.insert("pool".to_owned(), "a".to_owned());
    let larger = InstanceOverride {
        ordinals: vec![2, 3],
        cpu_milli: 2000,
        labels: [("disk".to_owned(), "ssd".to_owned())].into(),
        ..InstanceOverride::default()
    };
    spec.overrides.push(larger);
    let instances = (0..5).map(|ordinal| pending(ordinal, 0, NO_HOST)).collect();
    let found = pending_instances(&records(spec, instances));
    let summary = |pending: &v1::PendingInstances| (pending.count, pending.cpu_milli, pending.labels.len());
    assert_eq!(
        found.iter().map(summary).collect::<Vec<_>>(),
        [(3, 500, 1), (2, 2000, 2)]
    );
}

#[test]
fn site_at_the_services_maximum_does_not_help() {
    let mut placed = pending(0, 1, "");
    placed.set_state(InstanceState::Ready);
    placed.site = "east".to_owned();
    let mut spec = Spec {
        sites: vec![share("east", Some(1)), share("west", None)],
        ..Spec::default()
    };
    let instances = vec![placed, pending(1, 0, NO_HOST)];
    assert_eq!(sites_of(&records(spec.clone(), instances.clone())), ["west"]);
    spec.sites.pop();
    assert!(sites_of(&records(spec, instances)).is_empty());
}

#[test]
fn ordinal_binds_an_instance_to_its_site() {
    let mut spec = Spec::default();
    for (ordinal, name) in [(0, "east"), (1, "west")] {
        let mut share = share(name, None);
        share.ordinals = Some(OrdinalRange {
            first: ordinal,
            last: ordinal,
        });
        spec.sites.push(share);
    }
    let instances = vec![pending(0, 0, NO_HOST), pending(1, 0, NO_HOST)];
    assert_eq!(sites_of(&records(spec, instances)), ["east", "west"]);
}

#[test]
fn closed_sites_do_not_help() {
    let closed = ClosedSites(["east".to_owned()].into());
    let left = |sites: &[&str]| {
        let pending = v1::PendingInstances {
            sites: sites.iter().map(ToString::to_string).collect(),
            ..v1::PendingInstances::default()
        };
        closed.exclude_from(pending).map(|left| left.sites.join(","))
    };
    assert_eq!(left(&[]).as_deref(), Some(""));
    assert_eq!(left(&["east", "west"]).as_deref(), Some("west"));
    assert_eq!(left(&["east"]), None);
}

#[test]
fn retained_volume_occupies_its_host_until_it_is_released() {
    let mut records = records(Spec::default(), vec![pending(0, 1, "")]);
    for (host, released) in [(2, false), (3, true)] {
        records.volumes.push(Volume {
            id: VolumeId { host, directory: 9 },
            released,
            ..Volume::default()
        });
    }
    let occupied = occupied_hosts(&records);
    assert_eq!(
        [1, 2, 3].map(|host| occupied.contains(&host)),
        [true, true, false]
    );
}
