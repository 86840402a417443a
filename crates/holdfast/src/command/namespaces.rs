//! `holdfast namespace`: list, create, set, credentials, rate-limit, host-names, allow, move, delete.

mod allow;
mod credentials;
mod delete;
mod host_names;
mod rate_limit;

use super::Session;
use super::partitions::slots;
use crate::args::{bytes, duration};
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, json, size, time};
use clap::Subcommand;
use holdfast_client::v1::move_slots_request::Operation;
use holdfast_client::{NewNamespace, PartitionId, v1};
use serde::Serialize;
use serde_json::Value;
use std::time::Duration;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast namespace                                    list namespaces
  holdfast namespace create team-a --quota 1GiB
  holdfast namespace set team-a --retain-revisions 10000 --retain 30m
  holdfast namespace credentials team-a --dir team-a    a certificate for its etcd clients
  holdfast namespace delete team-a                      delete it with all its keys

An etcd request goes to the namespace of its port, else to that in its metadata `holdfast-namespace`, else to that of its
certificate, else to `default`.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Namespaces>,
}

#[derive(Subcommand, Debug)]
pub enum Namespaces {
    /// List namespaces with their revisions and sizes
    #[command(after_help = "\
Examples:
  holdfast namespace list
  holdfast namespace list -o json")]
    List,
    /// Create a namespace; fails if it exists
    #[command(after_help = "\
Examples:
  holdfast namespace create team-a
  holdfast namespace create team-a --quota 1GiB --retain 30m")]
    Create {
        /// Namespace name
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a namespace's settings; omitted settings are unchanged
    #[command(after_help = "\
Examples:
  holdfast namespace set team-a --quota 2GiB
  holdfast namespace set team-a --client-port 3001
  holdfast namespace set team-a --retain-revisions 10000 --retain 30m")]
    Set {
        /// Namespace name
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Port on which every controller sends etcd requests to this namespace; 0 removes it
        #[arg(long, value_name = "PORT")]
        client_port: Option<u16>,
    },
    /// Write a client certificate that selects a namespace and allows only its keys
    Credentials(credentials::Args),
    /// List, set or remove request rate limits
    RateLimit(rate_limit::Args),
    /// Show or change the host names that a namespace's services may claim
    HostNames(host_names::Args),
    /// Show or change the sites and the options of Pods that a namespace's services may use
    Allow(allow::Args),
    /// Move a namespace to another partition, or to one of its own, without downtime
    #[command(after_help = "\
Examples:
  holdfast namespace move team-a              give it a new partition
  holdfast namespace move team-a --to 2
  holdfast namespace move team-a --dry-run    list the namespaces that share its slot and move with it")]
    Move {
        /// Namespace name, or NAMESPACE/SERVICE for a service
        name: String,
        /// ID of the target partition [default: a new one]
        #[arg(long)]
        to: Option<PartitionId>,
        #[command(flatten)]
        options: slots::MoveOptions,
    },
    /// Delete a namespace with its keys, history, leases and sessions
    #[command(after_help = "\
Examples:
  holdfast namespace delete team-a          prompts for confirmation
  holdfast namespace delete team-a --yes    for scripts

Its watches end, requests to it are rejected immediately, and its name can be reused. To recover it from an earlier
snapshot set: holdfast restore --namespace team-a --as team-b")]
    Delete {
        /// Namespace name
        name: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Settings of a namespace.
#[derive(clap::Args, Debug, Clone)]
pub struct Settings {
    /// Maximum size of its keys and values, such as 512MiB; 0 selects the default, 8GiB
    #[arg(long, value_parser = bytes)]
    quota: Option<u64>,
    /// Number of revisions that automatic compaction keeps; 0 selects the default, 1000000
    #[arg(long)]
    retain_revisions: Option<i64>,
    /// Age of the history that automatic compaction keeps, such as 30m; 0 selects the default, 1h
    #[arg(long, value_parser = duration)]
    retain: Option<Duration>,
}

#[derive(Serialize)]
struct List {
    namespaces: Vec<Value>,
}

/// A namespace in JSON. The usage of an unavailable one is null.
pub(super) fn to_json(namespace: &v1::Namespace) -> Value {
    let mut value = json(namespace);
    if !namespace.unavailable.is_empty() {
        for key in [
            "keys",
            "revision",
            "compact_revision",
            "live_bytes",
            "total_bytes",
        ] {
            value[key] = Value::Null;
        }
    }
    value
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    match args.command.unwrap_or(Namespaces::List) {
        Namespaces::List => {
            let namespaces = session.call(session.cluster.namespaces()).await?;
            let list = List {
                namespaces: namespaces.iter().map(to_json).collect(),
            };
            session.output.show(&list, |output| table(output, &namespaces))
        }
        Namespaces::Create { name, settings } => {
            let mut new = settings.apply_to(NewNamespace::named(name));
            new.create_only = true;
            put(&session, new, "created").await
        }
        Namespaces::Allow(args) => allow::run(&session, args).await,
        Namespaces::HostNames(args) => host_names::run(&session, args).await,
        Namespaces::Credentials(args) => credentials::run(&session, args).await,
        Namespaces::Set {
            name,
            settings,
            client_port,
        } => {
            let all = session.call(session.cluster.namespaces()).await?;
            let Some(old) = all.into_iter().find(|old| old.name == name) else {
                return Err(Failure::failed(format!("namespace {name:?} does not exist"))
                    .with_hint(format!("create it: holdfast namespace create {name}")));
            };
            if let Some(port) = client_port {
                session
                    .call(session.cluster.set_namespace_port(&name, port))
                    .await?;
            }
            let now = NewNamespace {
                name: old.name,
                quota_bytes: old.quota_bytes,
                retain_revisions: old.retain_revisions,
                retain_ms: old.retain_ms,
                create_only: false,
            };
            put(&session, settings.apply_to(now), "updated").await
        }
        Namespaces::RateLimit(args) => rate_limit::run(&session, args).await,
        Namespaces::Move { name, to, options } => {
            let to = to.map(|partition| partition.0);
            slots::start(
                &session,
                Operation::Namespace(v1::MoveNamespace { name, to }),
                options,
            )
            .await
        }
        Namespaces::Delete { name, yes } => delete::run(&session, &name, yes).await,
    }
}

impl Settings {
    fn apply_to(&self, base: NewNamespace) -> NewNamespace {
        NewNamespace {
            quota_bytes: self.quota.unwrap_or(base.quota_bytes),
            retain_revisions: self.retain_revisions.unwrap_or(base.retain_revisions),
            retain_ms: self
                .retain
                .map_or(base.retain_ms, |retain| retain.as_millis() as u64),
            ..base
        }
    }
}

async fn put(session: &Session, new: NewNamespace, what: &str) -> Result {
    let done = session.call(session.cluster.put_namespace(new)).await?;
    let mut text = format!("namespace {} {what} in partition {}", done.name, done.partition);
    if !done.client_addresses.is_empty() {
        text += &format!("\nits etcd endpoints: {}", done.client_addresses.join(","));
    }
    session.output.done(&to_json(&done), text)
}

fn table(output: &Output, namespaces: &[v1::Namespace]) -> String {
    let has_reasons = namespaces
        .iter()
        .any(|namespace| !namespace.unavailable.is_empty());
    let has_ports = namespaces.iter().any(|namespace| namespace.client_port != 0);
    let rows = namespaces.iter().map(|namespace| {
        let usage = |known: Text| {
            if namespace.unavailable.is_empty() {
                known
            } else {
                Text::styled("unknown", Severity::Warn)
            }
        };
        let mut row = vec![
            cell(namespace.id),
            cell(&namespace.name),
            cell(namespace.partition),
            usage(cell(namespace.keys)),
            if namespace.restoring {
                cell("restoring")
            } else {
                usage(cell(namespace.revision))
            },
            usage(cell(namespace.compact_revision)),
            usage(cell(size(namespace.live_bytes))),
            usage(cell(size(namespace.total_bytes))),
            cell(if namespace.quota_bytes == 0 {
                "default".to_owned()
            } else {
                size(namespace.quota_bytes)
            }),
            cell(if namespace.retain_ms == 0 {
                "default".to_owned()
            } else {
                time(namespace.retain_ms)
            }),
        ];
        row.extend(has_ports.then(|| match namespace.client_port {
            0 => cell("-"),
            port => cell(port),
        }));
        row.extend(has_reasons.then(|| cell(&namespace.unavailable)));
        row
    });
    let mut header = vec![
        "ID",
        "NAME",
        "PARTITION",
        "KEYS",
        "REVISION",
        "COMPACTED",
        "LIVE",
        "WITH HISTORY",
        "QUOTA",
        "RETAIN",
    ];
    header.extend(has_ports.then_some("PORT"));
    header.extend(has_reasons.then_some("REASON"));
    output.table(&header, rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_settings_are_unchanged() {
        let base = NewNamespace {
            quota_bytes: 5,
            retain_revisions: 6,
            retain_ms: 7,
            ..NewNamespace::named("a")
        };
        let settings = Settings {
            quota: None,
            retain_revisions: Some(9),
            retain: None,
        };
        assert_eq!(
            settings.apply_to(base.clone()),
            NewNamespace {
                retain_revisions: 9,
                ..base
            }
        );
    }
}
