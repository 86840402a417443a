//! `holdfast namespace host-names`: shows and changes the host names that a namespace's services may claim.

use crate::command::Session;
use crate::failure::{Failure, Result};
use crate::output::cell;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast namespace host-names shop
  holdfast namespace host-names shop --allow shop.example.com --allow '*.shop.example.com'
  holdfast namespace host-names shop --revoke shop.example.com    its service loses that name")]
pub struct Args {
    /// Namespace name
    name: String,
    /// A host name to allow, *.DOMAIN for all names below a domain, or * for all; may be repeated
    #[arg(long, value_name = "PATTERN")]
    allow: Vec<String>,
    /// A pattern to remove; may be repeated
    #[arg(long, value_name = "PATTERN")]
    revoke: Vec<String>,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let mut allowed = session
        .call(session.cluster.allowed_host_names(&args.name))
        .await?;
    if !args.allow.is_empty() || !args.revoke.is_empty() {
        let mut patterns = allowed.patterns;
        for revoked in &args.revoke {
            let index = patterns
                .iter()
                .position(|pattern| pattern.eq_ignore_ascii_case(revoked));
            patterns.remove(index.ok_or_else(|| {
                Failure::failed(format!("namespace {} has no pattern {revoked}", args.name))
            })?);
        }
        patterns.extend(args.allow.iter().map(|pattern| pattern.to_ascii_lowercase()));
        patterns.sort();
        patterns.dedup();
        allowed = session
            .call(session.cluster.allow_host_names(&args.name, patterns))
            .await?;
    }
    let rows = allowed.patterns.iter().map(|pattern| vec![cell(pattern)]);
    session.output.show(&allowed, |output| {
        output.table(&["ALLOWED HOST NAME"], rows.collect())
    })
}
