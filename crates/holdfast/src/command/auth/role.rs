//! `holdfast auth role`: list, show, apply, delete.

use super::list_cell;
use crate::command::Session;
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, count};
use clap::Subcommand;
use holdfast_client::v1;
use serde::Deserialize;
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast auth role list
  holdfast auth role apply deployer --verbs read,apply --resources services

The roles viewer, operator, admin and agent are built in and cannot be changed.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List roles with their rules
    #[command(after_help = "\
Examples:
  holdfast auth role list")]
    List,
    /// Show a role's rules
    #[command(after_help = "\
Examples:
  holdfast auth role show operator
  holdfast auth role show operator -o json > role.json")]
    Show {
        /// Role name
        name: String,
    },
    /// Create or replace a role, from flags or from a file
    #[command(after_help = "\
Examples:
  holdfast auth role apply deployer --verbs read,apply --resources services --names 'web-*'
  holdfast auth role apply deployer --file deployer.toml

Verbs: read, write, apply, operate, delete, use, report, attach, restore.
Resources in a namespace: keys, etcd-users, services, logs, jobs, entities, backups, guard, secrets, namespaces.
Cluster-wide resources: cluster, hosts, snapshots, access, audit.
`*` stands for all verbs or resources, and for any text in a pattern.

Flags define one rule. A file is JSON as `role show -o json` prints it, or TOML with one table for each rule:

  [[rules]]
  verbs = [\"read\", \"apply\"]
  resources = [\"services\"]
  namespaces = [\"team-*\"]
  names = [\"web-*\"]")]
    Apply {
        /// Role name [default: `name` in the file]
        #[arg(required_unless_present = "file")]
        name: Option<String>,
        /// TOML or JSON file with the rules
        #[arg(short, long, conflicts_with_all = ["verbs", "resources", "namespaces", "names"])]
        file: Option<PathBuf>,
        #[command(flatten)]
        rule: Rule,
    },
    /// Delete a role that no binding refers to
    #[command(after_help = "\
Examples:
  holdfast auth role delete deployer")]
    Delete {
        /// Role name
        name: String,
    },
}

// A misspelled restriction would widen the rule, so unknown fields are errors.
#[derive(clap::Args, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    /// Verbs to allow
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "VERB,...",
        required_unless_present = "file"
    )]
    verbs: Vec<String>,
    /// Kinds of resource to allow them on
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "RESOURCE,...",
        required_unless_present = "file"
    )]
    resources: Vec<String>,
    /// Only in these namespaces [default: the whole cluster]
    #[arg(long, value_delimiter = ',', value_name = "PATTERN,...")]
    #[serde(default)]
    namespaces: Vec<String>,
    /// Only for services and secrets with these names [default: all]
    #[arg(long, value_delimiter = ',', value_name = "PATTERN,...")]
    #[serde(default)]
    names: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RoleFile {
    name: Option<String>,
    rules: Vec<Rule>,
    /// Ignored. It is in the output of `role show`.
    #[serde(default, rename = "builtin")]
    _builtin: bool,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command.unwrap_or(Command::List) {
        Command::List => {
            let roles = session.call(cluster.access_policy()).await?.roles;
            output.show(&json!({ "roles": roles }), |output| table(output, &roles))
        }
        Command::Show { name } => {
            let roles = session.call(cluster.access_policy()).await?.roles;
            let role = roles.iter().find(|role| role.name == name).ok_or_else(|| {
                Failure::failed(format!("role {name:?} does not exist"))
                    .with_hint("`holdfast auth role list` shows all")
            })?;
            output.show(role, |output| table(output, std::slice::from_ref(role)))
        }
        Command::Apply { name, file, rule } => {
            let role = match file.as_deref().map(read).transpose()? {
                Some(file) => role(name.or(file.name), file.rules)?,
                None => role(name, vec![rule])?,
            };
            session.call(cluster.put_role(role.clone())).await?;
            output.done(
                &role,
                format!("role {} has {}", role.name, count(role.rules.len(), "rule")),
            )
        }
        Command::Delete { name } => {
            session.call(cluster.delete_role(&name)).await?;
            output.done(&json!({ "deleted": name }), format!("role {name} deleted"))
        }
    }
}

fn read(path: &Path) -> Result<RoleFile> {
    let invalid = |cause: String| {
        Failure::usage(format!(
            "cannot read the role in {}: {}",
            path.display(),
            cause.trim_end()
        ))
        .with_hint("`holdfast auth role apply --help` shows the format")
    };
    let text = holdfast_file::read(path).map_err(|error| invalid(error.to_string()))?;
    if text.trim_start().starts_with('{') {
        serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))
    } else {
        spec::limits::check_toml(&text).map_err(|error| invalid(format!("line {error}")))?;
        toml::from_str(&text).map_err(|error| invalid(error.to_string()))
    }
}

fn role(name: Option<String>, rules: Vec<Rule>) -> Result<v1::AccessRole> {
    let rules = rules.into_iter().map(|rule| v1::AccessRule {
        verbs: rule.verbs,
        resources: rule.resources,
        namespaces: rule.namespaces,
        names: rule.names,
    });
    let unnamed =
        || Failure::usage("the role has no name").with_hint("give it as an argument, or in the file");
    Ok(v1::AccessRole {
        name: name.ok_or_else(unnamed)?,
        rules: rules.collect(),
        builtin: false,
    })
}

fn table(output: &Output, roles: &[v1::AccessRole]) -> String {
    let rows = roles.iter().flat_map(|role| {
        role.rules.iter().map(|rule| {
            vec![
                cell(&role.name),
                list_cell(&rule.verbs, "-"),
                list_cell(&rule.namespaces, "(cluster)"),
                list_cell(&rule.names, "*"),
                list_cell(&rule.resources, "-"),
            ]
        })
    });
    output.table(
        &["ROLE", "VERBS", "NAMESPACES", "NAMES", "RESOURCES"],
        rows.collect(),
    )
}
