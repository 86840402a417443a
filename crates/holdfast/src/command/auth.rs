//! `holdfast auth`: the caller's identity, enforcement, bindings and revoked certificates.

mod role;
mod token;

use super::{Session, now_ms};
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date, time};
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use holdfast_client::v1;
use serde_json::json;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast auth whoami
  holdfast auth bind user:ann operator -n team-a
  holdfast auth token create ci --role operator -n team-a
  holdfast auth can-i apply services web -n team-a

The users and roles of the etcd API are separate: manage them with `etcdctl user` and `etcdctl role`.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show the caller's principal, groups and roles
    #[command(after_help = "\
Examples:
  holdfast auth whoami
  holdfast auth whoami --token-file ci.token -o json")]
    Whoami,
    /// Check whether the caller has a permission; the exit status is 1 if not
    #[command(after_help = "\
Examples:
  holdfast auth can-i write cluster
  holdfast auth can-i apply services web -n team-a

`holdfast auth role apply --help` lists the verbs and the resources.")]
    CanI {
        /// A verb, such as read or apply
        verb: String,
        /// A kind of resource, such as keys or services
        resource: String,
        /// Name of the service or secret [default: all]
        name: Option<String>,
        /// Namespace of the resource
        #[arg(short, long, default_value = "default")]
        namespace: String,
    },
    /// Show whether authorization is enforced, and the revoked certificates
    #[command(after_help = "\
Examples:
  holdfast auth status")]
    Status,
    /// Enforce authorization on all controllers
    #[command(after_help = "\
Examples:
  holdfast auth enable --cacert ca.crt --cert admin.crt --key admin.key

It fails unless the caller could turn it off again. Give agents, load balancers and clients their credentials first.")]
    Enable,
    /// Stop enforcing authorization, except on controllers that require TLS or set auth.required
    #[command(after_help = "\
Examples:
  holdfast auth disable

Roles, bindings and tokens are kept. A controller's certificate always has the permission for this.")]
    Disable,
    /// List, show, create or delete roles
    Role(role::Args),
    /// Grant a role to a user, a group or a token
    #[command(after_help = "\
Examples:
  holdfast auth bind user:ann admin
  holdfast auth bind group:developers operator -n team-a
  holdfast auth bind token:ci viewer -n 'team-*'")]
    Bind(Binding),
    /// Remove a binding
    #[command(after_help = "\
Examples:
  holdfast auth unbind group:developers operator -n team-a")]
    Unbind(Binding),
    /// List who has which role
    #[command(after_help = "\
Examples:
  holdfast auth bindings
  holdfast auth bindings -o json")]
    Bindings,
    /// Create, list or revoke service tokens
    Token(token::Args),
    /// Revoke certificates, which also ends their open streams
    #[command(after_help = "\
Examples:
  holdfast auth revoke user:ann         all certificates with this common name, including future ones
  holdfast auth revoke serial:5f3a09    one certificate

`holdfast tls show FILE` prints a serial number. A revocation covers the certificate's renewals. A revoked controller is
cut off from its peers; if it had tls.ca_key, also rotate the CA.")]
    Revoke {
        /// user:NAME or serial:HEX
        subject: String,
    },
    /// Accept revoked client certificates again
    #[command(after_help = "\
Examples:
  holdfast auth unrevoke user:ann")]
    Unrevoke {
        /// user:NAME or serial:HEX
        subject: String,
    },
}

#[derive(clap::Args, Debug)]
struct Binding {
    /// user:NAME for a certificate's common name, group:NAME for its organization, token:NAME, or anonymous for
    /// every caller
    subject: String,
    /// Role name
    role: String,
    /// Restrict the role to the namespaces that match this pattern [default: the whole cluster]
    // An unset shell variable must not widen the binding.
    #[arg(short, long, value_name = "PATTERN", value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
}

impl From<Binding> for v1::RoleBinding {
    fn from(binding: Binding) -> v1::RoleBinding {
        v1::RoleBinding {
            subject: binding.subject,
            role: binding.role,
            namespace: binding.namespace.unwrap_or_default(),
            ..v1::RoleBinding::default()
        }
    }
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command {
        Command::Whoami => {
            let caller = session.call(cluster.who_am_i()).await?;
            output.show(&caller, |output| caller_table(output, &caller))
        }
        Command::CanI {
            verb,
            resource,
            name,
            namespace,
        } => {
            let request = v1::CanIRequest {
                verb,
                resource,
                namespace,
                name: name.unwrap_or_default(),
            };
            let result = session.call(cluster.can_i(request)).await?;
            output.done(&result, if result.allowed { "yes" } else { "no" })?;
            result
                .allowed
                .then_some(())
                .ok_or_else(|| Failure::failed(result.reason))
        }
        Command::Status => status(&session).await,
        Command::Enable => set_enabled(&session, true).await,
        Command::Disable => set_enabled(&session, false).await,
        Command::Role(args) => role::run(&session, args).await,
        Command::Bind(binding) => {
            let binding = v1::RoleBinding::from(binding);
            session.call(cluster.bind(binding.clone())).await?;
            output.done(
                &binding,
                format!("{} has role {}", binding.subject, scoped_role(&binding)),
            )
        }
        Command::Unbind(binding) => {
            let binding = v1::RoleBinding::from(binding);
            session.call(cluster.unbind(binding.clone())).await?;
            output.done(
                &binding,
                format!("unbound {} from role {}", binding.subject, scoped_role(&binding)),
            )
        }
        Command::Bindings => bindings(&session).await,
        Command::Token(args) => token::run(&session, args).await,
        Command::Revoke { subject } => set_revoked(&session, &subject, true).await,
        Command::Unrevoke { subject } => set_revoked(&session, &subject, false).await,
    }
}

