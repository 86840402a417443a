//! Tests of the service tables.

use super::*;
use crate::args::Format;

fn output() -> Output {
    Output::new(Format::Table)
}

fn list_of(view: v1::ServiceView) -> v1::ListServicesResponse {
    v1::ListServicesResponse {
        services: vec![view],
        unavailable: Vec::new(),
    }
}

fn view() -> v1::ServiceView {
    let rollout = v1::Rollout {
        from: 3,
        to: 4,
        failures: 1,
        ..Default::default()
    };
    let status = v1::ServiceStatus {
        phase: v1::Phase::Updating.into(),
        health: v1::Health::Degraded.into(),
        instances: 2,
        good: 3,
        rollout: Some(rollout),
        reason: "instance 7: ended with status 1".to_owned(),
        ..Default::default()
    };
    let service = v1::Service {
        version: 4,
        scaled: Some(2),
        status: Some(status),
        ..Default::default()
    };
    let instance = v1::Instance {
        id: 7,
        ordinal: 1,
        state: v1::InstanceState::InstanceNotReady.into(),
        version: 4,
        host: 2,
        since_ms: 1000,
        failures_ms: vec![5],
        text: "ended with status 1".to_owned(),
        addresses: [("http".to_owned(), "10.0.0.2:4711".to_owned())].into(),
        ..Default::default()
    };
    let event = v1::Event {
        instance: 7,
        from: "NotReady".to_owned(),
        to: "Pending".to_owned(),
        text: "ended with status 1".to_owned(),
        ..Default::default()
    };
    let decision = v1::Decision {
        from: 1,
        to: 2,
        text: "80 requests a second".to_owned(),
        ..Default::default()
    };
    v1::ServiceView {
        namespace: "team-a".to_owned(),
        name: "web".to_owned(),
        service: Some(service),
        instances: vec![instance],
        events: vec![event],
        load: Some(v1::Load {
            decisions: vec![decision],
            ..Default::default()
        }),
        now_ms: 2500,
        ..Default::default()
    }
}

#[test]
fn list_shows_ready_count_and_reason() {
    assert_eq!(
        services(&output(), &list_of(view()), &[1]),
        "NAME         DESIRED   PHASE      HEALTH     READY   VERSION   REASON\n\
         team-a/web   running   updating   degraded   1/2     4         instance 7: ended with status 1"
    );
}

#[test]
fn describe_shows_all_sections() {
    let mut view = view();
    let windows = vec![v1::Window {
        from_minute: 0,
        until_minute: 60,
    }];
    let schedule = vec![v1::ScalingSchedule {
        windows,
        min: 2,
        max: 8,
    }];
    view.spec = Some(v1::Spec {
        schedule,
        ..Default::default()
    });
    let failure = v1::Trouble {
        host: 3,
        zone: "b".to_owned(),
        at_ms: 2000,
    };
    let known = view.service.as_mut().and_then(|service| service.status.as_mut());
    known.expect("set").troubles = vec![failure.clone(), failure];
    // A Monday.
    let text = service(
        &output(),
        &view,
        &ServiceSites::default(),
        &HostNames([(2, "west".to_owned()), (3, "east".to_owned())].into()),
        &[],
        None,
        4 * 24 * 60 * 60 * 1000,
    );
    for part in [
        "instances           2 (manual)",
        "last good version   3",
        "schedule            2 to 8 instances from Mon 00:00 until Mon 01:00 UTC",
        "hosts avoided       host east in b: 2 failures",
        "from version 3 to version 4, rolling, 1 failure",
        "7          1         not ready   1.5 s   4         west   http=10.0.0.2:4711   1 failure; ended with status 1",
        "1 to 2      80 requests a second",
        "instance 7 not ready -> pending: ended with status 1",
    ] {
        assert!(text.contains(part), "{part:?} is missing in\n{text}");
    }
}

#[test]
fn note_does_not_repeat_itself() {
    let mut instance = v1::Instance {
        wish: v1::Wish::Offline.into(),
        text: "put offline".to_owned(),
        ..Default::default()
    };
    assert_eq!(note(&instance), "put offline");
    instance.text = "ended with status 1".to_owned();
    assert_eq!(note(&instance), "put offline; ended with status 1");
}

#[test]
fn operations_show_their_result() {
    let operation = v1::Operation {
        id: 9,
        kind: "update".to_owned(),
        target: "version 4".to_owned(),
        state: v1::OperationState::OperationFailed.into(),
        text: "3 failures".to_owned(),
        ..Default::default()
    };
    let text = operations(&output(), &[operation]);
    let expected = "9           update   version 4   failed   1970-01-01 00:00:00   -       3 failures";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn list_and_describe_show_the_remedy() {
    let mut view = view();
    view.remedy = "holdfast service logs team-a/web".to_owned();
    let list = services(&output(), &list_of(view.clone()), &[1]);
    assert!(list.contains("NEXT") && list.ends_with(&view.remedy), "{list}");
    let text = service(
        &output(),
        &view,
        &ServiceSites::default(),
        &HostNames::default(),
        &[],
        None,
        0,
    );
    let next = text.lines().find(|line| line.starts_with("next "));
    assert!(next.is_some_and(|line| line.ends_with(&view.remedy)), "{text}");
}

#[test]
fn describe_shows_an_update_once() {
    let mut view = view();
    let operation = |kind: &str| v1::Operation {
        kind: kind.to_owned(),
        target: format!("the {kind} operation"),
        ..Default::default()
    };
    view.operations = vec![operation("update"), operation("backup")];
    let describe = |plans: &[v1::ChangePlan]| {
        service(
            &output(),
            &view,
            &ServiceSites::default(),
            &HostNames::default(),
            plans,
            None,
            0,
        )
    };
    assert!(describe(&[]).contains("the update operation"));
    let text = describe(&[v1::ChangePlan::default()]);
    assert!(
        text.contains("PLAN") && text.contains("the backup operation"),
        "{text}"
    );
    assert!(!text.contains("the update operation"), "{text}");
}

#[test]
fn dead_primary_is_not_shown_as_ready() {
    let primary = v1::Instance {
        state: v1::InstanceState::InstanceReady.into(),
        presumed_ready: true,
        text: service_machine::PRIMARY_DOWN.to_owned(),
        ..Default::default()
    };
    let view = v1::ServiceView {
        instances: vec![primary],
        ..Default::default()
    };
    let table = instances(&output(), &view, &ServiceSites::default(), &HostNames::default());
    assert!(table.contains(" down ") && !table.contains("ready"), "{table}");
}
