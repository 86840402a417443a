//! `holdfast instance`: list, describe, exec, offline, online, replace, remove.

mod exec;

use super::Session;
use super::force::Force;
use super::service::display::state;
use super::service::hosts::HostNames;
use super::service::names::{InstanceRef, list_hint, name};
use super::service::show::{find, with_service_hint};
use super::service::table;
use super::site::view::ServiceSites;
use crate::failure::Result;
use crate::output::{Output, cell, count, date, size, time};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast instance list web
  holdfast instance offline web 7            stop it, keeping its ordinal, host and data
  holdfast instance replace web 7            replace it with a new instance
  holdfast instance remove web 7             remove it and scale down by one

In a service with components, an instance also has a name, such as redis-0-1: its component, shard and ordinal.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// List the instances of a service
    #[command(after_help = "\
Examples:
  holdfast instance list web
  holdfast instance list team-a/web -o json | jq '.instances[].addresses'")]
    List {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Show an instance and its events
    #[command(after_help = "\
Examples:
  holdfast instance describe web 7")]
    Describe(Target),
    /// Run a command with an instance's environment and user, inside its container or Pod if it has one
    #[command(after_help = "\
Examples:
  holdfast instance exec web 7 -- env
  holdfast instance exec web -t -- sh
  holdfast instance exec db --role primary -i -- sh -c 'cat >$HOLDFAST_DATA/note' <note

The exit status is the command's. The command is killed if this process ends first.")]
    Exec(exec::Exec),
    /// Stop an instance, keeping its ordinal, host, ports and data
    #[command(after_help = "\
Examples:
  holdfast instance offline web 7
  holdfast instance online web 7             start it again")]
    Offline(Target),
    /// Start an instance that is offline or has failed permanently
    #[command(after_help = "\
Examples:
  holdfast instance online web 7")]
    Online(Target),
    /// Replace an instance by a new one with the same ordinal and no data; its volume is retained
    #[command(after_help = "\
Examples:
  holdfast instance replace web 7")]
    Replace {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        force: Force,
    },
    /// Remove an instance and scale the service down by one; its volume is retained
    #[command(after_help = "\
Examples:
  holdfast instance remove web 7
  holdfast service scale web auto            return to the specified number of instances

This is `service scale` to one fewer, with a choice of instance. An autoscaled service continues to follow its load,
so it may add an instance again, and it never has fewer than `instances.min`. To shrink a component, use
`service scale`.")]
    Remove {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        force: Force,
    },
}

/// Identifies an instance.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Instance ID or name, from `holdfast instance list`
    instance: InstanceRef,
}

#[derive(Serialize)]
struct List {
    instances: Vec<v1::Instance>,
}

#[derive(Serialize)]
struct Description {
    instance: v1::Instance,
    /// `None` unless it is running and its agent has measured it.
    usage: Option<v1::InstanceUsage>,
    events: Vec<v1::Event>,
}

#[derive(Serialize)]
struct Done {
    instance: u64,
    done: &'static str,
    revision: i64,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    match args.command {
        Command::List { service } => {
            let view = find(&session, &service).await?;
            let sites = ServiceSites::fetch(&session, &view).await;
            let hosts = HostNames::fetch(&session).await;
            let mut tables = vec![table::instances(&session.output, &view, &sites, &hosts)];
            tables.extend(sites.table(&session.output));
            let list = List {
                instances: view.instances,
            };
            sites.show(&session.output, &list, |_| tables.join("\n\n"))
        }
        Command::Describe(target) => describe(&session, &target).await,
        Command::Exec(args) => exec::run(&session, args).await,
        Command::Offline(target) => {
            let text = "is stopping; its ordinal, host and data are kept";
            set_desired(
                &session,
                &target,
                v1::Wish::Offline,
                "offline",
                text,
                &Force::default(),
            )
            .await
        }
        Command::Online(target) => {
            set_desired(
                &session,
                &target,
                v1::Wish::Same,
                "online",
                "is starting",
                &Force::default(),
            )
            .await
        }
        Command::Replace { target, force } => {
            let text = "is being replaced; its data is retained";
            set_desired(&session, &target, v1::Wish::Gone, "replaced", text, &force).await
        }
        Command::Remove { target, force } => remove(&session, &target, &force).await,
    }
}

async fn remove(session: &Session, target: &Target, force: &Force) -> Result {
    let service = &target.service;
    let instance = target.instance.resolve(session, service).await?;
    let response = force
        .call(session, async |cluster| {
            cluster.remove_instance(service, instance).await
        })
        .await;
    let response = with_service_hint(session, service, response, list_hint(service)).await?;
    let remaining = count(response.id as usize, "instance");
    let done = Done {
        instance,
        done: "removed",
        revision: response.revision,
    };
    let text = format!(
        "instance {instance} is being removed; service {service} scales to {remaining}, and the data is retained"
    );
    session.output.done(&done, text)
}

