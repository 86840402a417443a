//! Validation of the parts of a spec that concern sites, spreading and Kubernetes.

use std::collections::BTreeSet;

use machine::validation::{ValidationErrors, is_plain_name, validate_labels};
use types::limits;

use crate::policy::{KubernetesOptions, OrdinalRange, SITE_LABEL, SiteShare};
use crate::spec::Spec;

const PULL_POLICIES: [&str; 4] = ["", "Always", "IfNotPresent", "Never"];

impl Spec {
    /// Validates the shares of the whole service.
    pub(super) fn validate_sites(&self, errors: &mut ValidationErrors) {
        if self.sites.len() > limits::SERVICE_SITES {
            return errors.at_most(self.sites.len(), limits::SERVICE_SITES, "sites");
        }
        let has_ranges = self.sites.iter().any(|share| share.ordinals.is_some());
        for (n, share) in self.sites.iter().enumerate() {
            let path = format!("sites.{}", share.name);
            let earlier = &self.sites[..n];
            errors.name(&share.name, &path);
            let is_unique = earlier.iter().all(|other| other.name != share.name);
            errors.require(is_unique, &path, "duplicate site name");
            errors.at_most(share.weight, limits::SITE_WEIGHT, &format!("{path}.weight"));
            if let Some(max) = share.max {
                let text = format!("must be at least min ({}), got {max}", share.min);
                errors.require(share.min <= max, &format!("{path}.max"), text);
            }
            let field = format!("{path}.ordinals");
            match share.ordinals {
                Some(range) => validate_range(range, earlier, &field, errors),
                None => errors.require(
                    !has_ranges,
                    &field,
                    "is required, because another site has a range",
                ),
            }
        }
        if !self.sites.is_empty() {
            self.validate_site_totals(errors);
        }
    }

    /// Checks that the instances suffice for the minimums, and fit within the maximums and the ranges.
    fn validate_site_totals(&self, errors: &mut ValidationErrors) {
        let components = self.components.iter();
        let mut parts: Vec<(u64, &Spec)> = components.map(|part| (part.shards.into(), &part.spec)).collect();
        if parts.is_empty() {
            parts.push((1, self));
        }
        let total = |count: fn(&Spec) -> u32| {
            let counts = parts.iter().map(|(shards, part)| shards * u64::from(count(part)));
            counts.fold(0, u64::saturating_add)
        };
        let most = total(|part| {
            let scheduled = part.schedule.iter().map(|scheduled| scheduled.max);
            scheduled.fold(part.scaling.max, u32::max)
        });
        let minimums: u64 = self.sites.iter().map(|share| u64::from(share.min)).sum();
        let text = format!("the minimums add up to {minimums}, but the service has at most {most} instances");
        errors.require(minimums <= most, "sites", text);
        let limit = |share: &SiteShare| u64::from(share.max.unwrap_or(u32::MAX));
        let maximums = self.sites.iter().map(limit).sum();
        let least = total(|part| part.scaling.min);
        let text = format!("the maximums add up to {maximums}, but the service has {least} instances");
        errors.require(least <= maximums, "sites", text);
        let size = |share: &SiteShare| share.ordinals.map_or(u64::from(u32::MAX), OrdinalRange::size);
        let ordinals: u64 = self.sites.iter().map(size).sum();
        for (_, part) in &parts {
            let needed = u64::from(part.scaling.max);
            let text = format!("the ranges have {ordinals} ordinals in total, but {needed} are needed");
            errors.require(needed <= ordinals, "sites", text);
            let pinned = part.placement.labels.get(SITE_LABEL);
            let is_listed = pinned.is_none_or(|name| self.sites.iter().any(|share| share.name == *name));
            let text = "must include the site that `placement.labels` requires";
            errors.require(is_listed, "sites", text);
        }
    }

