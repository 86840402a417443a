//! `holdfast namespace allow`: shows and changes the sites and the options of Pods that a namespace's services may use.

use holdfast_client::v1;

use crate::command::Session;
use crate::failure::{Failure, Result};
use crate::output::cell;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast namespace allow shop
  holdfast namespace allow shop --site east --toleration dedicated --annotation 'prometheus.io/*'
  holdfast namespace allow shop --revoke --toleration dedicated

Each flag takes a name, or a prefix followed by *, and may be repeated. A namespace starts with all sites and none of
the others. Its first --site limits it to that one. Running instances are not affected.")]
pub struct Args {
    /// Namespace name
    name: String,
    /// A site in which instances may be placed
    #[arg(long, value_name = "PATTERN")]
    site: Vec<String>,
    /// A service account that Pods may have
    #[arg(long, value_name = "PATTERN")]
    service_account: Vec<String>,
    /// A Secret with which Pods may pull their image
    #[arg(long, value_name = "PATTERN")]
    image_pull_secret: Vec<String>,
    /// The key of a taint that Pods may tolerate
    #[arg(long, value_name = "PATTERN")]
    toleration: Vec<String>,
    /// The key of an annotation that Pods may have
    #[arg(long, value_name = "PATTERN")]
    annotation: Vec<String>,
    /// A priority class that Pods may have
    #[arg(long, value_name = "PATTERN")]
    priority_class: Vec<String>,
    /// Remove the patterns instead of adding them
    #[arg(long)]
    revoke: bool,
}

/// Each list of allowances, with its flag.
fn lists(allowances: &mut v1::Allowances) -> [(&'static str, &mut Vec<String>); 6] {
    [
        ("site", &mut allowances.sites),
        ("service-account", &mut allowances.service_accounts),
        ("image-pull-secret", &mut allowances.image_pull_secrets),
        ("toleration", &mut allowances.tolerations),
        ("annotation", &mut allowances.annotations),
        ("priority-class", &mut allowances.priority_classes),
    ]
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let name = &args.name;
    let stored = session.call(session.cluster.allowances(name)).await?;
    let mut allowed = stored.clone();
    let mut given = v1::Allowances {
        sites: args.site,
        service_accounts: args.service_account,
        image_pull_secrets: args.image_pull_secret,
        tolerations: args.toleration,
        annotations: args.annotation,
        priority_classes: args.priority_class,
    };
    for ((kind, patterns), (_, given)) in lists(&mut allowed).into_iter().zip(lists(&mut given)) {
        if !args.revoke {
            patterns.append(given);
            patterns.sort();
            patterns.dedup();
        } else if let Some(missing) = given.iter().find(|pattern| !patterns.contains(pattern)) {
            return Err(Failure::failed(format!(
                "namespace {name} has no --{kind} {missing}"
            )));
        } else {
            patterns.retain(|pattern| !given.contains(pattern));
        }
    }
    if allowed.sites.is_empty() && !stored.sites.is_empty() {
        let text = "revoking the last site would allow all of them";
        return Err(Failure::failed(text).with_hint("first add another one, or '*' for all"));
    }
    if allowed != stored {
        allowed = session
            .call(session.cluster.set_allowances(name, allowed))
            .await?;
    }
    let rows = lists(&mut allowed).map(|(kind, patterns)| match (kind, patterns.is_empty()) {
        ("site", true) => vec![cell(kind), cell("all")],
        (_, true) => vec![cell(kind), cell("none")],
        (_, false) => vec![cell(kind), cell(patterns.join(", "))],
    });
    session
        .output
        .show(&allowed, |output| output.table(&["KIND", "ALLOWED"], rows.into()))
}
