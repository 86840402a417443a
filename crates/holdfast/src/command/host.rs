//! `holdfast host`: list, capacity, drain, undrain, remove, orphans.

mod capacity;
mod orphans;

use super::Session;
use super::confirm::confirm;
use super::force::Force;
use super::service::display::or_dash;
use super::site::view::age;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, count, size};
use clap::Subcommand;
use holdfast_client::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Display;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast host                     list hosts
  holdfast host capacity            show missing capacity and idle hosts
  holdfast host drain a1            move its instances to other hosts
  holdfast host remove a1           remove it permanently, after stopping its agent")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// List hosts with their capacity and number of instances
    #[command(after_help = "\
Examples:
  holdfast host list
  holdfast host list -o json | jq '.hosts[].labels'")]
    List,
    /// Show the instances that are pending for lack of a host, and the hosts that are idle
    #[command(after_help = "\
Examples:
  holdfast host capacity
  holdfast host capacity -o json | jq -r '.idle[].name'

An idle host has neither an instance nor a retained volume. The command fails if any service cannot be read.")]
    Capacity,
    /// Move a host's instances to other hosts, and place no new ones on it
    #[command(after_help = "\
Examples:
  holdfast host drain a1
  holdfast host list                shows how many instances remain

Data does not move with an instance. It is retained on the host; see `holdfast volume`.")]
    Drain {
        /// Host name or ID
        host: String,
        #[command(flatten)]
        force: Force,
    },
    /// Let a drained host accept instances again
    #[command(after_help = "\
Examples:
  holdfast host undrain a1")]
    Undrain {
        /// Host name or ID
        host: String,
    },
    /// Remove a host permanently; its instances are considered terminated
    #[command(after_help = "\
Examples:
  holdfast host drain a1            drain it first to avoid downtime
  holdfast host remove a1
  holdfast host remove 3 --yes      remove it even if it has instances")]
    Remove {
        /// Host name or ID
        host: String,
        /// Do not prompt for confirmation if it still has instances
        #[arg(long)]
        yes: bool,
    },
    /// List, stop or delete the services on hosts that this cluster has not assigned
    Orphans(orphans::Args),
}

#[derive(Serialize)]
struct List {
    hosts: Vec<v1::Host>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sites: Vec<v1::SiteInfo>,
}

#[derive(Serialize)]
struct Removed {
    host: u64,
    name: String,
    removed: bool,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let hosts = async || session.call(session.cluster.hosts()).await;
    match args.command.unwrap_or(Command::List) {
        Command::List => {
            let hosts = hosts().await?;
            let sites = sites_of(&session, &hosts).await;
            let list = List { hosts, sites };
            session
                .output
                .show(&list, |output| table(output, &list.hosts, &list.sites))
        }
        Command::Capacity => capacity::run(&session).await,
        Command::Orphans(args) => orphans::run(&session, args).await,
        Command::Drain { host, force } => {
            let hosts = hosts().await?;
            set_draining(&session, find(&hosts, &host)?, true, &force).await
        }
        Command::Undrain { host } => {
            set_draining(&session, find(&hosts().await?, &host)?, false, &Force::default()).await
        }
        Command::Remove { host, yes } => remove(&session, find(&hosts().await?, &host)?, yes).await,
    }
}

/// Fetches the registered sites if any host names one. There are none if they cannot be listed.
pub async fn sites_of(session: &Session, hosts: &[v1::Host]) -> Vec<v1::SiteInfo> {
    if hosts.iter().any(|host| host.labels.contains_key("site")) {
        session.call(session.cluster.sites()).await.unwrap_or_default()
    } else {
        Vec::new()
    }
}

/// Finds a host by name, or else by ID.
pub fn find<'a>(hosts: &'a [v1::Host], query: &str) -> Result<&'a v1::Host> {
    let named: Vec<&v1::Host> = hosts.iter().filter(|host| host.name == query).collect();
    let numbered = || hosts.iter().find(|host| query.parse() == Ok(host.id));
    let found = match named.as_slice() {
        [] => numbered(),
        [one] => Some(*one),
        [_, _, ..] => {
            return Err(
                Failure::failed(format!("{} hosts are named {query}", named.len()))
                    .with_hint("use the host's ID: holdfast host list"),
            );
        }
    };
    let none =
        || Failure::failed(format!("host {query} not found")).with_hint("list them with: holdfast host list");
    found.ok_or_else(none)
}

async fn set_draining(session: &Session, host: &v1::Host, leaving: bool, force: &Force) -> Result {
    let after = force
        .call(session, async |cluster| {
            cluster.set_host_draining(host.id, leaving).await
        })
        .await?;
    let name = &after.name;
    let text = match (leaving, after.instances) {
        (true, 0) => format!("host {name} is drained"),
        (true, left) => {
            let left = count(left as usize, "instance");
            format!(
                "host {name} is draining, with {left} to move, whose data is retained there; check progress with: holdfast host list"
            )
        }
        (false, _) => format!("host {name} accepts instances again"),
    };
    session.output.done(&after, text)
}

