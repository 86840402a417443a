//! The rules for what needs an operator's attention, and the next step for each case. The steps are those of the
//! runbooks in `docs/operating/runbooks.md`.

use std::cmp::Reverse;

use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use crate::format;
use crate::link::Link;
use crate::pages::visible;
use crate::ui::{self, Tone};

/// Maximum number of items of one kind, so that many lost hosts cannot hide a blocked plan.
const MAX_PER_KIND: usize = 5;
/// Maximum number of shards that an item names.
const MAX_NAMED_SHARDS: usize = 5;
const DAY_MS: u64 = 24 * 3_600_000;
/// Time that a job may take before the previous set counts as old.
const JOB_ALLOWANCE_MS: u64 = 15 * 60_000;

/// For each of the cluster's problems: a phrase that identifies it, its tone, its section, the next step, and the
/// arguments of a command that helps. The first match applies.
#[rustfmt::skip]
const CLUSTER_RULES: [(&str, Tone, &str, &str, &str); 17] = [
    ("keyring", Tone::Bad, "cluster", "Give every controller the same keyring, with all keys that are in use.", "secret list"),
    ("has not assigned", Tone::Warn, "hosts", "Stop them, or attach the hosts to their own cluster.", "host orphans"),
    ("snapshot repository", Tone::Warn, "snapshots", "Repair the repository or its credentials, and then take a snapshot.", "snapshot create --wait"),
    ("snapshot job", Tone::Warn, "snapshots", "Fix the cause, and take a snapshot again.", "snapshot create --wait"),
    ("the log archive", Tone::Warn, "snapshots", "The latest writes cannot be restored. If this lasts, check the repository and the snapshot jobs.", "snapshot list"),
    ("failing repeatedly", Tone::Warn, "snapshots", "Fix the cause. The job retries by itself.", "snapshot jobs"),
    ("is unreachable", Tone::Bad, "cluster", "Start the controller again. If its data is lost, join a new controller with `--replaces`, and then remove this one.", "node list"),
    ("have no leader", Tone::Bad, "cluster", "Their requests fail. Restart the failed controllers or repair the network, so that each partition has a majority.", "partition list"),
    ("under-replicated", Tone::Warn, "cluster", "With three voters, they tolerate no further failure. Replicas catch up once their node is back, or are rebuilt once it is lost.", "partition list"),
    ("has expired", Tone::Bad, "cluster", "Issue a new certificate and replace the files. The node reloads them without a restart.", "tls issue --help"),
    ("expires within", Tone::Warn, "cluster", "Issue a new certificate and replace the files. The node reloads them without a restart.", "tls issue --help"),
    ("TLS files", Tone::Warn, "cluster", "Repair the files. The node uses the previous ones until then.", ""),
    ("disk nearly full", Tone::Bad, "cluster", "Grow the file system, or delete keys and compact the history. Never delete files in `log/` or `partitions/`.", "namespace list"),
    ("disk slow", Tone::Warn, "cluster", "Look for other programs that use the disk, an exhausted I/O quota, and errors in the kernel log.", ""),
    ("differs from its leader", Tone::Bad, "cluster", "It is replaced if a majority agrees. Keep the evidence.", "debug bundle"),
    ("is corrupt", Tone::Warn, "cluster", "It is rebuilt from the other replicas. Check the node's disk.", "partition list"),
    ("rejects writes", Tone::Bad, "cluster", "Find out why the alarm was raised before you clear it.", ""),
];

/// Something that needs attention.
#[derive(Clone)]
pub(super) struct Item {
    pub(super) tone: Tone,
    /// The number of problems that it stands for.
    pub(super) count: usize,
    title: String,
    /// The cluster's explanation. It may be empty.
    detail: String,
    /// Whether the explanation may quote the log of an instance or the output of a hook.
    quotes_output: bool,
    step: &'static str,
    /// The arguments of a `holdfast` command, if one helps.
    command: Vec<String>,
    link: Link,
}

impl Item {
    fn new(tone: Tone, title: String, link: Link, step: &'static str, command: &str) -> Item {
        Item {
            tone,
            count: 1,
            title,
            detail: String::new(),
            quotes_output: false,
            step,
            command: command.split_whitespace().map(str::to_owned).collect(),
            link,
        }
    }

    /// Makes the service the command's argument, and adds the cluster's explanation.
    fn about(mut self, namespace: &str, service: &str, detail: &str) -> Item {
        if namespace.starts_with('-') {
            self.command.push("--".to_owned());
        }
        self.command.push(format!("{namespace}/{service}"));
        self.detail = detail.to_owned();
        self.quotes_output = true;
        self
    }

