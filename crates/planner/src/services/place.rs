//! Assigns pending instances to hosts.
//!
//! A stateful instance waits for the host of its volume. Another returns to its previous host unless that is
//! unavailable or has rejected it. Otherwise the candidates are the hosts that `eligibility` allows, and `rank`
//! chooses among them. Each choice visits every instance of the group, and every host unless there is a `shortlist`, a
//! constant number of times.
//!
//! Services are planned independently and can pick the same free capacity, so the host makes the final
//! admission check and may reject a start. A plan never exceeds the per-service and per-host limits on
//! concurrent starts.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::{Cause, HostFailure, Instance, InstanceIntent, InstanceState, truncate_text};

use super::decision::{Decision, Field};
use super::eligibility::{Constraints, Reserved};
use super::rank::Rank;
use super::shortlist::Suitability;
use super::{
    Context, Draft, HOST_LIMIT_RECHECK_MS, InFlightCounts, ObservedHost, ProcessStatus, election,
    eligibility, exposure, rank, unknown, volumes,
};

/// A stateless instance leaves a host on which this many launches have failed within [`LAUNCH_FAILURE_WINDOW_MS`].
const LAUNCH_FAILURES: usize = 2;
const LAUNCH_FAILURE_WINDOW_MS: u64 = 5 * 60 * 1000;

/// A Kubernetes cluster may start as many instances concurrently as this many hosts.
const KUBERNETES_START_FACTOR: usize = 8;

/// Outcome of choosing a host for an instance.
#[derive(Clone)]
enum HostChoice {
    /// With the reason, unless the instance returns to its previous host.
    On(u64, Option<String>),
    /// Retry later: the suitable hosts are at their start limit, or a host's reachability is still unknown.
    Later,
    /// It waits for something that another host would not provide, with the reason.
    Waits(String),
    /// No host can take it, with the reason.
    Nowhere(String),
}

/// What is spoken for on the hosts, with the instances that this pass has placed.
struct HostCapacity {
    /// By host.
    reserved: BTreeMap<u64, Reserved>,
    starting: InFlightCounts,
}

/// Starts the first instance that can start, and says for those before it why they wait.
pub(super) fn place_next(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let mut decisions = Vec::new();
    let is_waiting = |instance: &&Instance| {
        instance.state() == InstanceState::Pending
            && (instance.intent() == InstanceIntent::Same
                || election::has_to_resume(context, draft, instance))
            && !draft.has_transitioned(instance.id)
    };
    let mut waiting = draft.instances.values().filter(is_waiting).peekable();
    if !context.is_running() || context.holds.defers_starts || waiting.peek().is_none() {
        return decisions;
    }
    let root = context.root;
    let capacity = host_capacity(context, draft);
    if capacity.starting.in_service >= context.limits.starting {
        return decisions;
    }
    // Other services release ports, devices and room in a site without notifying this one.
    let polls = context.is_shard()
        || !context.spec.launch.devices.is_empty()
        || context.spec.launch.ports.iter().any(|port| port.port != 0)
        || !context.spec.placement.separate_from.is_empty()
        || context.input.hosts.roster().has_sites();
    // Why a new instance found no host, by its version and site. That holds for the next one too.
    let mut failed: BTreeMap<(u64, Option<String>), HostChoice> = BTreeMap::new();
    for instance in waiting.filter(|instance| draft.has_elapsed(instance.start_ms, 0)) {
        let site = root
            .site_of_ordinal(instance.ordinal)
            .or(exposure::bound_site(context, instance));
        let kind = (instance.version, site.map(str::to_owned));
        let is_typical = instance.assigned_host().or(instance.destination_host()).is_none()
            && context.spec.overrides_for(instance.ordinal).next().is_none();
        let known = start_blocker(context, draft, instance).map(HostChoice::Waits);
        let known = known.or_else(|| failed.get(&kind).filter(|_| is_typical).cloned());
        let choice = known.unwrap_or_else(|| {
            let choice = choose_host(
                context,
                draft,
                &eligibility::constraints(context, draft, instance, site),
                &capacity,
            );
            if is_typical && !matches!(choice, HostChoice::On(..)) {
                failed.insert(kind, choice.clone());
            }
            choice
        });
        let is_unplaceable = matches!(choice, HostChoice::Nowhere(_));
        match choice {
            HostChoice::On(host, reason) => {
                decisions.extend(start(context, instance, host, reason));
                break;
            }
            HostChoice::Later => draft.wake(context.input.now_ms.saturating_add(HOST_LIMIT_RECHECK_MS)),
            HostChoice::Waits(reason) | HostChoice::Nowhere(reason) => {
                if instance.text != truncate_text(&reason) || instance.unplaceable != is_unplaceable {
                    decisions.push(Decision::Set(instance.id, Field::Text(reason)));
                    decisions.push(Decision::Set(instance.id, Field::Unplaceable(is_unplaceable)));
                }
                if polls {
                    draft.wake(context.input.now_ms.saturating_add(5 * HOST_LIMIT_RECHECK_MS));
                }
            }
        }
    }
    decisions
}

