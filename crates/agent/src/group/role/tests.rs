//! Tests of what a probe may confirm, and of when hooks and probes run.

use proto::v1::Election;
use proto::v1::RoleAction::{RoleFence, RoleFollow, RoleObserve, RolePromote, RoleWatch};

use super::*;
use crate::group::lag::STALL_AFTER;
use crate::group::probe_output::parse;
use crate::group::topology::tests::topology;

/// A tracker with a manual clock.
struct Fixture {
    role: RoleTracker,
    now: Instant,
}

impl Fixture {
    fn new(term: u64, action: RoleAction) -> Fixture {
        let now = Instant::now();
        let mut fixture = Fixture {
            role: RoleTracker::new(now),
            now,
        };
        fixture.assign(term, action, 0);
        fixture
    }

    fn assign(&mut self, term: u64, action: RoleAction, round: u64) {
        let upstream = topology(1).primary.filter(|_| action == RoleFollow);
        let goal = Goal {
            term,
            action,
            upstream,
        };
        self.role.assign(&Roles::default(), goal, round, self.now);
    }

    fn run_hook(&mut self, name: &str, result: Result<(), String>) {
        self.now = self.now.max(self.role.retry_at);
        assert_eq!(self.role.due_hook(self.now), Some(name));
        self.role.begin_hook(self.now);
        self.role.finish_hook(result, self.now);
    }

    fn begin_probe(&mut self) -> ProbeTicket {
        self.now = self.now.max(self.role.probe_at.unwrap());
        self.role.begin_probe(self.now).unwrap()
    }

    fn finish_probe(&mut self, ticket: ProbeTicket, output: &str) -> RoleStatus {
        let result = parse(output.as_bytes(), &topology(1).instance, Election::Holdfast);
        self.role.finish_probe(ticket, result, true, self.now);
        self.role.status(self.now).unwrap_or_default()
    }

    fn probe(&mut self, output: &str) -> RoleStatus {
        let ticket = self.begin_probe();
        self.finish_probe(ticket, output)
    }

    fn pause(&self) -> Duration {
        self.role.probe_at.unwrap() - self.now
    }
}

#[test]
fn only_a_probe_that_started_after_the_hook_confirms() {
    let mut fixture = Fixture::new(2, RoleFence);
    assert_eq!(
        fixture.probe("role=none").action(),
        RoleObserve,
        "the hook has not run"
    );
    fixture.run_hook("fence", Err("refused".into()));
    assert_eq!(
        fixture.probe("role=none").action(),
        RoleObserve,
        "the hook has failed"
    );
    let early = fixture.begin_probe();
    fixture.run_hook("fence", Ok(()));
    assert_eq!(
        fixture.finish_probe(early, "role=none position=5").action(),
        RoleObserve
    );
    assert_eq!(fixture.pause(), Duration::ZERO);
    let status = fixture.probe("role=none position=6");
    assert_eq!((status.action(), status.term, status.position), (RoleFence, 2, 6));
    assert_eq!(fixture.role.errors().count(), 0);
}

#[test]
fn status_has_the_term_and_round_of_the_start_of_its_probe() {
    let mut fixture = Fixture::new(1, RoleObserve);
    let early = fixture.begin_probe();
    fixture.assign(1, RoleObserve, 4);
    assert_eq!(fixture.finish_probe(early, "role=primary").round, 0);
    assert_eq!(
        fixture.probe("garbage").round,
        0,
        "the position is from an earlier round"
    );
    assert_eq!(fixture.probe("role=primary").round, 4);
    let early = fixture.begin_probe();
    fixture.assign(2, RoleFence, 4);
    assert_eq!(fixture.finish_probe(early, "role=none").term, 1);
    let status = fixture.probe("garbage");
    assert_eq!((status.role.as_str(), status.term), ("", 2));
}

