//! `holdfast guard policy`, and `guard freeze`, which sets a policy that is named after its scope.

use super::positive_duration;
use crate::command::confirm::confirm;
use crate::command::service::show::find;
use crate::command::service::warnings::excluded_caller;
use crate::command::{Session, now_ms};
use crate::failure::{Failure, Result, override_hint};
use crate::output::{Output, Severity, Text, cell, count, date, print};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

const LIST_HINT: &str = "list the policies with: holdfast guard policy list";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast guard policy                            list policies
  holdfast guard policy example > production.toml
  holdfast guard policy set -f production.toml")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create or replace policies from a file, and wait until their services enforce them
    #[command(after_help = "\
Examples:
  holdfast guard policy set -f production.toml

To try a policy out, set `audit_only = true` in it and read `holdfast audit`.")]
    Set {
        /// Policy file in TOML, YAML or JSON, or - for standard input; YAML may define several policies
        #[arg(short, long)]
        file: PathBuf,
    },
    /// Print a policy file with its keys documented
    #[command(after_help = "\
Examples:
  holdfast guard policy example > production.toml")]
    Example,
    /// List policies with their rules
    #[command(after_help = "\
Examples:
  holdfast guard policy list")]
    List,
    /// Print a policy as a file that can be set
    #[command(after_help = "\
Examples:
  holdfast guard policy get production > production.toml")]
    Get {
        /// Name of the policy
        name: String,
    },
    /// Delete a policy
    #[command(after_help = "\
