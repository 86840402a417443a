//! Each test takes a valid sequence of revisions, and shows that a small change to it is reported.

use super::*;
use crate::sites::revisions::{Plan, Shard};
use crate::sites::rules::FirstWave;

const NEW: (u64, u64) = (2, 0);

/// Builds revisions of a service whose shard 0 has the instances 0 to 2, and shard 1 has 3 to 5. Instance 6 is a proxy.
struct Run {
    rules: Rules,
    requests: Requests,
    revisions: Vec<(i64, Records)>,
}

impl Run {
    fn new() -> Run {
        let member = |id: u32| Member {
            id: id.into(),
            component: if id < 6 { "db" } else { "proxy" }.to_owned(),
            shard: id % 6 / 3,
            ordinal: id % 3,
            site: ["east", "west", "north"][id as usize % 3].to_owned(),
            zone: (id % 2).to_string(),
            runs: (1, 0),
            ..Member::default()
        };
        let plan = Plan {
            id: 1,
            is_open: true,
            rolls_out: Some(NEW),
            ..Plan::default()
        };
        let records = Records {
            members: (0..7).map(member).collect(),
            shards: Vec::new(),
            plans: vec![plan],
        };
        let rules = Rules {
            shards: 2,
            has_ranges: false,
            shard: Limit::Count(1),
            site: Limit::Count(1),
            zone: Limit::Count(1),
            total: Limit::Percent(50),
            first_wave: FirstWave::Shards(1),
            needs_approval: false,
            min_healthy_ms: 0,
        };
        Run {
            rules,
            requests: Requests::default(),
            revisions: vec![(1, records)],
        }
    }

    fn with(mut self, change: impl FnOnce(&mut Run)) -> Run {
        change(&mut self);
        self
    }

    fn commit(mut self, change: impl FnOnce(&mut Records)) -> Run {
        let (revision, mut records) = self.revisions[self.revisions.len() - 1].clone();
        change(&mut records);
        self.revisions.push((revision + 1, records));
        self
    }

    fn edit(self, id: usize, change: impl FnOnce(&mut Member)) -> Run {
        let now_ms = self.revisions.len() as u64 * 100;
        self.commit(|records| {
            change(&mut records.members[id]);
            records.members[id].since_ms = now_ms;
        })
    }

    fn admit(self, id: usize) -> Run {
        self.edit(id, |member| member.permit = Some("evict".to_owned()))
    }

    fn stop(self, id: usize) -> Run {
        self.edit(id, |member| {
            (member.state, member.permit) = (State::Stopping, Some("update".to_owned()))
        })
    }

    fn restart(self, ids: &[usize]) -> Run {
        ids.iter().fold(self, |run, id| {
            run.stop(*id).edit(*id, |member| {
                member.state = State::Ready;
                member.permit = None;
                member.runs = NEW;
                member.incarnation += 1;
            })
        })
    }

    /// Asserts that the first violation contains `text`, or with an empty one that there is none.
    #[track_caller]
    fn expect(self, text: &str) {
        let found = violations(&self.rules, &self.requests, &self.revisions);
        assert!(
            found
                .first()
                .map_or(text.is_empty(), |first| !text.is_empty() && first.contains(text)),
            "{found:?}"
        );
    }
}

#[test]
fn each_budget_limits_voluntary_disruptions_but_not_failures() {
    let fail = |run: Run, id| run.edit(id, |member| member.state = State::Down);
    fail(Run::new().admit(0).admit(5), 1).expect("");
    fail(Run::new(), 1).admit(0).expect("budget of 1 in shard db-0");
    Run::new().admit(0).admit(3).expect("in site east");
    Run::new().admit(0).admit(4).expect("in zone 0");
    let run = Run::new().with(|run| run.rules.total = Limit::Percent(20));
    run.admit(0).admit(5).expect("budget of 1 in the service");
    Run::new()
        .edit(0, |member| member.state = State::Stopping)
        .expect("without a permit");
}

#[test]
fn an_admitted_eviction_counts_until_a_later_incarnation_is_ready() {
    let released = || Run::new().admit(0).edit(0, |member| member.permit = None);
    released().admit(1).expect("in shard db-0");
    released()
        .edit(0, |member| member.incarnation += 1)
        .admit(1)
        .expect("");
    let allowed = |run: Run| run.with(|run| run.requests.evictions.push((2, 0, 0)));
    allowed(Run::new().admit(0)).expect("");
    allowed(Run::new()).expect("may be evicted");
}

#[test]
fn ordinals_are_unique_and_within_their_range() {
    let duplicate = |run: Run| run.edit(1, |member| member.ordinal = 0);
    duplicate(Run::new()).expect("both db-0-0");
    duplicate(Run::new().edit(0, |member| member.is_replaced = true)).expect("");
    Run::new()
        .with(|run| run.rules.has_ranges = true)
        .expect("not one of site west");
}

