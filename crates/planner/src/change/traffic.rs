//! Judges a target by the errors and the latency that load balancers report for it.

use std::collections::BTreeMap;

use service_machine::load::VersionLoad;
use service_machine::policy::TrafficGate;
use service_machine::{ServiceRecords, Spec};
use types::limits::{LOAD_BUCKET_MS, LOAD_BUCKETS};

const MILLION: u128 = 1_000_000;

/// What the reports say about the target.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Verdict {
    Good,
    TooFewRequests,
    /// With the limit that is exceeded.
    Bad(String),
}

/// The gate of the component that receives HTTP requests.
pub(super) struct Traffic<'a> {
    pub(super) all: &'a ServiceRecords,
    pub(super) gate: TrafficGate,
    pub(super) component: &'a str,
    pub(super) target: &'a Spec,
    pub(super) stable: &'a Spec,
    /// Whether an instance still serves with another template, so that a comparison can be waited for.
    pub(super) has_stable_instances: bool,
    pub(super) now_ms: u64,
}

impl Traffic<'_> {
    /// Judges the target's requests since `since_ms`, against all recent ones of the stable template.
    pub(super) fn judge(&self, since_ms: u64) -> Verdict {
        let gate = self.gate;
        let is_enough = |load: &VersionLoad| load.requests >= u64::from(gate.min_requests.max(1));
        let Some(target) = Some(self.sum(self.target, since_ms)).filter(is_enough) else {
            return Verdict::TooFewRequests;
        };
        let stable = Some(self.sum(self.stable, 0)).filter(is_enough);
        let error_ppm = |load: VersionLoad| u128::from(load.errors) * MILLION / u128::from(load.requests);
        let latency_us = |load: VersionLoad| u128::from(load.latency_us / load.requests);
        let errors = stable
            .zip(gate.max_error_increase_ppm)
            .map(|(stable, increase)| error_ppm(stable) + u128::from(increase));
        let errors = errors.into_iter().chain(gate.max_error_ppm.map(u128::from)).min();
        let latency = stable
            .zip(gate.max_latency_increase_ppm)
            .map(|(stable, increase)| {
                latency_us(stable).saturating_mul(MILLION + u128::from(increase)) / MILLION
            });
        let latency = latency
            .into_iter()
            .chain(gate.max_latency_ms.map(|ms| u128::from(ms) * 1000))
            .min();
        let is_relative = gate.max_error_increase_ppm.is_some() || gate.max_latency_increase_ppm.is_some();
        if let Some(limit) = errors.filter(|limit| error_ppm(target) > *limit) {
            Verdict::Bad(format!(
                "{} of {} requests failed, and the limit is {}%",
                target.errors,
                target.requests,
                limit as f64 / 10_000.0
            ))
        } else if let Some(limit) = latency.filter(|limit| latency_us(target) > *limit) {
            Verdict::Bad(format!(
                "the mean latency was {} ms, and the limit is {} ms",
                latency_us(target) as f64 / 1000.0,
                limit as f64 / 1000.0
            ))
        } else if is_relative && stable.is_none() && self.has_stable_instances {
            Verdict::TooFewRequests
        } else {
            Verdict::Good
        }
    }

    /// Adds up the reports on all versions with the template of `spec`, in the buckets that end after `since_ms`.
    fn sum(&self, spec: &Spec, since_ms: u64) -> VersionLoad {
        // Buckets are dropped only by newer ones, so an idle service may have very old ones.
        let since_ms = since_ms.max(self.now_ms.saturating_sub(LOAD_BUCKETS as u64 * LOAD_BUCKET_MS));
        let buckets = self
            .all
            .load
            .buckets
            .iter()
            .filter(|bucket| bucket.started_ms.saturating_add(LOAD_BUCKET_MS) > since_ms);
        let mut has_template = BTreeMap::new();
        let mut total = VersionLoad::default();
        for (version, load) in buckets
            .flat_map(|bucket| &bucket.reports)
            .flat_map(|report| &report.versions)
        {
            let compare = || {
                self.all
                    .part(*version, self.component)
                    .is_some_and(|other| spec.has_template_of(other))
            };
            if *has_template.entry(*version).or_insert_with(compare) {
                total.requests = total.requests.saturating_add(load.requests);
                total.errors = total.errors.saturating_add(load.errors);
                total.latency_us = total.latency_us.saturating_add(load.latency_us);
            }
        }
        total
    }
}
