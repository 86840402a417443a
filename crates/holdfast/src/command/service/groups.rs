//! Commands on the groups of a service with components: topology, switchover, maintenance and skip-hook.

mod table;
#[cfg(test)]
mod tests;

use super::super::Session;
use super::display::missing;
use super::names::InstanceRef;
use super::show::find;
use crate::command::site::view::ServiceSites;
use crate::failure::{Failure, Result};
use crate::progress::WaitNotice;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use std::time::Duration;

/// Time between checks for the outcome of a switchover.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `switchover` waits for the outcome.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a requested candidate may take to catch up before the switchover is given up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects groups of a service.
#[derive(clap::Args, Debug)]
pub struct Selection {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Select only this component
    #[arg(long, value_name = "NAME")]
    component: Option<String>,
    /// Select only this shard
    #[arg(long, value_name = "NUMBER")]
    shard: Option<u32>,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service switchover cache                          promote the most advanced replica
  holdfast service switchover cache --component redis --shard 2
  holdfast service switchover cache --to redis-0-1
  holdfast service switchover cache --to redis-0-1 --force   resolve a blocked failover

--component and --shard are needed only if several groups have roles.
Exit status: 0 the primary has changed; 1 it has not; 3 the outcome is unknown.")]
pub struct Switchover {
    #[command(flatten)]
    selection: Selection,
    /// ID or name of the instance to promote [default: the most advanced replica]
    #[arg(long, value_name = "INSTANCE")]
    to: Option<InstanceRef>,
    /// Promote it although a failover is blocked; acknowledged writes may be lost
    #[arg(long, requires = "to")]
    force: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service maintenance db on
  holdfast service maintenance db off

In maintenance, no other instance is promoted, and no member is stopped for an update, a restart or a drain. A primary that
exits is restarted and resumes, except that a replica takes over if the restart resets its position, as with Redis.
`holdfast service switchover` still works.")]
pub struct Maintenance {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Whether failovers are suspended
    #[arg(value_parser = ["on", "off"])]
    mode: String,
}

/// The JSON output of `maintenance`.
#[derive(Serialize)]
struct MaintenanceSet<'a> {
    namespace: &'a str,
    name: &'a str,
    maintenance: bool,
}

#[derive(Serialize)]
struct Topology {
    groups: Vec<v1::GroupInfo>,
}

/// The JSON output of a change to a group.
#[derive(Serialize)]
struct Done<'a> {
    component: &'a str,
    shard: u32,
    done: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<&'a v1::PrimaryChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hook: Option<&'a str>,
}

impl Selection {
    /// Fetches the selected groups. Fails if the flags match none.
    async fn groups(&self, session: &Session) -> Result<Vec<v1::GroupInfo>> {
        let groups = session.call(session.cluster.topology(&self.service)).await;
        let mut groups = groups.map_err(|error| missing(error, "list them with: holdfast service list"))?;
        groups.retain(|group| {
            self.component
                .as_ref()
                .is_none_or(|name| *name == group.component)
                && self.shard.is_none_or(|shard| shard == group.shard)
        });
        if groups.is_empty() && (self.component.is_some() || self.shard.is_some()) {
            Err(self.failure("has no such component or shard"))
        } else {
            Ok(groups)
        }
    }

    /// Returns the only one of `groups`, which are described as `what`.
    fn only(&self, mut groups: Vec<v1::GroupInfo>, what: &str) -> Result<v1::GroupInfo> {
        match (groups.pop(), groups.len()) {
            (Some(group), 0) => Ok(group),
            (None, _) => Err(self.failure(&format!("has no matching group {what}"))),
            (Some(_), others) => {
                let text = format!("service {} has {} groups {what}", self.service, others + 1);
                Err(Failure::usage(text).with_hint("select one with --component and --shard"))
            }
        }
    }

    fn failure(&self, predicate: &str) -> Failure {
        Failure::failed(format!("service {} {predicate}", self.service)).with_hint(self.hint())
    }

    fn hint(&self) -> String {
        format!("for details: holdfast service topology {}", self.service)
    }
}

/// `holdfast service topology`.
pub async fn topology(session: &Session, selection: Selection) -> Result {
    let topology = Topology {
        groups: selection.groups(session).await?,
    };
    let service = &selection.service;
    let sites = if topology
        .groups
        .iter()
        .flat_map(instances)
        .any(|instance| !instance.site.is_empty())
    {
        ServiceSites::fetch(session, &find(session, service).await?).await
    } else {
        ServiceSites::default()
    };
    sites.show(&session.output, &topology, |output| {
        if topology.groups.is_empty() {
            format!("service {service} has no groups; see: holdfast service describe {service}")
        } else {
            table::topology(output, &topology.groups, &sites)
        }
    })
}

/// `holdfast service maintenance`.
pub async fn maintenance(session: &Session, args: Maintenance) -> Result {
    let service = &args.service;
    let maintenance = args.mode == "on";
    let set = session
        .call(session.cluster.set_maintenance(service, maintenance))
        .await;
    set.map_err(|error| missing(error, "list them with: holdfast service list"))?;
    let text = if maintenance {
        format!("failovers of {service} are suspended until: holdfast service maintenance {service} off")
    } else {
        format!("failovers of {service} are enabled")
    };
    let done = MaintenanceSet {
        namespace: &service.namespace,
        name: &service.name,
        maintenance,
    };
    session.output.done(&done, text)
}

