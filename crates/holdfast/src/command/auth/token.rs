//! `holdfast auth token`: create, list, revoke.

use super::{expiry_cell, list_cell, scoped_role};
use crate::command::Session;
use crate::command::tls::lifetime;
use crate::context::TOKEN_PREFIX;
use crate::failure::Result;
use crate::output::{cell, date};
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use holdfast_client::v1;
use serde_json::json;
use std::time::Duration;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast auth token create ci --role operator -n team-a --ttl 90d
  holdfast auth token list
  holdfast auth token revoke ci

Clients take a token from --token-file, HOLDFAST_TOKEN_FILE, HOLDFAST_TOKEN or a context.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create a token and print it; it cannot be shown again
    #[command(after_help = "\
Examples:
  (umask 077; holdfast auth token create ci --role operator -n team-a > ci.token)
  holdfast auth token create ci --ttl 90d

A role that is given here belongs to this token and ends with it. `holdfast auth bind token:NAME` reaches all tokens of
the name. To rotate a token, create another before it expires, which takes over its roles, and revoke the old one by its ID.")]
    Create {
        /// Token name; the token acts as the subject token:NAME
        name: String,
        /// Lifetime, at most ten years
        #[arg(long, default_value = "30d", value_parser = lifetime)]
        ttl: Duration,
        /// Role of this token [default: those of the newest unexpired token with this name]
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        role: Option<String>,
        /// Restrict that role to the namespaces that match this pattern [default: the whole cluster]
        #[arg(short, long, value_name = "PATTERN", requires = "role", value_parser = NonEmptyStringValueParser::new())]
        namespace: Option<String>,
    },
    /// List tokens, without their secrets
    #[command(after_help = "\
Examples:
  holdfast auth token list
  holdfast auth token list -o json")]
    List,
    /// Revoke tokens, which also ends their open streams
    #[command(after_help = "\
Examples:
  holdfast auth token revoke 5f3a09c2d41b7e68    one token
  holdfast auth token revoke ci                  all tokens with this name

Revoking the last token of a name also removes the name's bindings.")]
    Revoke {
        /// Token ID or name
        token: String,
    },
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    match args.command.unwrap_or(Command::List) {
        Command::Create {
            name,
            ttl,
            role,
            namespace,
        } => {
            let request = v1::CreateTokenRequest {
                name,
                ttl_ms: ttl.as_millis() as u64,
                role: role.unwrap_or_default(),
                namespace: namespace.unwrap_or_default(),
            };
            let created = session.call(session.cluster.create_token(request)).await?;
            // Stdout holds only the token, so that it can be piped.
            if let (Some(token), false) = (&created.token, session.output.is_json()) {
                let expiry = date(token.expires_wall_ms);
                eprintln!(
                    "token {} of token:{} expires at {expiry} UTC",
                    token.id, token.name
                );
            }
            session.output.done(&created, &created.secret)
        }
        Command::List => list(session).await,
        Command::Revoke { token } => {
            session.call(session.cluster.revoke_token(&token)).await?;
            // The API also accepts a complete token, whose secret must not be repeated.
            let id = token
                .strip_prefix(TOKEN_PREFIX)
                .and_then(|rest| rest.split_once('_'));
            let shown = id.map_or(token.as_str(), |(id, _)| id);
            session
                .output
                .done(&json!({ "revoked": shown }), format!("token {shown} revoked"))
        }
    }
}

async fn list(session: &Session) -> Result {
    let policy = session.call(session.cluster.access_policy()).await?;
    let rows = policy.tokens.iter().map(|token| {
        let subject = format!("token:{}", token.name);
        let bindings = policy.bindings.iter().filter(|binding| {
            binding.subject == subject && ["", &token.id].contains(&binding.token_id.as_str())
        });
        vec![
            cell(&token.id),
            cell(&token.name),
            list_cell(&bindings.map(scoped_role).collect::<Vec<_>>(), "-"),
            expiry_cell(token.expires_wall_ms),
            cell(&token.created_by),
        ]
    });
    session
        .output
        .show(&json!({ "tokens": policy.tokens }), |output| {
            output.table(&["ID", "NAME", "ROLES", "EXPIRES", "CREATED BY"], rows.collect())
        })
}