    /// Replaces the command by the one that the API names, if there is one. Its words never need quotes.
    fn with_remedy(mut self, remedy: Option<String>) -> Item {
        if let Some(line) = remedy {
            self.command = line.split_whitespace().skip(1).map(str::to_owned).collect();
        }
        self
    }
}

/// What is known about the latest snapshot set.
#[derive(Default)]
pub(super) struct LastSnapshot {
    /// Its id, and when it was taken.
    pub(super) set: Option<(u64, u64)>,
    /// The schedule of the whole cluster.
    pub(super) schedule: Option<v1::SnapshotSchedule>,
    /// Why the repository cannot be used, if it needs an operator.
    pub(super) repository_error: Option<String>,
}

/// Puts the worst first, and otherwise keeps the order.
pub(super) fn sort(items: &mut [Item]) {
    items.sort_by_key(|item| Reverse(item.tone));
}

/// Keeps the worst items of one kind, and replaces the others by a link to their section.
fn bounded(items: impl Iterator<Item = Item>, noun: &str, section: &str) -> Vec<Item> {
    let mut items: Vec<Item> = items.collect();
    sort(&mut items);
    if items.len() > MAX_PER_KIND {
        let rest = items.split_off(MAX_PER_KIND - 1);
        let title = format!("{} more {noun}", format::number(rest.len()));
        let more = Item::new(rest[0].tone, title, Link::new(&[section]), "", "");
        items.push(Item {
            count: rest.len(),
            ..more
        });
    }
    items
}

/// The item for a part of the cluster that could not be read.
pub(super) fn unchecked(what: &str, error: &Status) -> Item {
    let title = format!("Cannot check {what}");
    let step = "The console keeps trying.";
    Item {
        detail: error.message().to_owned(),
        ..Item::new(Tone::Warn, title, Link::new(&["cluster"]), step, "")
    }
}

/// The problems of `Cluster.Status`. Each rule is a kind of its own.
pub(super) fn cluster(problems: &[String]) -> Vec<Item> {
    let fallback = ("", Tone::Warn, "cluster", "", "status");
    let rules = || CLUSTER_RULES.into_iter().chain([fallback]);
    let of_kind = |(phrase, tone, section, step, command)| {
        let first_match = |problem: &str| rules().map(|rule| rule.0).find(|phrase| problem.contains(phrase));
        let matching = problems
            .iter()
            .filter(|problem| first_match(problem) == Some(phrase));
        let items = matching.map(|problem| {
            let mut title = problem.clone();
            if let Some(initial) = title.get_mut(..1) {
                initial.make_ascii_uppercase();
            }
            Item::new(tone, title, Link::new(&[section]), step, command)
        });
        bounded(items, "problems of the same kind", section)
    };
    rules().flat_map(of_kind).collect()
}

fn status(view: &v1::ServiceView) -> Option<&v1::ServiceStatus> {
    view.service.as_ref()?.status.as_ref()
}

fn reason(view: &v1::ServiceView) -> &str {
    status(view).map_or("", |status| &status.reason)
}

fn components_with_roles(view: &v1::ServiceView) -> Vec<&str> {
    let components = view.spec.iter().flat_map(|spec| &spec.components);
    let with_roles =
        components.filter(|component| component.spec.as_ref().is_some_and(|spec| spec.roles.is_some()));
    with_roles.map(|component| component.name.as_str()).collect()
}

/// Whether the service's shards are worth inspecting.
pub(super) fn may_lack_primary(view: &v1::ServiceView) -> bool {
    let is_suspect = visible::health(view).0 >= Tone::Warn || !reason(view).is_empty();
    is_suspect && !components_with_roles(view).is_empty()
}

/// The item for a service's shards that should have a primary and have none.
pub(super) fn shards(view: &v1::ServiceView, groups: &[v1::GroupInfo]) -> Option<Item> {
    let components = components_with_roles(view);
    let is_idle = |group: &v1::GroupInfo| {
        group
            .status
            .as_ref()
            .is_some_and(|s| s.health() == v1::Health::Idle)
    };
    let expected = groups.iter().filter(|group| {
        group.stage() == v1::GroupStage::Active
            && !is_idle(group)
            && components.contains(&group.component.as_str())
    });
    let vacant = expected.filter(|group| group.primary == 0 || group.role_phase() == v1::RolePhase::Fencing);
    let mut names: Vec<String> = vacant
        .map(|group| format!("{}-{}", group.component, group.shard))
        .collect();
    let namespace = &view.namespace;
    let name = &view.name;
    let title = format!(
        "Service {namespace}/{name} has {} without a primary",
        format::count(names.len(), "shard")
    );
    if names.len() > MAX_NAMED_SHARDS {
        names.splice(MAX_NAMED_SHARDS.., ["…".to_owned()]);
    }
    let step = "Writes to them fail. A failover completes by itself once enough replicas are back.";
    let item = Item::new(
        Tone::Bad,
        format!("{title}: {}", names.join(", ")),
        Link::service(namespace, name, ""),
        step,
        "service topology",
    );
    (!names.is_empty()).then(|| item.about(namespace, name, reason(view)))
}

