//! Decides which waves have passed their gate.
//!
//! A gate passes only on evidence: instances of the open waves that have been ready for the bake time, on hosts that are
//! heard from, and the traffic that the spec asks for. Instances that are missing, offline or removed are none. A passed
//! gate is stored in the plan, so nothing that happens to the instances later opens or closes one.

use std::collections::BTreeMap;

use service_machine::change::{CANARY_TRACK, ChangePlan, PlanState};
use service_machine::policy::{Wave, WaveKind};
use service_machine::workload::PRIMARY;
use service_machine::{Desired, Instance, ServiceRecords, instance_name};

use super::Changes;
use super::track::{Source, Track};
use super::traffic::{Traffic, Verdict};
use super::waves::{Selection, Waves};
use crate::driver::Snapshot;
use crate::reason::Reason;
use crate::services::HostView;

/// Delay before looking again at a ready instance whose host is not heard from.
const RECHECK_MS: u64 = 1000;

/// The gates of a rollout after this pass.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Gates {
    /// Whether an instance has to be replaced.
    pub(crate) has_stale: bool,
    /// Whether the target has passed every gate but the bake time of its last wave.
    pub(crate) have_passed: bool,
    /// While a canary holds the update, since when it has been ready, or 0 if it is not.
    pub(crate) canary: Option<u64>,
    /// Whether the last wave has yet to show good traffic.
    pub(crate) awaits_traffic: bool,
    /// How the target has violated the gate on traffic.
    pub(crate) bad_traffic: Option<String>,
    /// Set until the task in `before_update` has succeeded.
    pub(crate) prerequisite: Option<Reason>,
    /// How that task has failed.
    pub(crate) failed_task: Option<String>,
    pub(crate) approval: Option<Reason>,
    /// What else keeps a gate from passing by itself.
    pub(crate) obstacle: Option<Reason>,
    pub(crate) wake_ms: Option<u64>,
    /// The tracks that move on, with their next wave.
    pub(super) waves: BTreeMap<String, u32>,
    /// The tracks that are waiting for an approval.
    pub(super) unapproved: Vec<String>,
    /// Describes a wave that is baking.
    pub(super) baking: Option<String>,
    /// The name of a wave that is running.
    pub(super) running: Option<String>,
}

impl Gates {
    /// Adds the gate before the first wave, which a service needs even if it has nothing to replace.
    pub(crate) fn with_prerequisite(self, all: &ServiceRecords) -> Gates {
        let Some(task) = all.awaited_task() else {
            return self;
        };
        let run = all.service.prerequisite.as_ref();
        let run = run.filter(|run| run.version == all.service.version);
        Gates {
            have_passed: false,
            failed_task: run.filter(|run| run.failed).map(|run| run.text.clone()),
            prerequisite: Some(Reason::Prerequisite {
                task: task.to_owned(),
                progress: run.map(|run| run.text.clone()).unwrap_or_default(),
            }),
            ..self
        }
    }
}

/// What the instances of the open waves show.
enum Evidence {
    /// Some have yet to be replaced or to become ready.
    Pending,
    Missing,
    /// The wave can never have an instance in this component.
    NotNeeded,
    /// They have been ready since this time.
    Since(u64),
}

impl Changes<'_> {
    pub(crate) fn gates(&self, snapshot: Snapshot<'_>, hosts: &HostView) -> Gates {
        let mut gates = Gates {
            have_passed: true,
            ..Gates::default()
        };
        let Some(plan) = &self.rollout else { return gates };
        for waves in &self.components {
            let has_stale = waves.extent.stale > 0;
            gates.has_stale |= has_stale;
            if snapshot.desired() == Desired::Running && (has_stale || waves.is_gated) {
                let traffic = traffic(snapshot, waves);
                Inspection {
                    snapshot,
                    hosts,
                    plan,
                    waves,
                    traffic,
                    gates: &mut gates,
                }
                .run();
            }
        }
        gates
    }
}

/// The gate on traffic, if it applies to this component.
fn traffic<'a>(snapshot: Snapshot<'a>, waves: &Waves<'a>) -> Option<Traffic<'a>> {
    let Snapshot {
        all, spec, now_ms, ..
    } = snapshot;
    let gate = spec
        .plan
        .as_ref()?
        .gate
        .filter(|_| waves.is_gated && spec.published_traffic().component == waves.name)?;
    Some(Traffic {
        all,
        gate,
        component: waves.name,
        target: waves.part,
        stable: all.part(waves.stable, waves.name)?,
        has_stable_instances: waves.tally.serving_stale > 0,
        now_ms,
    })
}