    /// Validates the settings of a program, which may be a component's.
    pub(super) fn validate_placement(&self, errors: &mut ValidationErrors) {
        let placement = &self.placement;
        for (field, names) in [
            ("placement.spread", &placement.spread),
            ("placement.colocate_with", &placement.colocate_with),
            ("placement.separate_from", &placement.separate_from),
        ] {
            errors.list(names, limits::PLACEMENT_TERMS, field);
            let distinct: BTreeSet<&String> = names.iter().collect();
            errors.require(distinct.len() == names.len(), field, "has a duplicate entry");
            if field != "placement.spread" {
                names.iter().for_each(|name| errors.name(name, field));
            }
        }
        let has_both = !placement.spread.is_empty() && !placement.spread_by.is_empty();
        errors.require(
            !has_both,
            "placement.spread",
            "cannot be combined with `spread_by`",
        );
        let mut colocated = placement.colocate_with.iter();
        if let Some(name) = colocated.find(|name| placement.separate_from.contains(name)) {
            let text = format!("service {name:?} is also in `colocate_with`");
            errors.require(false, "placement.separate_from", text);
        }
        if let Some(options) = &self.launch.kubernetes {
            validate_kubernetes(options, errors);
        }
    }
}

fn validate_range(range: OrdinalRange, earlier: &[SiteShare], field: &str, errors: &mut ValidationErrors) {
    let text = format!(
        "must not end before it starts, got {}-{}",
        range.first, range.last
    );
    errors.require(range.first <= range.last, field, text);
    let overlaps = |other: OrdinalRange| other.first <= range.last && range.first <= other.last;
    if let Some(other) = earlier.iter().find(|other| other.ordinals.is_some_and(overlaps)) {
        errors.require(false, field, format!("overlaps the range of site {}", other.name));
    }
}

fn validate_kubernetes(options: &KubernetesOptions, errors: &mut ValidationErrors) {
    let image = &options.image;
    let is_image = (1..=limits::SERVICE_TEXT_BYTES).contains(&image.len())
        && image.chars().all(|c| c.is_ascii_graphic());
    let text = "must be an image reference of 1 to 512 characters, such as redis:7";
    errors.require(is_image, "kubernetes.image", text);
    errors.require(
        PULL_POLICIES.contains(&options.image_pull_policy.as_str()),
        "kubernetes.image_pull_policy",
        "must be Always, IfNotPresent or Never",
    );
    errors.require(
        options.storage_class.is_empty() || is_plain_name(&options.storage_class),
        "kubernetes.storage_class",
        "must be the name of a StorageClass",
    );
    errors.at_most(
        options.storage_bytes,
        i64::MAX.unsigned_abs(),
        "kubernetes.storage",
    );
    validate_labels(&options.node_selector, "kubernetes.node_selector", errors);
    validate_pod_options(options, errors);
}

fn validate_pod_options(options: &KubernetesOptions, errors: &mut ValidationErrors) {
    for (field, name) in [
        ("kubernetes.service_account", &options.service_account),
        ("kubernetes.priority_class", &options.priority_class),
    ] {
        errors.require(
            name.is_empty() || is_plain_name(name),
            field,
            "must be the name of an object",
        );
    }
    let field = "kubernetes.image_pull_secrets";
    errors.at_most(options.image_pull_secrets.len(), limits::POD_OPTIONS, field);
    let are_names = options.image_pull_secrets.iter().all(|name| is_plain_name(name));
    errors.require(are_names, field, "must be names of Secrets");

    let is_key = |key: &str| key.splitn(2, '/').all(is_plain_name);
    let is_toleration = |text: &String| {
        let (taint, effect) = text.split_once(':').unwrap_or((text, "NoSchedule"));
        let (key, value) = taint.split_once('=').unwrap_or((taint, "any"));
        is_key(key)
            && is_plain_name(value)
            && ["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect)
    };
    let field = "kubernetes.tolerations";
    errors.at_most(options.tolerations.len(), limits::POD_OPTIONS, field);
    let text = "each must be KEY[=VALUE][:EFFECT], such as dedicated=db:NoSchedule";
    errors.require(options.tolerations.iter().all(is_toleration), field, text);

    let field = "kubernetes.annotations";
    errors.at_most(options.annotations.len(), limits::POD_OPTIONS, field);
    for key in options.annotations.keys() {
        let text = format!("{key:?} must be [PREFIX/]NAME, with a prefix other than holdfast.io");
        errors.require(is_key(key) && !key.starts_with("holdfast.io/"), field, text);
    }
}
