//! Tests of the commands for snapshot jobs.

use super::*;
use crate::failure::Outcome;
use crate::output::json;

fn sample(state: &str, tasks: &[(u32, &str, &str)]) -> v1::SnapshotJob {
    let task = |(partition, state, error): &(u32, &str, &str)| v1::SnapshotTask {
        partition: *partition,
        state: (*state).to_owned(),
        node: 2,
        log_index: 90,
        bytes_sent: 10,
        bytes_reused: 20,
        ms: 30,
        error: (*error).to_owned(),
        ..Default::default()
    };
    v1::SnapshotJob {
        id: 12,
        state: state.to_owned(),
        set: 7,
        tasks: tasks.iter().map(task).collect(),
        ..Default::default()
    }
}

#[test]
fn json_keys_are_stable() {
    let job = sample("done", &[(1, "done", "refused at first")]);
    let expected = serde_json::json!({
        "job": 12,
        "set": 7,
        "partitions": [{
            "partition": 1,
            "node": 2,
            "log_id": 90,
            "bytes_sent": 10,
            "bytes_reused": 20,
            "ms": 30,
            "error": "",
        }],
    });
    assert_eq!(json(&JobResult::new(&job)), expected);
}

#[test]
fn job_fails_if_any_partition_failed() {
    let check = |state: &str, tasks: &[(u32, &str, &str)]| match check_result(&sample(state, tasks)) {
        Ok(()) => String::new(),
        Err(failure) => {
            assert_eq!(failure.outcome(), Outcome::Failed);
            failure.to_string()
        }
    };
    assert_eq!(check("done", &[(1, "done", "refused at first")]), "");
    let parts = [
        (1, "failed", "full"),
        (2, "done", ""),
        (3, "failed", "late"),
        (4, "failed", "full"),
    ];
    assert_eq!(
        check("failed", &parts),
        "3 of 4 partition snapshots failed: 1,4: full; 3: late"
    );
    assert_eq!(
        check("cancelled", &[(1, "done", ""), (2, "cancelled", "")]),
        "1 of 2 partition snapshots failed: 2: cancelled"
    );
    let text = check("failed", &[(1, "done", "")]);
    assert!(text.contains("job 12 failed: no reason"), "{text}");
}

#[test]
fn late_cancel_has_a_hint() {
    assert!(
        too_late(SnapshotJobId(12), v1::SnapshotState::Publishing).ends_with("holdfast snapshot watch 12")
    );
}

#[test]
fn rejects_contradictory_arguments() {
    let request = |partitions: &str, minimum: &str, labels: &[&str]| {
        let create = Create {
            partitions: vec![partitions.parse().expect("a range")],
            namespace: None,
            min_log_id: vec![minimum.parse().expect("an index")],
            label: labels.iter().map(|text| label(text).expect("a label")).collect(),
            new_repository: false,
            wait: false,
        };
        create.request().map_err(|failure| failure.outcome())
    };
    let new = request("0-3", "2=50", &["a=1", "b=2"]).expect("consistent");
    assert_eq!((new.partitions.len(), new.labels.len()), (4, 2));
    assert_eq!(request("0-3", "4=50", &[]), Err(Outcome::Usage));
    assert_eq!(request("0-3", "50", &["a=1", "a=2"]), Err(Outcome::Usage));
}