/// Looks at the tracks of one component.
struct Inspection<'a> {
    snapshot: Snapshot<'a>,
    hosts: &'a HostView,
    plan: &'a ChangePlan,
    waves: &'a Waves<'a>,
    traffic: Option<Traffic<'a>>,
    gates: &'a mut Gates,
}

impl Inspection<'_> {
    fn run(mut self) {
        let waves = self.waves;
        let started_ms = self
            .snapshot
            .all
            .service
            .status
            .rollout
            .as_ref()
            .map(|rollout| rollout.started_ms);
        if let Some(Verdict::Bad(text)) = self
            .traffic
            .as_ref()
            .zip(started_ms)
            .map(|(traffic, since_ms)| traffic.judge(since_ms))
        {
            self.gates.bad_traffic = Some(text);
        }
        for (track, selected) in waves.tracks().zip(&waves.tally.tracks) {
            if let Source::Canary(_) = track.source {
                self.gates.canary = (!track.is_open()).then_some(0);
                self.gates
                    .waves
                    .extend(track.is_open().then(|| (track.key.clone(), 1)));
            }
            self.gates.have_passed &= track.is_open();
            if waves.is_due && self.plan.state() == PlanState::Running {
                self.inspect(track, selected);
            }
        }
        if self.traffic.is_some() && waves.tracks().all(Track::is_open) {
            // In a blue-green update, the old instances wait for this verdict.
            let is_complete = waves.tally.updated >= waves.expected_ready();
            let since_ms = waves.tally.updated_since_ms.0.filter(|_| is_complete);
            let has_passed = since_ms.is_some_and(|since_ms| self.has_good_traffic(since_ms));
            self.gates.have_passed &= has_passed;
            self.gates.awaits_traffic = !has_passed;
        }
    }

    fn inspect(&mut self, track: &Track<'_>, selected: &Selection) {
        let name = self.waves.wave_name(track, track.current);
        if !track.is_approved {
            return self.await_approval(track, name);
        }
        let evidence = track
            .rules
            .get(track.current)
            .filter(|_| !track.is_open())
            .map(|rule| self.evidence(track, rule, selected));
        let has_passed = match evidence {
            Some(Evidence::Pending) if let Some(instance) = self.failed_outside().map(instance_name) => {
                self.gates
                    .obstacle
                    .get_or_insert(Reason::FailedOutsideWave { wave: name, instance });
                false
            }
            None | Some(Evidence::Pending) => {
                self.gates.running = self
                    .gates
                    .running
                    .take()
                    .or((!track.rules.is_empty()).then_some(name));
                false
            }
            Some(Evidence::Missing) if self.waves.desired == 0 => false,
            Some(Evidence::Missing) => {
                self.gates
                    .obstacle
                    .get_or_insert(Reason::NoEvidence { wave: name });
                false
            }
            Some(Evidence::NotNeeded) => true,
            Some(Evidence::Since(since_ms)) => self.passes(track, name, since_ms),
        };
        if has_passed {
            self.gates
                .waves
                .insert(track.key.clone(), track.current as u32 + 1);
            self.gates.canary.take_if(|_| track.key == CANARY_TRACK);
        }
    }

    fn await_approval(&mut self, track: &Track<'_>, wave: String) {
        self.gates.unapproved.push(track.key.clone());
        let needs_second_principal = matches!(track.source, Source::Policy(_));
        self.gates.approval = Some(Reason::Approval {
            wave,
            needs_second_principal,
        });
    }

    /// Whether a wave whose instances have been ready since `since_ms` has passed its gate.
    fn passes(&mut self, track: &Track<'_>, name: String, since_ms: u64) -> bool {
        let service = &self.snapshot.all.service;
        let between_ms = self
            .snapshot
            .spec
            .plan
            .as_ref()
            .map(|rules| rules.min_healthy_ms)
            .filter(|ms| *ms != 0);
        let own_ms = between_ms.unwrap_or(self.waves.part.update.bake_ms());
        let bake_ms = match track.source {
            Source::Service => own_ms,
            Source::Policy(policy) => own_ms.max(policy.bake_ms),
            Source::Canary(canary) => {
                self.gates.canary = Some(since_ms.max(1));
                let rollout = service
                    .status
                    .rollout
                    .as_ref()
                    .filter(|rollout| rollout.to == service.version);
                let is_promoted = rollout
                    .is_some_and(|rollout| rollout.operation != 0 && rollout.operation == service.promoted)
                    || self.plan.approved.contains_key(CANARY_TRACK);
                match canary.promote_after_ms {
                    0 if is_promoted => own_ms,
                    0 => {
                        self.await_approval(track, name);
                        return false;
                    }
                    after_ms if is_promoted => own_ms.min(after_ms),
                    after_ms => {
                        // An operator may cut the wait short.
                        self.gates.unapproved.push(track.key.clone());
                        after_ms
                    }
                }
            }
        };
        let at_ms = since_ms.saturating_add(bake_ms);
        if at_ms > self.snapshot.now_ms {
            self.wake(at_ms);
            let bake_s = bake_ms as f64 / 1000.0;
            self.gates.baking = Some(format!("{name} has to stay healthy for {bake_s} s"));
            return false;
        }
        self.has_good_traffic(since_ms)
    }

    fn has_good_traffic(&mut self, since_ms: u64) -> bool {
        let Some(traffic) = &self.traffic else { return true };
        match traffic.judge(since_ms) {
            Verdict::Good => return self.gates.bad_traffic.is_none(),
            Verdict::TooFewRequests => drop(self.gates.obstacle.get_or_insert(Reason::TooFewRequests {
                needed: traffic.gate.min_requests,
            })),
            Verdict::Bad(text) => self.gates.bad_traffic = Some(text),
        }
        false
    }

    fn evidence(&mut self, track: &Track<'_>, rule: &Wave, selected: &Selection) -> Evidence {
        let waves = self.waves;
        if selected.unfinished > 0 {
            return Evidence::Pending;
        }
        if selected.unheard > 0 {
            self.wake(self.snapshot.now_ms.saturating_add(RECHECK_MS));
            return Evidence::Pending;
        }
        let has_all = match rule.kind() {
            Some(WaveKind::Site) if waves.spares_most || self.is_barred_from(&rule.value) => {
                return Evidence::NotNeeded;
            }
            Some(WaveKind::Role)
                if waves.part.roles.is_none() || rule.value == PRIMARY || waves.part.scaling.min < 2 =>
            {
                return Evidence::NotNeeded;
            }
            Some(WaveKind::Site) if self.is_switching_over() => return Evidence::Pending,
            // A single proxy cannot be in every site, so the larger component provides the evidence.
            Some(WaveKind::Site) if waves.is_minor && selected.site_instances == 0 => {
                return Evidence::NotNeeded;
            }
            Some(WaveKind::Site) => selected.site_awaited == 0 && selected.online_in_site > 0,
            Some(WaveKind::Instances) => {
                let room = track.room(waves.desired);
                let counted = if track.source == Source::Service {
                    selected.members
                } else {
                    room
                };
                if waves.members() < waves.desired.min(room) {
                    return Evidence::Pending;
                }
                selected.online >= counted.min(waves.members() - waves.tally.offline)
            }
            _ => true,
        };
        let since_ms = selected.online_since_ms.0.filter(|_| has_all);
        since_ms.map_or(Evidence::Missing, Evidence::Since)
    }

    /// An instance with data that has failed beyond the exposure, while no instance is being replaced. It keeps its template,
    /// and uses up the unavailability that the open waves need.
    fn failed_outside(&self) -> Option<&Instance> {
        let tally = &self.waves.tally;
        let (.., id) = tally.first_failed_outside.0.filter(|_| tally.moving == 0)?;
        self.snapshot.all.instance(id)
    }

    /// Whether a primary is about to become a replica that the current wave selects.
    fn is_switching_over(&self) -> bool {
        let shard = self.waves.yielding.and_then(|number| self.waves.shard(number));
        shard.is_some_and(|shard| {
            let has_failed = shard
                .group
                .is_some_and(|group| group.replication.retry_ms > self.snapshot.now_ms);
            !has_failed
                && shard
                    .members
                    .iter()
                    .any(|member| !member.is_primary && member.is_ready())
        })
    }

    /// Whether the component's labels keep it from every host of a site that has some.
    fn is_barred_from(&self, site: &str) -> bool {
        let labels = &self.waves.part.placement.labels;
        let mut hosts = self
            .hosts
            .roster()
            .iter()
            .map(|(_, host)| host)
            .filter(|host| host.site_name() == site)
            .peekable();
        hosts.peek().is_some()
            && hosts.all(|host| {
                labels
                    .iter()
                    .any(|(name, value)| host.labels.get(name) != Some(value))
            })
    }

    fn wake(&mut self, at_ms: u64) {
        self.gates.wake_ms = Some(self.gates.wake_ms.map_or(at_ms, |earlier| earlier.min(at_ms)));
    }
}