/// `holdfast service skip-hook`.
pub async fn skip_hook(session: &Session, selection: Selection) -> Result {
    let mut groups = selection.groups(session).await?;
    groups.retain(|group| group.hook.is_some());
    let group = selection.only(groups, "with a pending hook")?;
    let component = group.component.as_str();
    let shard = group.shard;
    session
        .call(session.cluster.skip_hook(&selection.service, component, shard))
        .await?;
    let hook = group.hook.as_ref().map_or("", |hook| hook.name.as_str());
    let done = Done {
        component,
        shard,
        done: "skipped",
        change: None,
        hook: Some(hook),
    };
    let text = format!("hook {hook} of {component} shard {shard} counts as successful");
    session.output.done(&done, text)
}

/// `holdfast service switchover`.
pub async fn switchover(mut session: Session, args: Switchover) -> Result {
    if args.force {
        session.cluster = session.cluster.forced();
    }
    let session = &session;
    let selection = &args.selection;
    let service = &selection.service;
    let mut groups = selection.groups(session).await?;
    let to = args
        .to
        .map(|to| Ok::<_, Failure>(to.select(service, groups.iter().flat_map(instances))?.id));
    let to = to.transpose()?;
    groups.retain(|group| match to {
        Some(id) => instances(group).any(|instance| instance.id == id),
        None => group.term != 0,
    });
    let group = selection.only(groups, "with roles")?;
    let component = group.component.as_str();
    let shard = group.shard;
    if let Some(to) = to
        && !args.force
    {
        let waiting = tokio::time::timeout(CATCH_UP_TIMEOUT, await_catch_up(session, service, &group, to));
        waiting.await.map_err(|_| {
            let name = table::member_name(&group, to);
            let text = format!("{name} is too far behind, so the primary was left in place");
            Failure::failed(text).with_hint(selection.hint())
        })??;
    }
    let response = session
        .call(session.cluster.switchover(service, component, shard, to))
        .await;
    let term = response
        .map_err(|error| {
            if error.is_guard_denial() {
                Failure::from(error)
            } else {
                Failure::from(error).with_hint(selection.hint())
            }
        })?
        .id;
    // Forcing completes a blocked failover, whose term has already begun.
    let term = if args.force {
        group.changes.last().map_or(0, |change| change.term)
    } else {
        term
    };
    let waiting = tokio::time::timeout(SWITCHOVER_TIMEOUT, await_change(session, service, &group, term));
    let Ok(result) = WaitNotice::new().on("the new primary", waiting).await else {
        return Err(Failure::unavailable("the switchover is still in progress").with_hint(selection.hint()));
    };
    let (group, change) = result?;
    let primary = table::member_name(&group, change.to);
    if to.map_or(change.to == change.from, |to| to != change.to) {
        let text = format!(
            "the switchover failed, and {primary} is the primary: {}",
            change.reason
        );
        return Err(Failure::failed(text).with_hint(selection.hint()));
    }
    let done = Done {
        component,
        shard,
        done: "switched",
        change: Some(&change),
        hook: None,
    };
    session.output.done(
        &done,
        format!("{primary} is the primary, in term {}", change.term),
    )
}

fn instances(group: &v1::GroupInfo) -> impl Iterator<Item = &v1::Instance> {
    group.members.iter().filter_map(|member| member.instance.as_ref())
}

async fn read_again(
    session: &Session,
    service: &ServiceName,
    before: &v1::GroupInfo,
) -> Result<v1::GroupInfo> {
    let mut groups = session.cluster.topology(service).await?.into_iter();
    let group = groups.find(|group| group.component == before.component && group.shard == before.shard);
    group.ok_or_else(|| Failure::failed("the shard was removed during the switchover"))
}

/// Waits while instance `to` is a ready replica that lacks the primary's present position. Once the switchover has begun, writes would
/// wait for that. The cluster judges any other candidate.
async fn await_catch_up(session: &Session, service: &ServiceName, before: &v1::GroupInfo, to: u64) -> Result {
    let position = |group: &v1::GroupInfo, id: u64| {
        let is_ready = |instance: &v1::Instance| {
            instance.id == id && instance.state() == v1::InstanceState::InstanceReady
        };
        let mut members = group.members.iter();
        members
            .find(|member| member.instance.as_ref().is_some_and(is_ready))?
            .position
    };
    let target = position(before, before.primary);
    let mut group = before.clone();
    while group.term == before.term && position(&group, to).is_some_and(|reached| Some(reached) < target) {
        tokio::time::sleep(POLL_INTERVAL).await;
        group = read_again(session, service, before).await?;
    }
    Ok(())
}

/// Polls the group until it has a working primary from a term after `term`.
async fn await_change(
    session: &Session,
    service: &ServiceName,
    before: &v1::GroupInfo,
    term: u64,
) -> Result<(v1::GroupInfo, v1::PrimaryChange)> {
    loop {
        let group = read_again(session, service, before).await?;
        if let Some(change) = completed_change(&group, term).cloned() {
            return Ok((group, change));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The latest change after `term`, once its primary has taken the role.
fn completed_change(group: &v1::GroupInfo, term: u64) -> Option<&v1::PrimaryChange> {
    let change = group.changes.last().filter(|change| change.term > term)?;
    let has_role = instances(group)
        .any(|instance| instance.id == change.to && instance.role() == v1::InstanceRole::Primary);
    has_role.then_some(change)
}
