//! Snapshot problems for `holdfast status`: an unusable repository, failing partitions and a failed last job.
//! They are derived from the current state, so each disappears once it is resolved.

use std::collections::BTreeMap;

use machine::record::snapshot::{self as records, Job, JobState, Task};
use node::Core;
use proto::peer::NodeReport;
use types::NodeId;
use types::stored_text::reword;

/// Number of failed attempts after which a partition that is still being retried is reported.
const REPORT_AFTER_FAILURES: usize = 3;

/// Returns the problems visible in the local meta replica and in the nodes' reports.
pub(crate) fn problems(core: &Core, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
    let read = core.read_meta(|view| Ok((records::jobs(view)?, records::tasks(view)?)));
    // An unreadable meta replica is reported elsewhere.
    let (jobs, tasks) = read.ok().flatten().unwrap_or_default();
    let mut problems = repository_problems(reports);
    let first_error = |job| {
        let parts = core.read_meta(|view| records::parts(view, job)).ok()??;
        Some(parts.into_iter().find_map(|part| part.failure)?.text)
    };
    problems.extend(job_problems(&jobs, &tasks, first_error));
    problems
}

/// Returns one line per distinct repository error, with the nodes that report it.
fn repository_problems(reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
    let mut nodes_by_error: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, report) in reports {
        if !report.repository_trouble.is_empty() {
            let nodes = nodes_by_error.entry(&report.repository_trouble).or_default();
            nodes.push(node.to_string());
        }
    }
    let lines = nodes_by_error.into_iter();
    lines
        .map(|(error, nodes)| format!("snapshot repository error on node {}: {error}", nodes.join(", ")))
        .collect()
}

/// `first_error` returns the error of a job's first failed partition.
fn job_problems(jobs: &[Job], tasks: &[Task], first_error: impl Fn(u64) -> Option<String>) -> Vec<String> {
    let mut problems = Vec::new();
    let failing = tasks
        .iter()
        .filter(|task| task.failures.len() >= REPORT_AFTER_FAILURES);
    if let Some(last) = failing.clone().find_map(|task| task.failures.last()) {
        let count = failing.count();
        let reason = reword(&last.text);
        problems.push(format!(
            "snapshots of {count} partitions are failing repeatedly: {reason}"
        ));
    }
    let mut finished = jobs.iter().rev().filter(|job| match job.state() {
        JobState::Done | JobState::Failed => true,
        JobState::Running | JobState::Publishing | JobState::Cancelled => false,
    });
    if let Some(job) = finished.next().filter(|job| job.state() == JobState::Failed) {
        let reason = match job.text.as_str() {
            "" => {
                let error =
                    first_error(job.id).map_or_else(String::new, |text| format!(": {}", reword(&text)));
                format!("{} of {} partitions failed{error}", job.failed, job.parts)
            }
            text => text.to_owned(),
        };
        let mut problem = format!("the last snapshot job ({}) failed: {reason}", job.id);
        if job.has_partial_set() {
            problem += &format!("; set {} has only the others", job.set);
        }
        problems.push(problem);
    }
    problems
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::Failure;

    use super::*;

    fn check(states: &[JobState], failures: usize, expected: &[&str]) {
        let job = |(id, state): (usize, &JobState)| Job {
            id: id as u64 + 1,
            state: *state as i32,
            parts: 5,
            failed: 2,
            ..Job::default()
        };
        let jobs: Vec<Job> = states.iter().enumerate().map(job).collect();
        let failure = Failure {
            text: "disk full".to_owned(),
            ..Failure::default()
        };
        let task = Task {
            failures: vec![failure; failures],
            ..Task::default()
        };
        assert_eq!(
            job_problems(&jobs, &[task], |_| Some("denied".to_owned())),
            expected,
            "{states:?}"
        );
    }

    #[test]
    fn nodes_with_same_error_share_a_line() {
        let report = |(node, error): (u64, &str)| {
            let report = NodeReport {
                repository_trouble: error.to_owned(),
                ..NodeReport::default()
            };
            (NodeId(node), report)
        };
        let reports = [(1, "not found"), (2, ""), (3, "not found"), (4, "refused")].map(report);
        assert_eq!(
            repository_problems(&reports.into()),
            [
                "snapshot repository error on node 1, 3: not found",
                "snapshot repository error on node 4: refused"
            ]
        );
    }

    #[test]
    fn reports_last_finished_job_and_repeated_failures() {
        use JobState::{Cancelled, Done, Failed, Running};
        let failed = "the last snapshot job (2) failed: 2 of 5 partitions failed: denied";
        check(&[Done, Failed], 0, &[failed]);
        check(&[Done, Failed, Cancelled, Running], 2, &[failed]);
        check(&[Failed, Done], 0, &[]);
        check(
            &[],
            3,
            &["snapshots of 1 partitions are failing repeatedly: disk full"],
        );
    }
}