async fn remove(session: &Session, host: &v1::Host, yes: bool) -> Result {
    if host.instances > 0 && !yes {
        let instances = count(host.instances as usize, "instance");
        confirm(
            &format!(
                "host {} has {instances}, which will be considered terminated",
                host.name
            ),
            &host.name,
        )?;
    }
    session.call(session.cluster.remove_host(host.id)).await?;
    let removed = Removed {
        host: host.id,
        name: host.name.clone(),
        removed: true,
    };
    let text = format!("host {} removed; its ID is never reused", host.name);
    session.output.done(&removed, text)
}

/// Formats a map as `NAME=VALUE` words.
pub fn pairs<T: Display>(map: &BTreeMap<String, T>) -> String {
    let pairs: Vec<String> = map
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    pairs.join(" ")
}

/// Renders the hosts. The DEVICES column appears only if a host has some, and SITE and STATUS AGE only if a host is
/// in a registered site.
fn table(output: &Output, hosts: &[v1::Host], sites: &[v1::SiteInfo]) -> String {
    let members = sites
        .iter()
        .flat_map(|site| site.hosts.iter().map(move |host| (host.id, (site, host))));
    let members: BTreeMap<_, _> = members.collect();
    let has_devices = hosts.iter().any(|host| !host.devices.is_empty());
    let rows = hosts.iter().map(|host| {
        let member = members.get(&host.id);
        let is_draining = host.leaving || member.is_some_and(|(site, _)| site.draining);
        let state = match (host.controllers, is_draining) {
            (0, _) => Text::styled("unreachable", Severity::Bad),
            (_, true) => Text::styled("draining", Severity::Warn),
            _ if !host.driver_errors.is_empty() => {
                let failing: Vec<&str> = host.driver_errors.keys().map(String::as_str).collect();
                Text::styled(format!("{} is down", failing.join(", ")), Severity::Bad)
            }
            (_, false) => Text::styled("ready", Severity::Good),
        };
        let mut row = vec![
            cell(host.id),
            cell(&host.name),
            state,
            cell(host.instances),
            cell(host.cpu_milli as f64 / 1000.0),
            cell(size(host.memory_bytes)),
        ];
        row.extend(has_devices.then(|| or_dash(&pairs(&host.devices))));
        if !members.is_empty() {
            row.push(or_dash(member.map_or("", |(site, _)| &site.name)));
            row.push(age(member.and_then(|(_, host)| host.status_age_ms)));
        }
        row.push(cell(pairs(&host.labels)));
        row
    });
    let mut header = vec![
        "HOST",
        "NAME",
        "STATE",
        "INSTANCES",
        "CPU",
        "MEMORY",
        "DEVICES",
        "SITE",
        "STATUS AGE",
        "LABELS",
    ];
    header.retain(|column| has_devices || *column != "DEVICES");
    header.retain(|column| !members.is_empty() || !["SITE", "STATUS AGE"].contains(column));
    output.table(&header, rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    fn hosts() -> Vec<v1::Host> {
        let host = |id, name: &str, controllers| v1::Host {
            id,
            name: name.to_owned(),
            controllers,
            cpu_milli: 8000,
            memory_bytes: 16 << 30,
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            ..Default::default()
        };
        vec![
            host(1, "a1", 3),
            host(2, "a2", 0),
            host(3, "twin", 3),
            host(4, "twin", 0),
            host(5, "1", 1),
        ]
    }

    #[test]
    fn finds_hosts_by_name_or_id() {
        let hosts = hosts();
        let found = |query: &str| find(&hosts, query).ok().map(|host| host.id);
        let query = [
            ("a1", Some(1)),
            ("2", Some(2)),
            ("1", Some(5)),
            ("twin", None),
            ("3", Some(3)),
            ("b", None),
        ];
        for (name, id) in query {
            assert_eq!(found(name), id, "{name}");
        }
    }

    #[test]
    fn table_shows_reachability() {
        let text = table(&Output::new(Format::Table), &hosts()[..2], &[]);
        assert_eq!(
            text,
            "HOST   NAME   STATE         INSTANCES   CPU   MEMORY     LABELS\n\
             1      a1     ready         0           8     16.0 GiB   zone=a\n\
             2      a2     unreachable   0           8     16.0 GiB   zone=a"
        );
        let mut hosts = hosts();
        hosts[0].devices.insert("gpu".to_owned(), 4);
        let text = table(&Output::new(Format::Table), &hosts, &[]);
        assert!(
            text.contains("DEVICES") && text.contains("gpu=4     zone=a"),
            "{text}"
        );
    }
}