/// The unhealthy services. `shards` are the items of [`shards`], which take the place of their service's item.
pub(super) fn services(services: &[v1::ServiceView], mut shards: Vec<Item>) -> Vec<Item> {
    let unhealthy = services.iter().filter_map(|view| {
        let namespace = &view.namespace;
        let name = &view.name;
        let tone = Some(visible::health(view).0).filter(|tone| *tone >= Tone::Warn)?;
        let state = if tone == Tone::Bad {
            "has no ready instance"
        } else {
            "is degraded"
        };
        let title = format!("Service {namespace}/{name} {state}");
        let link = Link::service(namespace, name, "");
        let step = "Check the state and the logs of its instances. If an update caused this, roll it back.";
        let item =
            Item::new(tone, title, link, step, "service describe").about(namespace, name, reason(view));
        let item = item.with_remedy(view.next_command());
        shards.iter().all(|other| other.link != item.link).then_some(item)
    });
    shards.extend(bounded(unhealthy, "services are unhealthy", "services"));
    shards
}

/// The services whose records cannot be read.
pub(super) fn unavailable(services: &[v1::UnavailableService]) -> Vec<Item> {
    let step = "Its instances keep running, but nothing fails over until its partition is back.";
    let items = services.iter().map(|service| {
        let title = format!(
            "The state of service {}/{} is unknown",
            service.namespace, service.name
        );
        let link = Link::new(&["cluster", "partitions"]).join(service.partition);
        Item {
            detail: service.reason.clone(),
            ..Item::new(Tone::Warn, title, link, step, "partition list")
        }
    });
    bounded(items, "services are in an unknown state", "services")
}

/// The plans that do not continue by themselves.
pub(super) fn plans(plans: &[v1::ChangePlan]) -> Vec<Item> {
    let waiting = plans.iter().filter_map(|plan| {
        let (state, step, command) = match plan.state() {
            v1::ChangeState::Blocked if plan.waits_for() == v1::ReasonKind::Approval => (
                "needs an approval",
                "Check the waves so far, and then approve the next.",
                "change approve",
            ),
            v1::ChangeState::Blocked => (
                "is blocked",
                "Resolve what it is waiting for, or abort it.",
                "change show",
            ),
            v1::ChangeState::Paused => ("is paused", "Resume or abort it.", "change resume"),
            _ => return None,
        };
        let namespace = &plan.namespace;
        let service = &plan.service;
        let title = format!("The {} of {namespace}/{service} {state}", plan.kind);
        let link = Link::new(&["changes", namespace, service]).join(plan.id);
        let mut item =
            Item::new(Tone::Warn, title, link, step, command).about(namespace, service, &plan.reason);
        item.command.push(plan.id.to_string());
        Some(item.with_remedy(plan.next_command()))
    });
    bounded(waiting, "changes are waiting", "changes")
}

/// The hosts whose agent no controller can reach. That is expected of a host that is being drained.
pub(super) fn hosts(hosts: &[v1::Host]) -> Vec<Item> {
    let lost = hosts.iter().filter(|host| host.controllers == 0 && !host.leaving);
    let step = "Start its agent, or check the agent's log. If the host is lost permanently, remove it.";
    let items = lost.map(|host| {
        let title = format!("Host {} is disconnected", host.name);
        let link = Link::new(&["hosts"]).join(host.id);
        Item::new(Tone::Warn, title, link, step, "host list")
    });
    bounded(items, "hosts are disconnected", "hosts")
}

/// A missing or old snapshot. A set is old after two intervals of the schedule, or without one after a day.
pub(super) fn snapshot(last: &LastSnapshot, now_ms: u64) -> Vec<Item> {
    let schedule = last
        .schedule
        .as_ref()
        .filter(|schedule| !schedule.paused && schedule.interval_ms > 0);
    let expected_ms = schedule.map_or(DAY_MS, |schedule| {
        let has_window = schedule.window_from_minute != schedule.window_until_minute;
        schedule
            .interval_ms
            .saturating_mul(2)
            .max(if has_window { DAY_MS } else { 0 })
    });
    let age_ms = last.set.map(|(_, taken_ms)| now_ms.saturating_sub(taken_ms));
    let title = match age_ms {
        None => "The cluster has no snapshot".to_owned(),
        Some(age_ms) if age_ms.saturating_sub(JOB_ALLOWANCE_MS) > expected_ms => {
            format!("The last good snapshot is {} old", format::duration(age_ms))
        }
        Some(_) => return Vec::new(),
    };
    let (step, command) = match (&last.repository_error, schedule) {
        (Some(_), _) => ("Configure a usable repository on every controller.", ""),
        (None, Some(_)) => (
            "Take a snapshot, which shows the error of any partition that fails.",
            "snapshot create --wait",
        ),
        (None, None) => (
            "Take a snapshot, and set or resume a schedule.",
            "snapshot schedule --interval 1h --keep 24 --resume",
        ),
    };
    vec![Item {
        detail: last.repository_error.clone().unwrap_or_default(),
        ..Item::new(Tone::Warn, title, Link::new(&["snapshots"]), step, command)
    }]
}

