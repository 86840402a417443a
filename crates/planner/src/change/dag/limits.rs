//! Describes what limits a plan besides the edges of its graph.

use service_machine::change::PlanKind;
use service_machine::policy::{Budgets, GuardPolicy};
use service_machine::{ServiceRecords, Spec};

use crate::change::parts;

/// The limits of a plan, in words.
pub(super) fn describe(all: &ServiceRecords, spec: &Spec, kind: PlanKind) -> Vec<String> {
    let mut limits = Vec::new();
    for (name, _, part) in parts(spec).into_iter().filter(|_| kind.is_rollout()) {
        let update = &part.update;
        let surge = part.update.max_surge;
        let unavailable = if part.roles.is_some() {
            1
        } else {
            update.max_unavailable
        };
        limits.push(match name {
            "" => format!("update: max_unavailable {unavailable}, max_surge {surge}"),
            _ => format!(
                "{name}: max_shards {}, in each max_unavailable {unavailable}",
                update.max_shards
            ),
        });
    }
    let mut add_budgets = |source: &str, budgets: Option<Budgets>| {
        let Budgets {
            shard,
            zone,
            site,
            total,
        } = budgets.unwrap_or_default();
        for (scope, limit) in [
            ("per shard", shard),
            ("per zone", zone),
            ("per site", site),
            ("in total", total),
        ] {
            limits.extend(limit.map(|limit| {
                format!(
                    "{source}: at most {}{} unavailable {scope}",
                    limit.value,
                    if limit.percent { "%" } else { "" }
                )
            }));
        }
    };
    add_budgets(
        "concurrency",
        spec.plan.as_ref().and_then(|rules| rules.concurrency),
    );
    let policies = spec
        .guard
        .iter()
        .chain(all.guard.iter().flat_map(|guard| &guard.policies));
    let enforced = policies.filter(|policy| !policy.audit_only);
    for policy in enforced.clone() {
        add_budgets(
            format!("guard {}", policy.name).trim_end(),
            policy.max_unavailable,
        );
    }
    if kind == PlanKind::Update {
        limits.extend(
            spec.update
                .canary
                .iter()
                .map(|canary| format!("canary: at most {} updated until it passes", canary.instances)),
        );
        let with_waves = enforced.filter(|policy| !policy.waves.is_empty());
        limits.extend(with_waves.map(|policy| {
            format!(
                "{}: waves {}",
                format!("guard {}", policy.name).trim_end(),
                waves(policy)
            )
        }));
    }
    limits
}

/// A policy's waves as they are written in its file.
fn waves(policy: &GuardPolicy) -> String {
    let entries = policy.waves.iter().flat_map(|wave| {
        let size = match wave.size {
            Some(size) if size.percent => format!("{}%", size.value),
            Some(size) if size.value == 1 => "1 instance".to_owned(),
            Some(size) => format!("{} instances", size.value),
            None => wave.kind.clone(),
        };
        wave.needs_approval
            .then(|| "approve".to_owned())
            .into_iter()
            .chain([size])
    });
    entries.collect::<Vec<_>>().join(", ")
}