#[test]
fn waves_and_components_wait_for_their_predecessors() {
    let complete = || Run::new().restart(&[0, 1, 2, 3, 4, 5, 6]);
    complete().expect("");
    complete()
        .with(|run| run.rules.min_healthy_ms = 101)
        .expect("healthy for long enough");
    let gated = || complete().with(|run| run.rules.needs_approval = true);
    gated().expect("has been approved");
    gated().with(|run| run.requests.approved = [1].into()).expect("");
    Run::new()
        .restart(&[0, 1, 3])
        .expect("the first wave has finished");
    Run::new()
        .restart(&[0])
        .edit(3, |member| member.runs = NEW)
        .expect("the first wave has finished");
    Run::new()
        .restart(&[0, 1, 2, 3, 4, 6])
        .expect("the database has been updated");
    let by = |wave| Run::new().with(|run| run.rules.first_wave = wave);
    by(FirstWave::Instances(1)).restart(&[0, 5]).expect("");
    by(FirstWave::Instances(1))
        .with(|run| run.rules.needs_approval = true)
        .restart(&[0])
        .edit(0, |member| member.is_replaced = true)
        .restart(&[5])
        .expect("");
    by(FirstWave::Instances(1))
        .stop(0)
        .stop(5)
        .expect("the first wave has finished");
    by(FirstWave::Site("east".to_owned()))
        .restart(&[0, 3, 1])
        .expect("");
    by(FirstWave::Site("east".to_owned()))
        .restart(&[0, 1])
        .expect("the first wave has finished");
}

#[test]
fn removing_an_instance_that_returned_after_its_replacement_is_no_step() {
    let returned = |is_replaced| {
        let lost = Run::new().edit(6, |proxy| (proxy.state, proxy.is_replaced) = (State::Down, true));
        lost.edit(6, |proxy| {
            (proxy.state, proxy.is_replaced) = (State::Ready, is_replaced)
        })
    };
    returned(true).stop(6).expect("");
    returned(true)
        .commit(|records| records.plans[0].is_paused = true)
        .stop(6)
        .expect("");
    returned(false).stop(6).expect("the database has been updated");
    Run::new()
        .edit(6, |proxy| proxy.is_replaced = true)
        .stop(6)
        .expect("the database has been updated");
}

#[test]
fn removing_the_surplus_of_a_cancelled_drain_is_no_step() {
    let remove_one_of = |proxies: u32| {
        let run = Run::new().with(|run| {
            let members = &mut run.revisions[0].1.members;
            for ordinal in 1..proxies {
                members.push(Member {
                    id: (6 + ordinal).into(),
                    ordinal,
                    ..members[6].clone()
                });
            }
        });
        run.edit(6, |proxy| {
            proxy.state = State::Stopping;
            proxy.is_replaced = true;
            proxy.permit = Some("update".to_owned());
        })
    };
    remove_one_of(4).expect("");
    remove_one_of(3).expect("the database has been updated");
}

#[test]
fn a_primary_is_restarted_last_and_after_a_switchover() {
    let roles = |run: Run, is_handing_over| {
        run.commit(|records| {
            records.shards = vec![Shard {
                primary: 0,
                in_sync: vec![1, 2],
                is_handing_over,
            }]
        })
    };
    roles(Run::new().restart(&[1, 2]), true).expect("");
    roles(Run::new().restart(&[1]), true).expect("before its replica 2");
    roles(Run::new().restart(&[1, 2]), false)
        .stop(0)
        .expect("before a switchover");
}

#[test]
fn a_primary_stays_in_its_wave_only_if_a_restart_joins_an_unfinished_update() {
    let restart_after_update = |is_done| {
        let updated = Run::new().restart(&[0, 1, 2, 3, 4, 5, 6]);
        let restarting = updated.commit(|records| {
            records.plans.push(Plan {
                id: 2,
                rolls_out: Some((NEW.0, 1)),
                ..records.plans[0].clone()
            });
            records.plans[0].is_open = false;
            records.plans[0].is_done = is_done;
        });
        restarting.commit(|records| {
            records.shards = vec![Shard {
                primary: 0,
                in_sync: vec![1, 2],
                is_handing_over: true,
            }]
        })
    };
    restart_after_update(false).expect("");
    restart_after_update(true).expect("before its replica 1");
}

#[test]
fn plans_stay_visible_and_start_nothing_while_paused() {
    let plan = |change: fn(&mut Plan)| Run::new().commit(|records| change(&mut records.plans[0]));
    plan(|plan| plan.is_paused = true)
        .stop(0)
        .expect("no plan is running");
    plan(|plan| plan.is_open = false)
        .stop(0)
        .expect("no plan is running");
    plan(|plan| plan.blocked = Some(String::new())).expect("without a reason");
    plan(|plan| (plan.is_open, plan.is_done) = (false, true)).expect("done too early");
    let ended = plan(|plan| plan.is_open = false);
    ended
        .commit(|records| records.plans[0].is_open = true)
        .expect("has reopened");
    Run::new()
        .commit(|records| records.plans.clear())
        .expect("has vanished");
}