pub(super) fn render(items: &[Item], shows_data: bool) -> Markup {
    html! {
        @if items.is_empty() {
            p .muted { (Tone::Good.icon()) " No problems were found in the parts of the cluster that you may read." }
        } @else {
            ul #attention {
                @for item in items {
                    li {
                        (ui::badge(item.tone, if item.tone == Tone::Bad { "critical" } else { "warning" }))
                        div .wrap {
                            a href=(item.link) { strong { (ui::prose(&item.title)) } }
                            @if shows_data || !item.quotes_output { div { (ui::prose(&item.detail)) } }
                            div .muted { (ui::prose(item.step)) }
                        }
                        @if !item.command.is_empty() { (ui::command(&item.command)) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(items: &[Item]) -> Vec<(Tone, &str)> {
        items
            .iter()
            .map(|item| (item.tone, item.title.as_str()))
            .collect()
    }

    #[test]
    fn many_problems_of_one_kind_hide_no_other() {
        let mut problems = vec!["é is unknown".to_owned()];
        problems.extend((1..=30).map(|node| format!("node {node} (n) is unreachable")));
        problems.push("snapshot repository error on node 1: the token has expired".to_owned());
        let mut items = cluster(&problems);
        sort(&mut items);
        let expected = [
            (Tone::Bad, "Node 4 (n) is unreachable"),
            (Tone::Bad, "26 more problems of the same kind"),
            (
                Tone::Warn,
                "Snapshot repository error on node 1: the token has expired",
            ),
            (Tone::Warn, "é is unknown"),
        ];
        assert_eq!(summary(&items)[3..], expected);
        assert_eq!(items.iter().map(|item| item.count).sum::<usize>(), problems.len());
    }

    #[test]
    fn the_schedule_decides_when_a_snapshot_is_old() {
        const HOUR_MS: u64 = 3_600_000;
        let is_old = |hours: u64, interval_hours: u64, paused, window_until_minute| {
            let schedule = v1::SnapshotSchedule {
                interval_ms: interval_hours * HOUR_MS,
                paused,
                window_until_minute,
                ..Default::default()
            };
            let last = LastSnapshot {
                set: Some((1, 0)),
                schedule: Some(schedule),
                repository_error: None,
            };
            !snapshot(&last, hours * HOUR_MS).is_empty()
        };
        assert!(!is_old(2, 1, false, 0) && is_old(3, 1, false, 0));
        assert!(!is_old(24, 1, true, 0) && is_old(25, 1, true, 0));
        assert!(!is_old(24, 1, false, 60) && !is_old(200, 168, false, 0));
        assert_eq!(snapshot(&LastSnapshot::default(), 0).len(), 1);
    }

    #[test]
    fn only_active_shards_with_roles_need_a_primary() {
        let component = |name: &str, roles| v1::Component {
            name: name.to_owned(),
            spec: Some(v1::Spec {
                roles,
                ..Default::default()
            }),
            ..Default::default()
        };
        let components = vec![
            component("db", Some(v1::Roles::default())),
            component("web", None),
        ];
        let view = v1::ServiceView {
            namespace: "-a".to_owned(),
            name: "b".to_owned(),
            spec: Some(v1::Spec {
                components,
                ..Default::default()
            }),
            ..Default::default()
        };
        let group = |(component, shard, stage, primary): (&str, u32, &str, u64)| v1::GroupInfo {
            component: component.to_owned(),
            shard,
            stage: stage.to_owned(),
            primary,
            ..Default::default()
        };
        let groups = [
            ("db", 0, "active", 7),
            ("db", 1, "adding", 0),
            ("web", 0, "active", 0),
            ("db", 2, "active", 0),
        ];
        let groups = groups.map(group);
        assert!(shards(&view, &groups[..3]).is_none());
        let item = shards(&view, &groups).unwrap();
        assert_eq!(item.title, "Service -a/b has 1 shard without a primary: db-2");
        assert_eq!(item.command, ["service", "topology", "--", "-a/b"]);
    }
}
