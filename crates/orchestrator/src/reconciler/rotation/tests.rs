//! Tests of the order in which services take a new secret.

use auth::records::{Secret, SecretVersion};
use service_machine::Version;
use service_machine::workload::Component;

use super::*;

/// A service whose versions 1, 2, ... have these versions of a secret.
fn service(pins: &[u64], desired: u64) -> ServiceRecords {
    let mut records = ServiceRecords::default();
    records.service.version = desired;
    for (number, version) in (1..).zip(pins) {
        let mut stored = Version {
            number,
            ..Version::default()
        };
        stored.spec.launch.secrets.push(SecretRef {
            name: "db".into(),
            version: *version,
            ..SecretRef::default()
        });
        records.versions.push(stored);
    }
    records
}

fn rotated_to(records: &ServiceRecords, retained: &[u64]) -> Option<u64> {
    let versions = retained.iter().map(|version| SecretVersion {
        version: *version,
        ..SecretVersion::default()
    });
    let mut policy = Policy::default();
    let versions = versions.collect();
    policy.secrets.insert((1, "db".into()), Secret { versions });
    plan(records, &policy, 1, &Accepted::default()).map(|apply| apply.spec.launch.secrets[0].version)
}

#[test]
fn each_version_of_a_secret_is_rolled_out_once() {
    assert_eq!(rotated_to(&service(&[1], 1), &[1]), None);
    assert_eq!(rotated_to(&service(&[1], 1), &[1, 2, 3]), Some(3));
    assert_eq!(rotated_to(&service(&[2], 1), &[1]), None, "the policy is stale");
    assert_eq!(
        rotated_to(&service(&[1, 2], 1), &[1, 2]),
        None,
        "it was rolled back"
    );
    assert_eq!(rotated_to(&service(&[1, 2], 1), &[1, 2, 3]), Some(3));
    assert_eq!(
        rotated_to(&service(&[1, 2], 1), &[2]),
        Some(2),
        "version 1 was deleted"
    );
}

#[test]
fn rotation_that_was_rolled_back_with_an_update_is_repeated_once() {
    let mut records = service(&[1, 2, 2], 1);
    let alone = records.versions.pop().unwrap();
    records.versions[1].spec.launch.secrets[0].variable = "RENAMED".into();
    assert_eq!(rotated_to(&records, &[1, 2]), None, "the rollback comes first");
    records.service.status.last_good = 1;
    assert_eq!(rotated_to(&records, &[1, 2]), Some(2));
    records.versions.push(alone);
    assert_eq!(rotated_to(&records, &[1, 2]), None, "it has failed by itself");
}

#[test]
fn a_version_is_accepted_once_the_database_is_stable_with_it() {
    let allows = |pin: u64, last_good: u64, name: &str| {
        let mut records = service(&[pin], 1);
        records.service.status.last_good = last_good;
        let mut part = Component {
            spec: records.versions.remove(0).spec,
            ..Component::default()
        };
        part.spec.roles = Some(Default::default());
        part.spec.launch.origin = Some(Default::default());
        let database = Spec {
            components: vec![part],
            ..Spec::default()
        };
        let mut accepted = Accepted::default();
        accepted.add(&records.service, &database);
        accepted.allows(name, 2)
    };
    assert!(!allows(1, 1, "db"));
    assert!(!allows(2, 0, "db"));
    assert!(allows(2, 1, "db"));
    assert!(allows(1, 1, "another"));
}

#[test]
fn certificate_that_was_rolled_back_returns_with_its_key() {
    let mut records = service(&[1, 2], 1);
    let mut policy = Policy::default();
    for version in &mut records.versions {
        let secrets = &mut version.spec.launch.secrets;
        secrets[0].file = true;
        secrets[0].reload = true;
        secrets.push(SecretRef {
            name: "key".into(),
            version: 1,
            ..secrets[0].clone()
        });
    }
    for name in ["db", "key"] {
        let versions = [1, 2].map(|version| SecretVersion {
            version,
            ..SecretVersion::default()
        });
        let versions = versions.into();
        policy.secrets.insert((1, name.into()), Secret { versions });
    }
    let spec = plan(&records, &policy, 1, &Accepted::default()).unwrap().spec;
    assert!(spec.secrets().all(|secret| secret.version == 2));
}

#[test]
fn rejected_rotation_is_not_proposed_again() {
    let mut records = service(&[1], 1);
    records.service.rotation_error = "version 2 of secret db was not rolled out: quota".into();
    assert_eq!(rotated_to(&records, &[1, 2]), None);
    assert_eq!(rotated_to(&records, &[1, 2, 3]), Some(3));
}
