//! Tests of the evaluator.

use bytes::Bytes;
use types::{NamespaceId, PartitionId, Slot};

use super::*;
use crate::records::{Binding, Changes, Class, EtcdPermission, EtcdRole, EtcdSettings, EtcdUser, Role, Rule};
use Resource::{Cluster, Keys, Namespaces, Secrets, Services};
use Verb::{Apply, Read, Write};

fn bound(changes: Changes, subject: &str, role: &str, namespace: &str) -> Changes {
    let binding = Binding {
        subject: subject.into(),
        role: role.into(),
        namespace: namespace.into(),
        ..Binding::default()
    };
    changes.with_put(Class::Binding.key(0, &binding.name()), &binding)
}

/// Alice administers `team-*`, Bob applies `web-*`, and namespace 7 has the etcd user Carol.
fn policy() -> Arc<Policy> {
    let rules = vec![Rule {
        verbs: vec!["*".into()],
        resources: vec!["*".into()],
        names: vec!["web-*".into()],
        ..Rule::default()
    }];
    let settings = EtcdSettings {
        enabled: true,
        ..EtcdSettings::default()
    };
    let carol = EtcdUser {
        roles: vec!["r".into()],
        ..EtcdUser::default()
    };
    let permissions = vec![EtcdPermission {
        kind: 0,
        key: Bytes::from_static(b"a"),
        range_end: Bytes::from_static(b"c"),
    }];
    let changes = Changes::default()
        .with_put(Class::Role.key(0, "web"), &Role { rules })
        .with_put(Class::EtcdSettings.key(7, ""), &settings)
        .with_put(Class::EtcdUser.key(7, "carol"), &carol)
        .with_put(Class::EtcdRole.key(7, "r"), &EtcdRole { permissions });
    let changes = bound(
        bound(changes, "user:alice", "admin", "team-*"),
        "user:bob",
        "web",
        "",
    );
    Arc::new(Policy::new(1, changes.put).unwrap())
}

fn space(id: u32, name: &str) -> KeySpace {
    KeySpace {
        id: NamespaceId(id),
        slot: Slot(0),
        partition: PartitionId(1),
        name: name.into(),
    }
}

fn user(name: &str) -> Principal {
    Principal::new(PrincipalKind::Certificate, format!("user:{name}"))
}

#[test]
fn viewer_cannot_read_a_request_journal() {
    let changes = bound(Changes::default(), "user:ann", "viewer", "");
    let policy = Policy::new(1, bound(changes, "user:bob", "operator", "").put).unwrap();
    let reads = |name, space: &str| {
        role_access(&policy, &user(name), space)
            .read
            .contains(b"open/a", b"")
    };
    let journal = types::id::journal_namespace("my.shop", "web");
    assert!(!reads("ann", &journal));
    assert!(reads("bob", &journal));
    for space in ["default", "requests.eu", "requests.9.a.b"] {
        assert!(reads("ann", space), "{space}");
    }
}

#[test]
fn patterns_confine_a_role() {
    for (name, permission, expected) in [
        ("alice", Permission::on(Apply, Services, "team-a", "db"), true),
        ("alice", Permission::on(Apply, Services, "", "db"), false),
        ("alice", Permission::everywhere(Read, Services), false),
        ("alice", Permission::everywhere(Read, Cluster), false),
        ("alice", Permission::within(Write, Namespaces, "team-a"), false),
        ("bob", Permission::on(Apply, Services, "any", "web-1"), true),
        ("bob", Permission::on(Apply, Services, "any", "db"), false),
        ("bob", Permission::within(Read, Secrets, "any"), false),
        ("bob", Permission::within(Read, Keys, "any"), false),
        ("bob", Permission::everywhere(Write, Resource::Access), false),
        ("stranger", Permission::within(Read, Keys, ""), false),
    ] {
        assert_eq!(
            policy().allows(&user(name), &permission),
            expected,
            "{name} {permission}"
        );
    }
}

#[test]
fn agent_speaks_only_for_its_own_host() {
    let agent = Principal {
        groups: vec![crate::policy::AGENTS_GROUP.into()],
        ..user("host-1")
    };
    let grants = Grants::new(policy(), true, Ok(agent), None);
    assert_eq!(grants.check(&Requirement::Host("host-1".into())), Ok(()));
    assert!(grants.check(&Requirement::Host("host-2".into())).is_err());
    let namesake = Grants::new(policy(), true, Ok(user("host-1")), None);
    let denial = namesake.check(&Requirement::Host("host-1".into())).unwrap_err();
    assert_eq!(
        denial.to_string(),
        "permission denied: user:host-1 lacks `attach hosts`"
    );
}

#[test]
fn etcd_user_is_confined_to_its_namespace_and_ranges() {
    let carol = |namespace| Ok(Principal::new(PrincipalKind::EtcdUser(namespace), "etcd:carol"));
    for required in [false, true] {
        let grants = Grants::new(policy(), required, carol(7), Some(&space(7, "shop")));
        assert_eq!(grants.check_keys(Read, b"b", b"c"), Ok(()));
        assert!(
            grants.check_keys(Read, b"b", b"\0").is_err() && grants.check_keys(Write, b"b", b"").is_err()
        );
        assert!(grants.check(&Requirement::EtcdRoot).is_err());
        let namesake = Grants::new(policy(), required, carol(8), Some(&space(7, "shop")));
        assert!(namesake.check(&Requirement::EtcdUser).is_err());
        let elsewhere = Grants::new(policy(), required, carol(7), Some(&space(8, "other")));
        assert_eq!(elsewhere.check_keys(Read, b"b", b"").is_ok(), !required);
    }
}

#[test]
fn records_of_a_service_need_the_permission_on_the_service() {
    let may_read = |name| {
        let grants = Grants::new(policy(), true, Ok(user("bob")), Some(&space(9, name)));
        grants.check_keys(Read, b"service", b"").is_ok()
    };
    assert_eq!(
        ["shop/web-1", "shop/db", "shop"].map(may_read),
        [true, false, false]
    );
}
