//! Tests of what a Pod's state means for a record.

use serde_json::{Value, from_value, json};

use super::*;

fn pod(state: Value) -> Pod {
    let status = json!({"podIP": "10.0.0.7", "containerStatuses": [{"name": "main", "state": state}]});
    from_value(json!({"metadata": {"uid": "u1"}, "spec": {"nodeName": "n1"}, "status": status})).unwrap()
}

fn running() -> Pod {
    pod(json!({"running": {}}))
}

fn deleted(mut pod: Pod) -> Pod {
    pod.metadata.deletion_timestamp = from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    pod
}

fn node(boot_id: &str, taint: &str) -> Node {
    from_value(json!({
        "metadata": {"labels": {ZONE_LABEL: "a"}},
        "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
        "status": {"nodeInfo": {"bootID": boot_id}},
    }))
    .unwrap()
}

fn observe(mut record: Record, pod: Option<Pod>, node: Option<Node>) -> (Record, String) {
    let problem = record.observe(Observation {
        pod: pod.as_ref(),
        node: node.as_ref(),
        is_confirmed_stopped: false,
    });
    (record, problem)
}

fn launched() -> Record {
    Record {
        phase: Phase::Launched,
        ..observe(Record::default(), Some(running()), Some(node("b1", "none"))).0
    }
}

#[test]
fn running_pod_binds_the_record() {
    let Binding {
        uid,
        address,
        node,
        zone,
        boot_id,
    } = launched().binding.unwrap();
    assert_eq!(
        [uid, address, node, zone, boot_id],
        ["u1", "10.0.0.7", "n1", "a", "b1"]
    );
    assert_eq!(
        observe(launched(), Some(running()), None),
        (launched(), String::new())
    );
}

#[test]
fn unbound_start_waits_or_fails_with_the_reason() {
    let waiting = |reason| Some(pod(json!({"waiting": {"reason": reason}})));
    let rejected = from_value(json!({"status": {"phase": "Failed", "reason": "OutOfcpu"}})).unwrap();
    for (pod, phase, text) in [
        (None, Phase::Prepared, "not been created"),
        (waiting("ContainerCreating"), Phase::Prepared, "ContainerCreating"),
        (waiting("ImagePullBackOff"), Phase::NotStarted, "ImagePullBackOff"),
        (
            Some(pod(json!({"terminated": {"exitCode": 128}}))),
            Phase::NotStarted,
            "/bin/sh",
        ),
        (Some(rejected), Phase::Refused, "OutOfcpu"),
        (Some(deleted(running())), Phase::Refused, "deleted"),
    ] {
        let (record, problem) = observe(Record::default(), pod, None);
        assert_eq!((record.phase, &record.binding), (phase, &None), "{text}");
        assert!((record.text + &problem).contains(text), "{text}");
    }
}

#[test]
fn absence_is_not_evidence() {
    let mut namesake = pod(json!({"terminated": {"exitCode": 0}}));
    namesake.metadata.uid = Some("u2".to_owned());
    for pod in [None, Some(deleted(running())), Some(namesake)] {
        assert_eq!(launched().node_to_read(pod.as_ref()).as_deref(), Some("n1"));
        let (record, problem) = observe(
            launched(),
            pod,
            Some(node("b1", "node.kubernetes.io/unreachable")),
        );
        assert!(
            record.is_live() && record.evicted && problem.contains("n1"),
            "{record:?} {problem}"
        );
    }
}

#[test]
fn evidence_ends_a_start() {
    let exited = || pod(json!({"terminated": {"exitCode": 3, "reason": "Error"}}));
    let killed = pod(json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}}));
    for (pod, node, text) in [
        (Some(exited()), None, "exit status: 3"),
        (Some(killed), None, "out of memory"),
        (
            Some(deleted(exited())),
            None,
            "its Pod was deleted: exit status: 3",
        ),
        (None, None, "its Pod was deleted: node n1 was deleted"),
        (
            None,
            Some(node("b2", "none")),
            "its Pod was deleted: node n1 has rebooted",
        ),
        (
            None,
            Some(node("b1", OUT_OF_SERVICE_TAINT)),
            "its Pod was deleted: node n1 is out of service",
        ),
    ] {
        let (record, _) = observe(launched(), pod, node);
        assert_eq!((record.phase, record.text.as_str()), (Phase::Ended, text));
        assert_eq!(
            observe(record.clone(), Some(running()), None).0,
            record,
            "an end is final"
        );
    }
}

#[test]
fn own_deletion_is_not_an_eviction() {
    let stopping = Record {
        stop_grace_seconds: Some(1),
        ..launched()
    };
    let (record, _) = observe(stopping, Some(deleted(running())), Some(node("b1", "none")));
    assert!(record.is_live() && !record.evicted);
}

#[test]
fn out_of_service_taint_is_no_evidence_on_a_ready_node() {
    let mut tainted = node("b1", OUT_OF_SERVICE_TAINT);
    tainted.status.as_mut().unwrap().conditions =
        from_value(json!([{"type": "Ready", "status": "True"}])).unwrap();
    let (record, _) = observe(launched(), Some(deleted(running())), Some(tainted));
    assert_eq!(record.phase, Phase::Launched);
}
