//! Tests that a job has one worker at a time and eventually ends.

use super::*;

fn submit(replica: &mut Replica, token: &str) -> u64 {
    let submit = SubmitJob {
        token: token.into(),
        data: token.into(),
        retention_ms: 0,
    };
    allocated_id(replica, Change::SubmitJob(submit))
}

/// Claims a job and returns its id, or 0 if none is available. The worker named `instance 1` runs in instance
/// 1.
fn claim_job(replica: &mut Replica, worker: &str) -> u64 {
    let claim = ClaimJob {
        worker: worker.into(),
        instance: u64::from(worker == "instance 1"),
        ttl_ms: 1000,
    };
    allocated_id(replica, Change::ClaimJob(claim))
}

fn report_job(replica: &mut Replica, worker: &str, job: u64, state: JobState) -> Option<RefusalKind> {
    let request = ReportJob {
        job,
        worker: worker.into(),
        state: state as i32,
        ttl_ms: 1000,
        ..ReportJob::default()
    };
    refused(replica, Change::ReportJob(request))
}

fn job(replica: &Replica, id: u64) -> Job {
    let found = read::job(&replica.view, SPACE, id).expect("memory never fails");
    found.expect("the job is retained")
}

#[test]
fn job_claim_is_exclusive_until_it_expires() {
    let mut replica = with_instance();
    assert_eq!((submit(&mut replica, "a"), submit(&mut replica, "a")), (1, 1));
    assert_eq!(submit(&mut replica, "b"), 2);
    assert_eq!(
        (claim_job(&mut replica, "one"), claim_job(&mut replica, "one")),
        (1, 1)
    );
    assert_eq!(
        (claim_job(&mut replica, "two"), claim_job(&mut replica, "three")),
        (2, 0)
    );
    replica.clock_ms += 900;
    assert_eq!(report_job(&mut replica, "two", 2, JobState::Claimed), None);
    replica.clock_ms += 900;
    // The claim on job 1 has expired, while the claim on job 2 was renewed.
    assert_eq!(
        (claim_job(&mut replica, "three"), claim_job(&mut replica, "four")),
        (1, 0)
    );
    assert_eq!(
        report_job(&mut replica, "one", 1, JobState::Done),
        Some(RefusalKind::Stale)
    );
    replica.clock_ms += 900;
    assert_eq!(report_job(&mut replica, "two", 2, JobState::Done), None);
    assert_eq!(
        report_job(&mut replica, "two", 2, JobState::Done),
        None,
        "a retry"
    );
    replica.clock_ms += 900;
    // Both claims on job 1 have expired, so it fails instead of being claimed a third time.
    assert_eq!(claim_job(&mut replica, "four"), 0);
    assert_eq!(
        (job(&replica, 1).state(), job(&replica, 2).state()),
        (JobState::Failed, JobState::Done)
    );
    assert_eq!(all(&replica).service.jobs.open, 0);
}

#[test]
fn job_changes_do_not_invalidate_plans() {
    let mut replica = with_instance();
    let planned = step(&replica);
    submit(&mut replica, "a");
    assert_eq!(claim_job(&mut replica, "instance 1"), 1);
    // The step was planned before the claim, and must not clear the instance's job.
    let moved = Step {
        instances: vec![Instance {
            id: 1,
            intent: InstanceIntent::Offline as i32,
            ..new_instance(0)
        }],
        ..planned
    };
    assert_eq!(refused(&mut replica, Change::Step(moved)), None);
    assert_eq!(all(&replica).instances[0].job, 1);
    assert_eq!(report_job(&mut replica, "instance 1", 1, JobState::Failed), None);
    assert_eq!(all(&replica).instances[0].job, 0);
}

#[test]
fn cancelled_job_cannot_be_renewed_or_claimed() {
    let mut replica = with_instance();
    submit(&mut replica, "a");
    claim_job(&mut replica, "one");
    for _ in 0..2 {
        assert_eq!(
            refused(&mut replica, Change::CancelJob(CancelJob { job: 1 })),
            None
        );
    }
    assert_eq!(
        report_job(&mut replica, "one", 1, JobState::Claimed),
        Some(RefusalKind::Stale)
    );
    assert_eq!(claim_job(&mut replica, "one"), 0);
}

#[test]
fn open_and_finished_jobs_are_bounded() {
    let mut replica = with_instance();
    for n in 0..=limits::JOBS_OPEN {
        let submit = SubmitJob {
            token: n.to_string(),
            ..SubmitJob::default()
        };
        let expected = (n == limits::JOBS_OPEN).then_some(RefusalKind::LimitReached);
        assert_eq!(refused(&mut replica, Change::SubmitJob(submit)), expected, "{n}");
    }
    for id in 1..=limits::JOBS_OPEN {
        let job = id.into();
        assert_eq!(refused(&mut replica, Change::CancelJob(CancelJob { job })), None);
    }
    let kept = read::jobs(&replica.view, SPACE).expect("memory never fails");
    assert_eq!(kept.len(), limits::JOBS_FINISHED);
    // The token of an evicted job can be used again.
    assert_eq!(submit(&mut replica, "0"), u64::from(limits::JOBS_OPEN) + 1);
}