#[test]
fn hook_is_repeated_with_backoff_until_the_probe_agrees() {
    let mut fixture = Fixture::new(1, RolePromote);
    let mut delays = Vec::new();
    for _ in 0..8 {
        fixture.run_hook("promote", Ok(()));
        delays.push((fixture.role.retry_at - fixture.now).as_millis());
        assert_eq!(fixture.probe("role=none").action(), RoleObserve);
    }
    assert_eq!(delays, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
    assert!(fixture.role.errors().any(|error| error.contains("role=none")));
    assert_eq!(fixture.probe("role=primary").action(), RolePromote);
    fixture.now += Duration::from_secs(60);
    fixture.probe("garbage");
    assert_eq!(
        fixture.role.due_hook(fixture.now),
        None,
        "a failure is not a disagreement"
    );
    assert_eq!(fixture.probe("role=none").action(), RoleObserve);
    assert_eq!(fixture.role.due_hook(fixture.now), Some("promote"));
}

#[test]
fn unlinked_follower_is_left_alone_for_a_while() {
    let mut fixture = Fixture::new(1, RoleFollow);
    fixture.run_hook("follow", Ok(()));
    assert_eq!(fixture.probe("role=replica upstream=a:9").action(), RoleObserve);
    let unlinked = "role=replica upstream=a:5001 linked=false";
    for seconds in [10, 20, 40] {
        assert_eq!(fixture.probe(unlinked).action(), RoleFollow);
        let since = fixture.now;
        while fixture.role.due_hook(fixture.now).is_none() {
            fixture.probe(unlinked);
        }
        assert_eq!((fixture.now - since).as_secs(), seconds);
        fixture.run_hook("follow", Ok(()));
    }
}

#[test]
fn probes_are_frequent_only_while_they_are_awaited() {
    let mut fixture = Fixture::new(1, RoleObserve);
    fixture.probe("role=none");
    assert_eq!(fixture.pause(), DEFAULT_PERIOD);
    fixture.assign(2, RoleWatch, 0);
    fixture.probe("role=none");
    assert_eq!(fixture.pause(), FAST_INTERVAL);
    for _ in 0..200 {
        fixture.probe("role=none");
    }
    assert_eq!(fixture.pause(), DEFAULT_PERIOD);
}

#[test]
fn probes_are_not_frequent_while_a_hook_runs() {
    let mut fixture = Fixture::new(1, RolePromote);
    fixture.role.begin_hook(fixture.now);
    fixture.probe("role=none");
    assert_eq!(fixture.pause(), DEFAULT_PERIOD);
    fixture.role.finish_hook(Ok(()), fixture.now);
    assert_eq!(fixture.pause(), Duration::ZERO);
}

#[test]
fn failing_probe_keeps_the_role_until_the_instance_is_unresponsive() {
    let mut fixture = Fixture::new(1, RoleObserve);
    let healthy = fixture.probe("role=primary position=9");
    assert_eq!(fixture.probe("garbage"), healthy);
    fixture.now += DEFAULT_FAILOVER_AFTER;
    let status = fixture.role.status(fixture.now).unwrap();
    assert_eq!(
        (status.role.as_str(), status.unresponsive, status.position),
        ("", true, 9)
    );
    assert_eq!(fixture.probe("role=primary position=9"), healthy);
}

#[test]
fn server_that_refuses_connections_keeps_its_last_known_role() {
    let mut fixture = Fixture::new(2, RolePromote);
    fixture.run_hook("promote", Ok(()));
    let before = fixture.probe("role=primary position=7");
    let expected = RoleStatus {
        refusing: true,
        ..before
    };
    assert_eq!(fixture.probe("refusing=true"), expected);
    assert_eq!(fixture.role.errors().count(), 0);
}

#[test]
fn replica_is_stalled_only_while_it_applies_nothing_of_what_it_has() {
    let mut fixture = Fixture::new(2, RoleObserve);
    let mut is_stalled = |position: u64, applied: u64| {
        fixture.now += STALL_AFTER;
        let output = format!("role=replica upstream=a:9 position={position} applied={applied}");
        fixture.probe(&output).stalled
    };
    assert!(!is_stalled(9, 5));
    assert!(is_stalled(10, 5));
    assert!(!is_stalled(10, 6));
    assert!(!is_stalled(10, 10));
    assert!(!is_stalled(10, 10));
}

#[test]
fn failing_probe_is_no_error_while_the_member_starts() {
    let mut fixture = Fixture::new(2, RoleFollow);
    for output in ["LOADING", "role=none empty=true", "LOADING"] {
        fixture.probe(output);
        assert_eq!(fixture.role.errors().count(), 0, "{output}");
    }
    fixture.probe("role=replica upstream=a:9 position=1");
    fixture.probe("LOADING");
    assert!(fixture.role.errors().any(|error| error.contains("LOADING")));
}

#[test]
fn probe_that_never_succeeds_is_an_error_after_the_grace() {
    let mut fixture = Fixture::new(2, RoleObserve);
    fixture.probe("LOADING");
    fixture.now += DEFAULT_FAILOVER_AFTER;
    assert!(
        fixture.probe("LOADING").unresponsive,
        "the grace delays no failover"
    );
    assert_eq!(fixture.role.errors().count(), 0);
    fixture.now += STARTUP_GRACE;
    fixture.probe("LOADING");
    assert!(fixture.role.errors().any(|error| error.contains("LOADING")));
}
