//! Tests of the topology tables, and of how a switchover's outcome is recognized.

use super::*;
use crate::args::Format;
use crate::output::Output;

/// A group in which instance 8 has taken over from instance 7, which has left.
fn group(role: &str) -> v1::GroupInfo {
    let instance = v1::Instance {
        id: 8,
        role: role.to_owned(),
        state: v1::InstanceState::InstanceReady.into(),
        addresses: [("db".to_owned(), "10.0.0.2:5000".to_owned())].into(),
        ..Default::default()
    };
    let member = v1::MemberInfo {
        name: "db-1-0".to_owned(),
        instance: Some(instance),
        host_name: "a1".to_owned(),
        position: Some(40),
        ..Default::default()
    };
    let change = v1::PrimaryChange {
        term: 3,
        from: 7,
        to: 8,
        reason: "its host is unreachable".to_owned(),
        positions: [(8, 40), (9, 35)].into(),
        lag: 2,
        ..Default::default()
    };
    v1::GroupInfo {
        component: "db".to_owned(),
        shard: 1,
        stage: "active".to_owned(),
        version: 2,
        term: 3,
        primary: 8,
        members: vec![member],
        changes: vec![change],
        ..Default::default()
    }
}

#[test]
fn topology_shows_members_hooks_and_failovers() {
    let render = |group| {
        let text = table::topology(&Output::new(Format::Table), &[group], &ServiceSites::default());
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let mut group = group("primary");
    assert!(!render(group.clone()).contains("HOOK"));
    group.hook = Some(v1::HookInfo {
        name: "shard_add".to_owned(),
        instance: 8,
        failures: 4,
        output: "slot 5 is open\n".to_owned(),
        ..Default::default()
    });
    let text = render(group);
    for row in [
        "db 1 active unknown 2 3 db-1-0",
        "db-1-0 8 primary ready a1 db=10.0.0.2:5000 40 -",
        "shard_add db-1-0 1970-01-01 00:00:00 4 slot 5 is open",
        "3 7 db-1-0 2 db-1-0=40 9=35 its host is unreachable",
    ] {
        assert!(text.contains(row), "{row:?} is missing in {text}");
    }
}

#[test]
fn a_change_is_complete_once_its_primary_has_the_role() {
    assert!(completed_change(&group("primary"), 2).is_some());
    assert!(completed_change(&group("primary"), 3).is_none());
    assert!(completed_change(&group(""), 2).is_none());
}