/// `operator in team-a`.
fn scoped_role(binding: &v1::RoleBinding) -> String {
    match binding.namespace.as_str() {
        "" => binding.role.clone(),
        pattern => format!("{} in {pattern}", binding.role),
    }
}

/// A cell that lists items, or holds `none`.
fn list_cell(items: &[String], none: &str) -> Text {
    match items {
        [] => cell(none),
        _ => cell(items.join(", ")),
    }
}

fn expiry_cell(wall_ms: u64) -> Text {
    match wall_ms.checked_sub(now_ms()) {
        _ if wall_ms == 0 => cell("-"),
        Some(left) => cell(format!("{} (in {})", date(wall_ms), time(left))),
        None => Text::styled(format!("{} (expired)", date(wall_ms)), Severity::Bad),
    }
}

fn caller_table(output: &Output, caller: &v1::WhoAmIResponse) -> String {
    let roles: Vec<String> = caller.bindings.iter().map(scoped_role).collect();
    let enforcement = if caller.enforced {
        "enforced"
    } else {
        "not enforced; every request is allowed"
    };
    let mut rows = vec![
        vec![cell("groups"), list_cell(&caller.groups, "-")],
        vec![cell("roles"), list_cell(&roles, "-")],
    ];
    if !caller.credential_id.is_empty() {
        rows.push(vec![cell("credential"), cell(&caller.credential_id)]);
        rows.push(vec![cell("expires"), expiry_cell(caller.expires_wall_ms)]);
    }
    rows.push(vec![cell("authorization"), cell(enforcement)]);
    output.table(
        &["principal", &caller.principal.replace(char::is_control, " ")],
        rows,
    )
}

fn enforcement(enabled: bool, enforced: bool) -> &'static str {
    match (enabled, enforced) {
        (true, _) => "enforced on all controllers",
        (false, true) => "enforced on this controller, which requires TLS or sets auth.required",
        (false, false) => "not enforced on this controller",
    }
}

async fn status(session: &Session) -> Result {
    let policy = session.call(session.cluster.access_policy()).await?;
    let summary = json!({
        "enabled": policy.enabled,
        "enforced": policy.enforced,
        "revision": policy.revision,
        "roles": policy.roles.len(),
        "bindings": policy.bindings.len(),
        "tokens": policy.tokens.len(),
        "revoked": policy.revoked,
    });
    let counts = ["revision", "roles", "bindings", "tokens"].map(|key| vec![cell(key), cell(&summary[key])]);
    let revoked = vec![cell("revoked"), list_cell(&policy.revoked, "-")];
    let header = ["authorization", enforcement(policy.enabled, policy.enforced)];
    let rows = counts.into_iter().chain([revoked]).collect();
    session
        .output
        .show(&summary, |output| output.table(&header, rows))
}

async fn set_enabled(session: &Session, enabled: bool) -> Result {
    session.call(session.cluster.set_access_enabled(enabled)).await?;
    let enforced = enabled || session.call(session.cluster.who_am_i()).await?.enforced;
    let message = format!("authorization is {}", enforcement(enabled, enforced));
    session
        .output
        .done(&json!({ "enabled": enabled, "enforced": enforced }), message)
}

async fn bindings(session: &Session) -> Result {
    let bindings = session.call(session.cluster.access_policy()).await?.bindings;
    let rows = bindings.iter().map(|binding| {
        vec![
            cell(&binding.subject),
            cell(&binding.role),
            cell(if binding.namespace.is_empty() {
                "(cluster)"
            } else {
                &binding.namespace
            }),
            cell(match binding.token_id.as_str() {
                "" if binding.builtin => "built in".to_owned(),
                "" => String::new(),
                id => format!("only token {id}"),
            }),
        ]
    });
    session.output.show(&json!({ "bindings": bindings }), |output| {
        output.table(&["SUBJECT", "ROLE", "NAMESPACE", "NOTE"], rows.collect())
    })
}

async fn set_revoked(session: &Session, subject: &str, revoked: bool) -> Result {
    session
        .call(session.cluster.set_revoked(subject, revoked))
        .await?;
    let message = if revoked {
        format!("{subject} is revoked")
    } else {
        format!("{subject} is not revoked")
    };
    session
        .output
        .done(&json!({ "subject": subject, "revoked": revoked }), message)
}