/// Returns what an instance has to wait for before it starts, on any host.
fn start_blocker(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<String> {
    if let Some(component) = &context.directive.waits_for {
        return Some(format!("waiting for component {component}"));
    }
    let is_predecessor = |other: &Instance| {
        let has_only_copy = instance.pinned && !context.spec.is_replicated();
        let has_ordinal = other.ordinal == instance.ordinal;
        let holds_data =
            has_ordinal && has_only_copy && other.may_run() && other.state() != InstanceState::Lost;
        let is_replaced =
            has_ordinal || (instance.incarnation == 0 && other.intent() == InstanceIntent::Gone);
        other.id != instance.id && (holds_data || (is_replaced && unknown::may_hold_lease(context, other)))
    };
    if draft.instances.values().any(is_predecessor) {
        return Some("waiting for the instance that it replaces to stop".to_owned());
    }
    if !context.spec.ordered_start {
        return None;
    }
    // Readiness can depend on a primary with a higher ordinal, so only the probe counts.
    let is_up = |other: &&Instance| {
        election::live(context, draft, other.id)
            .is_some_and(|report| report.process == ProcessStatus::Running { ready: true })
    };
    let is_earlier =
        |other: &&Instance| other.ordinal < instance.ordinal && other.intent() == InstanceIntent::Same;
    let first = draft.holders().filter(is_earlier).find(|other| !is_up(other));
    first.map(|other| format!("waiting for ordinal {} to start", other.ordinal))
}

/// Why a stateful instance cannot run while `host` is away.
pub(super) fn waiting_for_volume(context: &Context<'_>, host: u64) -> String {
    if context.input.hosts.contains_key(&host) {
        format!(
            "waiting for host {}, which has its volume",
            context.host_name(host)
        )
    } else {
        format!(
            "host {host} was removed with its volume; use `holdfast instance replace` or `holdfast volume attach`"
        )
    }
}

fn host_capacity(context: &Context<'_>, draft: &Draft<'_>) -> HostCapacity {
    let being_started = |instance: &&Instance| {
        !instance.is_backing_off()
            && matches!(
                instance.state(),
                InstanceState::Provisioning | InstanceState::Starting
            )
    };
    let earlier = draft
        .instances
        .values()
        .filter(|instance| !draft.started.contains(&instance.id));
    let mut starting = InFlightCounts::new(earlier.clone().filter(being_started), |host| host.starting);
    let mut reserved: BTreeMap<u64, Reserved> = BTreeMap::new();
    for instance in earlier.filter(|instance| instance.state() == InstanceState::Provisioning) {
        reserved
            .entry(instance.host)
            .or_default()
            .add_exclusive(&context.launch_of(instance));
    }
    for instance in draft.started.iter().map(|id| &draft.instances[id]) {
        starting.add(instance.host);
        reserved
            .entry(instance.host)
            .or_default()
            .add(&context.launch_of(instance));
    }
    HostCapacity { reserved, starting }
}

fn is_below_start_limit(
    context: &Context<'_>,
    id: u64,
    host: &ObservedHost,
    capacity: &HostCapacity,
) -> bool {
    let factor = if host.is_kubernetes() {
        KUBERNETES_START_FACTOR
    } else {
        1
    };
    capacity.starting.on_host(context.input.hosts, id)
        < context.limits.starting_on_host.saturating_mul(factor)
}

/// Decides for an instance that has to, or is able to, return to its previous host.
fn keep_host(
    context: &Context<'_>,
    draft: &Draft<'_>,
    constraints: &Constraints<'_>,
    capacity: &HostCapacity,
) -> Option<HostChoice> {
    let instance = constraints.instance;
    let launch = &constraints.launch;
    let is_bound =
        instance.has_pinned_data() || (instance.incarnation == 0 && instance.inherited_directory().is_some());
    let previous = context.input.hosts.get(&instance.host);
    let previous = previous.filter(|_| instance.incarnation > 0 || is_bound);
    let is_reusable = |host: &ObservedHost| {
        if is_bound {
            host.is_reachable()
        } else {
            // The previous host checks capacity itself, because its last report may still count this instance.
            let reserved = capacity.reserved.get(&instance.host).cloned().unwrap_or_default();
            let is_recent = |failure: &&HostFailure| {
                failure.host == instance.host
                    && failure.at_ms.saturating_add(LAUNCH_FAILURE_WINDOW_MS) > context.input.now_ms
            };
            let failures = draft.status.host_failures.iter().filter(is_recent).count();
            let may_retry = instance.has_run
                && instance.cause() == Cause::Launch
                && failures < LAUNCH_FAILURES
                && reserved.shortage(host, launch).is_none();
            constraints.obstacle(instance.host, host).is_none() && (may_retry || !host.has_failed(instance))
        }
    };
    Some(match previous {
        Some(host) if host.reachability_unknown => HostChoice::Later,
        Some(host) if is_reusable(host) && is_below_start_limit(context, instance.host, host, capacity) => {
            let reason =
                (instance.incarnation == 0).then(|| "the host has the volume that it took over".to_owned());
            HostChoice::On(instance.host, reason)
        }
        Some(host) if is_reusable(host) => HostChoice::Later,
        _ if is_bound => HostChoice::Waits(waiting_for_volume(context, instance.host)),
        _ => return None,
    })
}

/// The suitable hosts that are worth ranking. Empty if all hosts have to be checked.
fn shortlisted(
    context: &Context<'_>,
    draft: &Draft<'_>,
    constraints: &Constraints<'_>,
    capacity: &HostCapacity,
) -> Vec<u64> {
    let hosts = context.input.hosts;
    let instance = constraints.instance;
    let is_typical = instance.destination_host().is_none()
        && context.spec.overrides_for(instance.ordinal).next().is_none();
    let Some(shortlist) = hosts.shortlist(&context.spec.placement).filter(|_| is_typical) else {
        return Vec::new();
    };
    let failures = draft.status.host_failures.iter().map(|failure| failure.host);
    let used: BTreeSet<u64> = draft
        .instances
        .values()
        .map(|other| other.host)
        .chain(failures)
        .collect();
    let nothing = Reserved::default();
    shortlist.candidates(|id| {
        let host = &hosts[&id];
        match constraints.check(id, host, capacity.reserved.get(&id).unwrap_or(&nothing)) {
            Some(obstacle) if obstacle.follows_from_labels() => Suitability::WrongClass,
            Some(_) => Suitability::Unsuitable,
            None if used.contains(&id) || !is_below_start_limit(context, id, host, capacity) => {
                Suitability::Possible
            }
            None => Suitability::Good,
        }
    })
}

fn choose_host(
    context: &Context<'_>,
    draft: &Draft<'_>,
    constraints: &Constraints<'_>,
    capacity: &HostCapacity,
) -> HostChoice {
    if let Some(choice) = keep_host(context, draft, constraints, capacity) {
        return choice;
    }
    let hosts = context.input.hosts;
    let placement = &context.spec.placement;
    let nothing = Reserved::default();
    let reserved = |id: u64| capacity.reserved.get(&id).unwrap_or(&nothing);
    // A host that is only busy or late is waited for if another would not give what the spec asks for.
    let is_strict = !context.root.sites.is_empty()
        || !placement.spread.is_empty()
        || !placement.colocate_with.is_empty()
        || constraints.instance.destination_host().is_some();
    let mut closest = constraints.no_host();
    let shortlisted = shortlisted(context, draft, constraints, capacity);
    let mut eligible = Vec::from_iter(shortlisted.iter().map(|id| (*id, &hosts[id])));
    if eligible.is_empty() {
        for (id, host) in hosts.iter() {
            match constraints.check(*id, host, reserved(*id)) {
                Some(obstacle) => closest = closest.max(obstacle),
                None => eligible.push((*id, host)),
            }
        }
    }
    if (is_strict || eligible.is_empty()) && hosts.roster().has_unknown() {
        return HostChoice::Later;
    }
    let ranking = rank::ranking(context, draft, constraints, &eligible);
    let mut ideal: Option<Rank> = None;
    let mut best: Option<Rank> = None;
    let mut second: Option<Rank> = None;
    for (id, host) in &eligible {
        let rank = ranking.rank(*id, host, reserved(*id));
        if ideal.is_none_or(|ideal| rank < ideal) {
            ideal = Some(rank);
        }
        if second.is_none_or(|second| rank < second) && is_below_start_limit(context, *id, host, capacity) {
            second = if best.is_none_or(|best| rank < best) {
                best.replace(rank)
            } else {
                Some(rank)
            };
        }
    }
    match (best, ideal) {
        (Some(best), Some(ideal)) if !is_strict || best.priority == ideal.priority => {
            let why = match second {
                Some(second) => format!(
                    "best of {} {}suitable hosts, by {}",
                    eligible.len(),
                    if shortlisted.is_empty() {
                        ""
                    } else {
                        "least loaded "
                    },
                    best.advantage_over(&second)
                ),
                None if eligible.len() == 1 => "the only suitable host".to_owned(),
                None => "the only suitable host below its start limit".to_owned(),
            };
            let figures = ranking.describe(&hosts[&best.host], &best);
            HostChoice::On(best.host, Some(format!("{why}; {figures}")))
        }
        (_, Some(_)) => HostChoice::Later,
        (_, None) => HostChoice::Nowhere(closest.reason()),
    }
}

fn start(context: &Context<'_>, instance: &Instance, host: u64, reason: Option<String>) -> Vec<Decision> {
    let id = instance.id;
    let observed = &context.input.hosts[&host];
    let mut decisions = exposure::check_site(context, instance, observed.site_name());
    let mut fields = Vec::new();
    let has_moved = instance.host != host;
    if has_moved {
        decisions.extend(volumes::leave_volume(context, instance));
        fields.push(Field::Host(host));
    }
    // A Pod's zone is that of its node, which the agent reports.
    if has_moved || instance.node.is_empty() {
        let spread_by = &context.spec.placement.spread_by;
        let zone = observed
            .labels
            .get(if spread_by.is_empty() { "zone" } else { spread_by });
        fields.push(Field::Zone(zone.cloned().unwrap_or_default()));
    }
    fields.extend([
        Field::Site(observed.site_name().to_owned()),
        Field::Destination(0),
        Field::WasReady(false),
    ]);
    fields.extend(reason.map(Field::PlacementReason));
    decisions.extend(fields.into_iter().map(|field| Decision::Set(id, field)));
    let reported = context
        .input
        .reports
        .get(&id)
        .map_or(0, |report| report.incarnation);
    decisions.push(Decision::Start {
        id,
        incarnation: instance.incarnation.max(reported) + 1,
    });
    decisions
}

/// Whether an earlier pass found no host for a new instance, or made it wait.
pub(super) fn is_unplaceable(instance: &Instance) -> bool {
    instance.state() == InstanceState::Pending
        && instance.assigned_host().is_none()
        && !instance.text.is_empty()
}
