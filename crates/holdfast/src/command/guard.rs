//! `holdfast guard`: the guard's state in a service, dry runs and overrides. Module `policy` has the cluster policies.

mod policy;

use super::Session;
use super::service::display::or_dash;
use super::service::names::{InstanceRef, list_hint};
use super::service::show::with_service_hint;
use crate::args::duration;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date, one_line};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use std::time::Duration;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast guard policy set -f production.toml
  holdfast guard status cache
  holdfast guard check cache restart
  holdfast guard freeze --reason INC-1234 --for 2h

The guard decides on voluntary changes. A change must pass the table `guard` of the service's file, which
`holdfast service example --sites` shows, and every cluster policy that applies to the service.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Set, list or delete the cluster's policies
    Policy(policy::Args),
    /// Deny all voluntary changes to a service, a namespace or the cluster
    Freeze(policy::Freeze),
    /// End a freeze that `guard freeze` began
    #[command(after_help = "\
Examples:
  holdfast guard unfreeze
  holdfast guard unfreeze team-a/cache")]
    Unfreeze(policy::Scope),
    /// Show a service's policies, budgets, permits and overrides
    #[command(after_help = "\
Examples:
  holdfast guard status cache")]
    Status(Target),
    /// Show the decision that an action would get now, without changing anything
    Check(Check),
    /// Let changes continue after the blast-radius limit has halted them, and clear the count of the rate limit
    #[command(after_help = "\
Examples:
  holdfast guard status cache   find out why they were halted
  holdfast guard reset cache")]
    Reset(Target),
    /// Request, approve or revoke a temporary exemption from the guard
    #[command(after_help = "\
Examples:
  holdfast guard override request cache --reason INC-1234
  holdfast guard override approve cache 1   as another principal")]
    Override {
        #[command(subcommand)]
        command: Override,
    },
}

#[derive(Subcommand, Debug)]
pub enum Override {
    /// Request an exemption, which has no effect until another principal approves it
    #[command(after_help = "\
Examples:
  holdfast guard override request cache --reason INC-1234
  holdfast guard override request cache --reason INC-1234 --subject token:deploy --ttl 15m --lift-budgets")]
    Request {
        #[command(flatten)]
        target: Target,
        /// Why it is needed
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Who is exempted, such as user:NAME or token:NAME [default: you]
        #[arg(long, value_parser = subject)]
        subject: Option<String>,
        /// Time from now until it expires, at most 24h
        #[arg(long, default_value = "1h", value_parser = positive_duration)]
        ttl: Duration,
        /// Also lift the limits on unavailable instances
        #[arg(long)]
        lift_budgets: bool,
    },
    /// Approve an override that neither you requested nor exempts you
    #[command(after_help = "\
Examples:
  holdfast guard status cache   read the request first
  holdfast guard override approve cache 1

Where callers need no credentials, an anonymous caller may approve its own request.")]
    Approve(OverrideId),
    /// End an override early
    #[command(after_help = "\
Examples:
  holdfast guard override revoke cache 1")]
    Revoke(OverrideId),
}

/// Identifies a service.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
}

/// Identifies an override.
#[derive(clap::Args, Debug)]
pub struct OverrideId {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Override ID, from `holdfast guard status`
    id: u64,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast guard check cache update
  holdfast guard check cache evict --instance redis-0-1 --as kubernetes:alice

Exit status: 0 the action is allowed; 1 it is denied.")]
pub struct Check {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// The kind of change
    #[arg(value_parser = spec::action::ALL)]
    action: String,
    /// Also check whether the instance with this ID or name would get a permit
    #[arg(long)]
    instance: Option<InstanceRef>,
    /// Check for this initiator, such as user:NAME, token:NAME or kubernetes:NAME [default: you]
    #[arg(long = "as", value_name = "SUBJECT", value_parser = subject)]
    subject: Option<String>,
    /// A group of that initiator; may be repeated
    #[arg(long = "group", value_name = "NAME", requires = "subject")]
    groups: Vec<String>,
    /// The class of that initiator [default: the usual one for such a subject]
    #[arg(long, requires = "subject", value_parser = spec::class::ALL)]
    class: Option<String>,
}

#[derive(Serialize)]
struct Done<'a> {
    namespace: &'a str,
    name: &'a str,
    done: &'static str,
    /// The ID of the override.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    revision: i64,
}

/// The API takes 0 for "the default", or for "indefinitely".
fn positive_duration(text: &str) -> std::result::Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("must be greater than 0".to_owned()),
        time => Ok(time),
    }
}

/// Accepts only what can name an initiator. An override for anything else would exempt no one.
fn subject(text: &str) -> std::result::Result<String, &'static str> {
    types::id::check_subject(text).map(|()| text.to_owned())
}

