//! A track is a list of waves, and how far one component has come in it.
//!
//! The service's own waves select instances. A canary and the waves of each policy only count them, in the order that the
//! service's waves give, and the target may go where all tracks allow. Since only one track selects, none can wait for
//! instances that another keeps from it.

use std::borrow::Cow;

use service_machine::change::{CANARY_TRACK, ChangePlan, policy_track};
use service_machine::policy::{GuardPolicy, Quantity, Wave, WaveKind};
use service_machine::spec::Mode;
use service_machine::workload::Canary;
use service_machine::{ServiceRecords, Spec};

/// Who has asked for a track.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Source<'a> {
    Service,
    Canary(&'a Canary),
    Policy(&'a GuardPolicy),
}

pub(super) struct Track<'a> {
    pub(super) source: Source<'a>,
    /// Its key in the plan's progress and approvals.
    pub(super) key: String,
    /// A further wave takes whatever these leave.
    pub(super) rules: Cow<'a, [Wave]>,
    /// Index of the wave that is running, or waiting for its approval.
    pub(super) current: usize,
    pub(super) is_approved: bool,
}

impl<'a> Track<'a> {
    pub(super) fn new(
        source: Source<'a>,
        key: String,
        rules: Cow<'a, [Wave]>,
        plan: &ChangePlan,
    ) -> Track<'a> {
        let current = (plan.progress.waves.get(&key).copied().unwrap_or(0) as usize).min(rules.len());
        let is_approved = rules.get(current).is_none_or(|wave| !wave.needs_approval)
            || plan
                .approved
                .get(&key)
                .is_some_and(|wave| *wave as usize >= current);
        Track {
            source,
            key,
            rules,
            current,
            is_approved,
        }
    }

    /// The canary and the policies' waves of a component whose template changes.
    pub(super) fn counting(
        all: &'a ServiceRecords,
        plan: &ChangePlan,
        name: &str,
        part: &'a Spec,
    ) -> Vec<Track<'a>> {
        let canary = part
            .update
            .canary
            .as_ref()
            .map(|canary| Track::canary(all, plan, canary));
        let own = all.spec().and_then(|spec| spec.guard.as_ref());
        let policies = all.guard.iter().flat_map(|guard| &guard.policies).chain(own);
        let required = policies.filter(|policy| !policy.audit_only && !policy.waves.is_empty());
        let required = required.map(|policy| {
            let key = policy_track(policy, name);
            if part.update.mode() == Mode::Rolling {
                return Track::new(
                    Source::Policy(policy),
                    key,
                    Cow::Borrowed(&policy.waves[..]),
                    plan,
                );
            }
            // A blue-green update switches all traffic at once, so only the approval applies, before it begins. It has a
            // key of its own, because the progress in the policy's waves means nothing in this list.
            let approval = Wave {
                kind: "rest".to_owned(),
                needs_approval: policy.waves.iter().any(|wave| wave.needs_approval),
                ..Wave::default()
            };
            Track::new(
                Source::Policy(policy),
                format!("{key}:blue-green"),
                Cow::Owned(vec![approval]),
                plan,
            )
        });
        // A plan that is not stored could not record their progress.
        let is_stored = !plan.initiator.subject.is_empty();
        canary.into_iter().chain(required.filter(|_| is_stored)).collect()
    }

    /// A canary is a single wave. The rollout's record says whether it has passed, also where no plan is stored.
    fn canary(all: &ServiceRecords, plan: &ChangePlan, canary: &'a Canary) -> Track<'a> {
        let wave = Wave {
            kind: "instances".to_owned(),
            size: Some(Quantity {
                value: canary.instances,
                percent: false,
            }),
            ..Wave::default()
        };
        let mut track = Track::new(
            Source::Canary(canary),
            CANARY_TRACK.to_owned(),
            Cow::Owned(vec![wave]),
            plan,
        );
        let service = &all.service;
        let rollout = service.status.rollout.as_ref();
        if rollout.is_some_and(|rollout| {
            rollout.to == service.version && rollout.restarts == service.restarts && !rollout.canary
        }) {
            track.current = 1;
        }
        track
    }

    /// The number of waves that may run.
    pub(super) fn open_waves(&self) -> usize {
        self.current + usize::from(self.is_approved)
    }

    /// Whether its last wave may run.
    pub(super) fn is_open(&self) -> bool {
        self.is_approved
            && self
                .rules
                .get(self.current)
                .is_none_or(|wave| wave.kind() == Some(WaveKind::Rest))
    }

    /// The site of the current wave, if that selects one.
    pub(super) fn site(&self) -> Option<&str> {
        let rule = self.rules.get(self.current)?;
        (rule.kind() == Some(WaveKind::Site)).then_some(&rule.value)
    }

    /// Whether one of the waves that limit the exposure selects a site.
    pub(super) fn is_by_site(&self) -> bool {
        !self.is_open()
            && self
                .rules
                .iter()
                .take(self.open_waves())
                .any(|wave| wave.kind() == Some(WaveKind::Site))
    }

    /// How many of `total` instances the open waves have room for, if they only count.
    pub(super) fn room(&self, total: usize) -> usize {
        if self.is_open() {
            return usize::MAX;
        }
        self.rules
            .iter()
            .take(self.open_waves())
            .map(|wave| size(wave, total))
            .sum()
    }
}

/// How many of `total` instances or shards a wave counts.
pub(super) fn size(wave: &Wave, total: usize) -> usize {
    wave.size.map_or(0, |size| size.of(total as u32) as usize)
}