async fn set_desired(
    session: &Session,
    target: &Target,
    intent: v1::Wish,
    done: &'static str,
    text: &str,
    force: &Force,
) -> Result {
    let service = &target.service;
    let instance = target.instance.resolve(session, service).await?;
    let response = force
        .call(session, async |cluster| {
            cluster.set_instance_state(service, instance, intent).await
        })
        .await;
    let response = with_service_hint(session, service, response, list_hint(service)).await?;
    let done = Done {
        instance,
        done,
        revision: response.revision,
    };
    session.output.done(&done, format!("instance {instance} {text}"))
}

async fn describe(session: &Session, target: &Target) -> Result {
    let view = find(session, &target.service).await?;
    let instance = target.instance.select(&target.service, &view.instances)?.clone();
    let has_sites = !ServiceSites::fetch(session, &view).await.is_empty();
    let events = view
        .events
        .into_iter()
        .filter(|event| event.instance == instance.id)
        .collect();
    // The description is useful without the measurements.
    let measured = session.call(session.cluster.usage(&target.service)).await.ok();
    let usage = measured.and_then(|mut measured| measured.instances.remove(&instance.id));
    let hosts = HostNames::fetch(session).await;
    let shown = Description {
        instance,
        usage,
        events,
    };
    session.output.show(&shown, |output| {
        text(output, &shown, &hosts, has_sites, view.now_ms)
    })
}

fn text(output: &Output, shown: &Description, hosts: &HostNames, has_sites: bool, now_ms: u64) -> String {
    let instance = &shown.instance;
    let mut rows = vec![
        vec![cell("id"), cell(instance.id)],
        vec![cell("ordinal"), cell(instance.ordinal)],
        vec![cell("state"), state(instance)],
        vec![
            cell("since"),
            cell(time(now_ms.saturating_sub(instance.since_ms))),
        ],
        vec![cell("version"), cell(instance.version)],
        vec![cell("incarnation"), cell(instance.incarnation)],
        vec![cell("host"), cell(hosts.of(instance.host))],
    ];
    rows.extend(name(instance).map(|name| vec![cell("name"), cell(name)]));
    if !instance.role.is_empty() {
        rows.push(vec![cell("role"), cell(&instance.role)]);
    }
    for (name, value) in [("site", &instance.site), ("node", &instance.node)] {
        rows.extend((has_sites && !value.is_empty()).then(|| vec![cell(name), cell(value)]));
    }
    if let Some(usage) = &shown.usage {
        rows.push(vec![cell("cpu"), cell(usage.cpu_milli as f64 / 1000.0)]);
        rows.push(vec![cell("memory"), cell(size(usage.memory_bytes))]);
    }
    if let Some(permit) = &instance.permit {
        rows.push(vec![
            cell("permit"),
            cell(format!("{} by {}", permit.action, permit.principal)),
        ]);
    }
    if instance.ran {
        let directory = if instance.volume == 0 {
            instance.id
        } else {
            instance.volume
        };
        rows.push(vec![
            cell("volume"),
            cell(format!("{}-{directory}", instance.host)),
        ]);
    }
    let listens = instance
        .addresses
        .iter()
        .map(|(name, at)| vec![cell(format!("port {name}")), cell(at)]);
    rows.extend(listens);
    let note = table::note(instance);
    if !note.is_empty() {
        rows.push(vec![cell("note"), cell(note)]);
    }
    let details = output.table(&["INSTANCE", ""], rows);
    if shown.events.is_empty() {
        return details;
    }
    let events = shown
        .events
        .iter()
        .map(|event| vec![cell(date(event.wall_ms)), cell(table::describe_event(event))]);
    format!(
        "{details}\n\n{}",
        output.table(&["TIME", "EVENT"], events.collect())
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn describe_shows_addresses_and_events() {
        let instance = v1::Instance {
            id: 7,
            incarnation: 3,
            state: v1::InstanceState::InstanceReady.into(),
            addresses: [("http".to_owned(), "10.0.0.2:4711".to_owned())].into(),
            ..Default::default()
        };
        let event = v1::Event {
            instance: 7,
            to: "ready".to_owned(),
            ..Default::default()
        };
        let shown = Description {
            instance,
            events: vec![event],
            usage: None,
        };
        let text = text(
            &Output::new(Format::Table),
            &shown,
            &HostNames::default(),
            false,
            0,
        );
        for part in [
            "incarnation   3",
            "host          -",
            "port http     10.0.0.2:4711",
            "instance 7 ready",
        ] {
            assert!(text.contains(part), "{part:?} is missing in\n{text}");
        }
    }
}