/// Awaits a request about a service.
async fn call<T>(
    session: &Session,
    service: &ServiceName,
    request: impl Future<Output = std::result::Result<T, holdfast_client::Error>>,
) -> Result<T> {
    let hint = format!("for details: holdfast guard status {service}");
    with_service_hint(session, service, session.call(request).await, hint).await
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let (session, cluster) = (&session, &session.cluster);
    let (service, response, done, id) = match &args.command {
        Command::Policy(args) => return policy::run(session, args).await,
        Command::Freeze(args) => return policy::freeze(session, args).await,
        Command::Unfreeze(scope) => return policy::unfreeze(session, scope).await,
        Command::Check(args) => return check(session, args).await,
        Command::Status(Target { service }) => {
            let status = call(session, service, cluster.guard_status(service)).await?;
            return session
                .output
                .show(&status, |output| status_tables(output, service, &status));
        }
        Command::Reset(Target { service }) => (
            service,
            call(session, service, cluster.reset_guard(service)).await?,
            "reset",
            None,
        ),
        Command::Override { command } => match command {
            Override::Request {
                target: Target { service },
                reason,
                subject,
                ttl,
                lift_budgets,
            } => {
                let request = v1::RequestOverrideRequest {
                    namespace: service.namespace.clone(),
                    name: service.name.clone(),
                    subject: subject.clone().unwrap_or_default(),
                    reason: reason.clone(),
                    ttl_ms: ttl.as_millis() as u64,
                    lifts_budgets: *lift_budgets,
                };
                let response = call(session, service, cluster.request_override(request)).await?;
                let id = Some(response.id);
                (service, response, "requested", id)
            }
            Override::Approve(OverrideId { service, id }) => {
                let response = call(session, service, cluster.approve_override(service, *id)).await?;
                (service, response, "approved", Some(*id))
            }
            Override::Revoke(OverrideId { service, id }) => {
                let response = call(session, service, cluster.revoke_override(service, *id)).await?;
                (service, response, "revoked", Some(*id))
            }
        },
    };
    let text = match (id, done) {
        (None, _) => format!("the guard of service {service} is reset; its changes are not halted"),
        (Some(id), "requested") => format!(
            "override {id} requested; another principal must run: holdfast guard override approve {service} {id}"
        ),
        (Some(id), _) => format!("override {id} of service {service} {done}"),
    };
    let done = Done {
        namespace: &service.namespace,
        name: &service.name,
        done,
        id,
        revision: response.revision,
    };
    session.output.done(&done, text)
}

async fn check(session: &Session, args: &Check) -> Result {
    let service = &args.service;
    let request = v1::GuardCheckRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        action: args.action.clone(),
        instance: match &args.instance {
            Some(instance) => instance.resolve(session, service).await?,
            None => 0,
        },
        subject: args.subject.clone().unwrap_or_default(),
        groups: args.groups.clone(),
        class: args.class.clone().unwrap_or_default(),
    };
    let response = session.call(session.cluster.check_guard(request)).await;
    let decision = with_service_hint(session, service, response, list_hint(service)).await?;
    let message = one_line(&decision.message);
    match (decision.allowed, decision.rule.is_empty()) {
        (true, true) => session.output.done(&decision, "allowed"),
        (true, false) => session
            .output
            .done(&decision, format!("allowed\nnote: {message}")),
        (false, _) => {
            session.output.done(&decision, "denied")?;
            Err(Failure::failed(message).with_hint(format!("for details: holdfast guard status {service}")))
        }
    }
}

fn status_tables(output: &Output, service: &ServiceName, status: &v1::GuardStatus) -> String {
    let mut parts = Vec::new();
    if !status.halted.is_empty() {
        let reason = one_line(&status.halted);
        parts.push(format!(
            "changes are halted: {reason}\ncontinue with: holdfast guard reset {service}"
        ));
    }
    parts.push(if status.policies.is_empty() {
        format!("no guard policy applies to service {service}")
    } else {
        policy::table(output, &status.policies, false)
    });
    let budgets = status.budgets.iter().map(|budget| {
        let is_spent = budget.limit.is_some_and(|limit| budget.disrupted >= limit);
        vec![
            cell(&budget.scope),
            cell(budget.instances),
            Text::styled(
                budget.disrupted,
                if is_spent { Severity::Warn } else { Severity::Plain },
            ),
            or_dash(&budget.limit.map(|limit| limit.to_string()).unwrap_or_default()),
        ]
    });
    let permits = status.permits.iter().map(|(instance, permit)| {
        vec![
            cell(instance),
            cell(permit.incarnation),
            cell(&permit.action),
            or_dash(&permit.principal),
        ]
    });
    let overrides = status.overrides.iter().map(|exemption| {
        vec![
            cell(exemption.id),
            cell(&exemption.subject),
            cell(&exemption.requested_by),
            or_dash(&exemption.approved_by),
            cell(date(exemption.expires_wall_ms)),
            cell(if exemption.lifts_budgets { "lifted" } else { "kept" }),
            cell(&exemption.reason),
        ]
    });
    let tables: [(&[&str], Vec<Vec<Text>>); 3] = [
        (&["SCOPE", "INSTANCES", "DISRUPTED", "LIMIT"], budgets.collect()),
        (&["PERMIT FOR", "INCARNATION", "ACTION", "BY"], permits.collect()),
        (
            &[
                "OVERRIDE",
                "SUBJECT",
                "REQUESTED BY",
                "APPROVED BY",
                "EXPIRES",
                "BUDGETS",
                "REASON",
            ],
            overrides.collect(),
        ),
    ];
    let tables = tables.into_iter().filter(|(_, rows)| !rows.is_empty());
    parts.extend(tables.map(|(header, rows)| output.table(header, rows)));
    parts.join("\n\n")
}