#[test]
fn a_token_is_remembered_with_its_result_for_its_retention() {
    let mut replica = with_instance();
    let submit_for_a_day = |replica: &mut Replica, token: usize| {
        let submit = SubmitJob {
            token: token.to_string(),
            retention_ms: limits::JOB_CHOSEN_RETENTION_MS,
            ..SubmitJob::default()
        };
        allocated_id(replica, Change::SubmitJob(submit))
    };
    for token in 0..limits::JOBS_FINISHED + 2 {
        let id = submit_for_a_day(&mut replica, token);
        claim_job(&mut replica, "one");
        assert_eq!(report_job(&mut replica, "one", id, JobState::Done), None);
    }
    replica.clock_ms += limits::JOB_CHOSEN_RETENTION_MS;
    submit_for_a_day(&mut replica, 1000);
    assert_eq!(
        (submit_for_a_day(&mut replica, 0), job(&replica, 1).state()),
        (1, JobState::Done)
    );
    replica.clock_ms += 1;
    let last = submit_for_a_day(&mut replica, 1001);
    assert_eq!(submit_for_a_day(&mut replica, 0), last + 1);
    let service = read::service(&replica.view, SPACE).expect("memory never fails");
    assert_eq!(service.expect("the service exists").jobs.remembered_bytes, 0);
}

#[test]
fn the_claim_of_a_stopped_worker_does_not_count() {
    let mut replica = with_instance();
    let id = submit(&mut replica, "a");
    for _ in 0..=limits::JOB_CLAIMS {
        assert_eq!(claim_job(&mut replica, "one"), id);
        let stopping = ReportJob {
            job: id,
            worker: "one".into(),
            state: JobState::Claimed as i32,
            is_stopping: true,
            ..ReportJob::default()
        };
        assert_eq!(refused(&mut replica, Change::ReportJob(stopping)), None);
    }
    assert_eq!(job(&replica, id).claims, 1);
}

#[test]
fn job_record_stores_all_fields() {
    let mut replica = with_instance();
    replica.clock_ms = 100;
    replica.wall_ms = 900;
    let request = SubmitJob {
        token: "t".into(),
        data: "x".into(),
        retention_ms: 0,
    };
    let id = allocated_id(&mut replica, Change::SubmitJob(request));
    let submitted = Job {
        id,
        token: "t".into(),
        data: "x".into(),
        submitted_wall_ms: 900,
        ..Job::default()
    };
    assert_eq!(job(&replica, id), submitted);
    assert_eq!(claim_job(&mut replica, "instance 1"), id);
    let claimed = Job {
        state: JobState::Claimed as i32,
        worker: "instance 1".into(),
        instance: 1,
        until_ms: 1100,
        claims: 1,
        ..submitted
    };
    assert_eq!(job(&replica, id), claimed);
    replica.wall_ms = 950;
    let report = ReportJob {
        job: id,
        worker: "instance 1".into(),
        state: JobState::Failed as i32,
        result: "half".into(),
        text: "why".into(),
        ..ReportJob::default()
    };
    assert_eq!(refused(&mut replica, Change::ReportJob(report)), None);
    let failed = Job {
        state: JobState::Failed as i32,
        result: "half".into(),
        text: "why".into(),
        ended_wall_ms: 950,
        ..claimed
    };
    assert_eq!(job(&replica, id), failed);
}

#[test]
fn jobs_without_a_token_are_not_deduplicated() {
    let mut replica = with_instance();
    assert_eq!((submit(&mut replica, ""), submit(&mut replica, "")), (1, 2));
}

#[test]
fn job_claim_validates_worker_name_and_ttl() {
    let mut replica = with_instance();
    let claim = |worker: usize, ttl_ms| {
        Change::ClaimJob(ClaimJob {
            worker: "x".repeat(worker),
            instance: 0,
            ttl_ms,
        })
    };
    let limit = limits::SERVICE_TEXT_BYTES;
    for (worker, ttl_ms, refusal) in [
        (0, 1, Some(RefusalKind::Invalid)),
        (1, 0, Some(RefusalKind::Invalid)),
        (limit + 1, 1, Some(RefusalKind::Invalid)),
        (limit, 1, None),
    ] {
        assert_eq!(
            refused(&mut replica, claim(worker, ttl_ms)),
            refusal,
            "{worker}, {ttl_ms}"
        );
    }
}

#[test]
fn job_report_validates_worker_and_state() {
    let mut replica = with_instance();
    submit(&mut replica, "a");
    let stale = Some(RefusalKind::Stale);
    assert_eq!(
        report_job(&mut replica, "", 1, JobState::Claimed),
        stale,
        "the job is unclaimed"
    );
    claim_job(&mut replica, "one");
    assert_eq!(report_job(&mut replica, "two", 1, JobState::Claimed), stale);
    for state in [JobState::Waiting, JobState::Cancelled] {
        assert_eq!(
            report_job(&mut replica, "one", 1, state),
            Some(RefusalKind::Invalid)
        );
    }
    assert_eq!(report_job(&mut replica, "one", 1, JobState::Done), None);
    assert_eq!(report_job(&mut replica, "two", 1, JobState::Done), stale);
    assert_eq!(
        report_job(&mut replica, "one", 1, JobState::Failed),
        stale,
        "the worker already reported another result"
    );
    let cancel = Change::CancelJob(CancelJob { job: 1 });
    assert_eq!(refused(&mut replica, cancel), stale);
}

#[test]
fn job_claim_expires_exactly_at_its_deadline() {
    let mut replica = with_instance();
    submit(&mut replica, "a");
    submit(&mut replica, "b");
    assert_eq!(claim_job(&mut replica, "instance 1"), 1);
    replica.clock_ms += 999;
    assert_eq!(claim_job(&mut replica, "two"), 2);
    replica.clock_ms += 1;
    assert_eq!(claim_job(&mut replica, "three"), 1);
    assert_eq!(all(&replica).instances[0].job, 0, "another worker holds the job");
    assert_eq!(job(&replica, 1).claims, 2);
}