Examples:
  holdfast guard policy delete production         prompts for confirmation
  holdfast guard policy delete production --yes   for scripts")]
    Delete {
        /// Name of the policy
        name: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The services to which a freeze applies.
#[derive(clap::Args, Debug)]
pub struct Scope {
    /// One service, as NAME or NAMESPACE/NAME [default: all]
    service: Option<ServiceName>,
    /// All services of this namespace
    #[arg(short, long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast guard freeze --reason INC-1234                all services, until `guard unfreeze`
  holdfast guard freeze --namespace prod --reason launch --until 2030-01-02T06:00
  holdfast guard freeze cache --reason migration --for 2h

Failovers, rollbacks and the replacement of failed instances continue. The freeze is a cluster policy named freeze,
freeze.NAMESPACE or freeze.NAMESPACE.SERVICE. For recurring freezes, use `holdfast guard policy set`.")]
pub struct Freeze {
    #[command(flatten)]
    scope: Scope,
    /// Shown in denials
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// End the freeze after this time
    #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
    length: Option<Duration>,
    /// End the freeze at this time, in UTC unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = spec::units::timestamp, conflicts_with = "length")]
    until: Option<u64>,
}

#[derive(Serialize)]
struct List {
    policies: Vec<v1::GuardPolicy>,
}

#[derive(Serialize)]
struct Done<'a> {
    name: &'a str,
    done: &'static str,
    /// Number of services that have confirmed the change.
    services: u32,
}

/// Runs `guard policy`.
pub async fn run(session: &Session, args: &Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command.as_ref().unwrap_or(&Command::List) {
        Command::Example => print(spec::policy::EXAMPLE.trim_end()),
        Command::Set { file } => {
            let hint = "`holdfast guard policy example` prints a policy file";
            for policy in spec::policy::load(file).map_err(|error| Failure::from(error).with_hint(hint))? {
                let mode = if policy.audit_only { "audited" } else { "enforced" };
                if let Some(caller) = excluded_caller(session, &policy).await {
                    eprintln!(
                        "warning: policy {}: `allow` does not include you ({caller}), so the guard will deny your \
                         changes to its services; {}",
                        policy.name,
                        override_hint("SERVICE")
                    );
                }
                put(session, &policy, &format!("policy {} is {mode}", policy.name)).await?;
            }
            Ok(())
        }
        Command::List => {
            let policies = session.call(cluster.guard_policies()).await?;
            let text = table(output, &policies, true);
            output.show(&List { policies }, |_| text)
        }
        Command::Get { name } => {
            let policy = require(session, name).await?;
            let text = spec::policy::to_toml(&policy)
                .map_err(|error| Failure::failed(format!("cannot format policy {name} as TOML: {error}")))?;
            output.done(&policy, text.trim_end())
        }
        Command::Delete { name, yes } => {
            require(session, name).await?;
            if !yes {
                confirm(
                    &format!("policy {name} will no longer protect its services"),
                    name,
                )?;
            }
            delete(session, name, format!("policy {name} deleted")).await
        }
    }
}

async fn get(session: &Session, name: &str) -> Result<Option<v1::GuardPolicy>> {
    let policies = session.call(session.cluster.guard_policies()).await?;
    Ok(policies.into_iter().find(|policy| policy.name == name))
}

async fn require(session: &Session, name: &str) -> Result<v1::GuardPolicy> {
    let not_found = || Failure::failed(format!("policy {name} not found")).with_hint(LIST_HINT);
    get(session, name).await?.ok_or_else(not_found)
}

async fn put(session: &Session, policy: &v1::GuardPolicy, what: &str) -> Result {
    let services = session
        .call(session.cluster.put_guard_policy(policy.clone()))
        .await?
        .services;
    let done = Done {
        name: &policy.name,
        done: "set",
        services,
    };
    session.output.done(
        &done,
        format!("{what}; confirmed by {}", count(services as usize, "service")),
    )
}

async fn delete(session: &Session, name: &str, text: String) -> Result {
    let services = session
        .call(session.cluster.delete_guard_policy(name))
        .await?
        .services;
    let done = Done {
        name,
        done: "deleted",
        services,
    };
    session.output.done(&done, text)
}

impl Scope {
    /// Returns the policy of this scope without any rule, and the scope in words.
    fn policy(&self) -> (v1::GuardPolicy, String) {
        let (namespaces, services, text) = match (&self.service, &self.namespace) {
            (Some(service), _) => (
                vec![service.namespace.clone()],
                vec![service.name.clone()],
                format!("service {service}"),
            ),
            (None, Some(name)) => (vec![name.clone()], Vec::new(), format!("namespace {name}")),
            (None, None) => (Vec::new(), Vec::new(), "the cluster".to_owned()),
        };
        let policy = v1::GuardPolicy {
            name: [&["freeze".to_owned()], &namespaces[..], &services[..]]
                .concat()
                .join("."),
            namespaces,
            services,
            ..Default::default()
        };
        (policy, text)
    }
}

/// Returns whether the policy of a scope exists. Fails if a policy of that name does anything but freeze the scope.
async fn is_frozen(session: &Session, scope: &v1::GuardPolicy) -> Result<bool> {
    let Some(mut existing) = get(session, &scope.name).await? else {
        return Ok(false);
    };
    existing.freezes.clear();
    if existing == *scope {
        Ok(true)
    } else {
        let text = format!(
            "policy {} has other rules or another scope; nothing was changed",
            scope.name
        );
        Err(Failure::failed(text).with_hint(LIST_HINT))
    }
}

/// Runs `guard freeze`.
pub async fn freeze(session: &Session, args: &Freeze) -> Result {
    let until = args
        .length
        .map(|length| now_ms() + length.as_millis() as u64)
        .or(args.until);
    if let Some(until) = args.until.filter(|until| *until <= now_ms()) {
        return Err(Failure::usage(format!(
            "--until is in the past: {} UTC",
            date(until)
        )));
    }
    // A misspelt name would freeze nothing.
    if let Some(service) = &args.scope.service {
        find(session, service).await?;
    }
    if let Some(name) = args
        .scope
        .namespace
        .as_ref()
        .filter(|_| args.scope.service.is_none())
    {
        let namespaces = session.call(session.cluster.namespaces()).await?;
        if !namespaces.iter().any(|namespace| namespace.name == *name) {
            return Err(Failure::failed(format!("namespace {name} not found"))
                .with_hint("list them with: holdfast namespace"));
        }
    }
    let (mut policy, scope) = args.scope.policy();
    is_frozen(session, &policy).await?;
    policy.freezes.push(v1::Freeze {
        reason: args.reason.clone(),
        until_wall_ms: until.unwrap_or(0),
        ..Default::default()
    });
    let end = until.map_or_else(
        || "it is unfrozen".to_owned(),
        |until| format!("{} UTC", date(until)),
    );
    put(session, &policy, &format!("{scope} is frozen until {end}")).await
}

/// Runs `guard unfreeze`.
pub async fn unfreeze(session: &Session, scope: &Scope) -> Result {
    let (policy, scope) = scope.policy();
    if !is_frozen(session, &policy).await? {
        return Err(Failure::failed(format!("{scope} has no freeze of its own")).with_hint(LIST_HINT));
    }
    delete(session, &policy.name, format!("the freeze of {scope} is lifted")).await
}

/// Renders policies, with a row for each rule.
pub fn table(output: &Output, policies: &[v1::GuardPolicy], has_scope: bool) -> String {
    let patterns = |list: &[String]| {
        cell(if list.is_empty() {
            "*".to_owned()
        } else {
            list.join(" ")
        })
    };
    let mut rows = Vec::new();
    for policy in policies {
        let mut head = vec![
            cell(if policy.name.is_empty() {
                "(service file)"
            } else {
                &policy.name
            }),
            if policy.audit_only {
                Text::styled("audit only", Severity::Warn)
            } else {
                cell("enforced")
            },
        ];
        if has_scope {
            head.extend([patterns(&policy.namespaces), patterns(&policy.services)]);
        }
        let mut rules = spec::policy::rules(policy);
        rules.extend(rules.is_empty().then(|| "-".to_owned()));
        for rule in rules {
            rows.push([&head[..], &[cell(rule)]].concat());
            head.fill(cell(""));
        }
    }
    let scope: &[&str] = if has_scope {
        &["NAMESPACES", "SERVICES"]
    } else {
        &[]
    };
    output.table(&[&["POLICY", "MODE"], scope, &["RULES"]].concat(), rows)
}
