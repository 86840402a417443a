//! `HOLDFAST_*` environment variables. Empty and unknown ones are ignored with a warning, because they are
//! often not the operator's doing: templates expand to nothing, and Kubernetes injects variables such as
//! `HOLDFAST_CLUSTER_PORT` for each Service whose name starts with `holdfast`.

use super::{parse, set};
use crate::args::Args;
use crate::context::FILE_VARIABLE;
use clap::{Arg, Command, CommandFactory};
use holdfast_client::Credentials;
use toml::{Table, Value};

const PREFIX: &str = "HOLDFAST_";
/// The variable that `holdfast tls join` reads.
pub const JOIN_TOKEN: &str = "HOLDFAST_JOIN_TOKEN";

/// The process's `HOLDFAST_*` variables, without those that are not UTF-8.
pub fn all() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with(PREFIX))
}

/// The value of a variable, unless it is empty.
pub fn get(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !is_empty(value))
}

/// Whether a variable configures a single controller. Log and tracing settings may be shared by several.
pub fn is_node_specific(variable: &str) -> bool {
    let is_shared = variable.starts_with("HOLDFAST_LOG_") || variable.starts_with("HOLDFAST_TRACING_");
    variable.starts_with(PREFIX) && !is_shared
}

/// Whether a value counts as unset.
pub fn is_empty(value: &str) -> bool {
    value.trim().is_empty()
}

/// Maps `HOLDFAST_RAFT_HEARTBEAT_MS` to `raft.heartbeat_ms`. Returns `None` if there is no such key.
pub fn config_key(name: &str) -> Option<String> {
    let (section, key) = name.strip_prefix(PREFIX)?.split_once('_')?;
    let key = format!("{section}.{key}").to_ascii_lowercase();
    // Only the parser knows every key: optional ones are absent from the default configuration.
    let mut table = Table::new();
    set(&mut table, &key, Value::Boolean(true));
    let is_unknown = parse(table).is_err_and(|error| error.starts_with("unknown field"));
    (!is_unknown).then_some(key)
}

/// Detaches the flags of a command and its subcommands from empty variables, which clap would parse as values.
pub fn ignore_empty(command: Command) -> Command {
    let detach = |flag: Arg| {
        let value = flag.get_env().and_then(|name| std::env::var(name).ok());
        if value.is_some_and(|value| is_empty(&value)) {
            flag.env(None)
        } else {
            flag
        }
    };
    command.mut_args(detach).mut_subcommands(ignore_empty)
}

fn sets_flag(command: &Command, name: &str) -> bool {
    let mut variables = command.get_arguments().filter_map(Arg::get_env);
    variables.any(|variable| variable == name)
        || command.get_subcommands().any(|inner| sets_flag(inner, name))
}

/// Warns of the variables that are ignored because they are empty.
pub fn empty_warning() -> Option<String> {
    warning("empty", all().filter(|(_, value)| is_empty(value)))
}

/// Warns of the variables that no command reads, which may be misspelled.
pub fn unknown_warning() -> Option<String> {
    let command = Args::command();
    let is_for_clients =
        |name: &str| [FILE_VARIABLE, JOIN_TOKEN].contains(&name) || Credentials::VARIABLES.contains(&name);
    let is_known =
        |name: &str| is_for_clients(name) || sets_flag(&command, name) || config_key(name).is_some();
    let unknown = all().filter(|(name, value)| !is_empty(value) && !is_known(name));
    warning("unknown", unknown)
}

/// Lists only the names, since a value may be a secret.
fn warning(kind: &str, variables: impl Iterator<Item = (String, String)>) -> Option<String> {
    let mut names: Vec<String> = variables.map(|(name, _)| name).collect();
    names.sort();
    (!names.is_empty()).then(|| format!("ignoring {kind} environment variables: {}", names.join(", ")))
}
