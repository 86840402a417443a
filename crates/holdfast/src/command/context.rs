//! `holdfast context`: set, import, use, list, show, delete, env.

use crate::args::Global;
use crate::config::variables;
use crate::connection::TOKEN_VARIABLE;
use crate::context::{Bundle, Context, ContextFile, Contexts, TOKEN_PREFIX};
use crate::failure::{Failure, Result};
use crate::output::{Output, cell};
use clap::Subcommand;
use holdfast_client::Options;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast context set prod --use --endpoints 10.0.0.1:2379 --cacert ca.crt --cert ann.crt --key ann.key
  holdfast status                   uses the current context
  holdfast status --context test    uses another one

A flag overrides the environment, which overrides the context. To keep a cluster's credentials from reaching another,
--endpoints and HOLDFAST_ENDPOINTS turn off the current context and HOLDFAST_CONTEXT, and --context turns off the
environment. `holdfast agent` and `holdfast lb` ignore the current context.

Contexts are stored in ~/.config/holdfast/contexts.toml, or in the file that HOLDFAST_CONTEXTS names.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create or change a context from --endpoints, --cacert, --cert, --key and --token-file
    #[command(after_help = "\
Examples:
  holdfast context set prod --use --endpoints 10.0.0.1:2379 --cacert ca.crt --cert ann.crt --key ann.key
  holdfast context set ci --endpoints 10.0.0.1:2379 --cacert ca.crt --token-stdin < ci.token
  holdfast context set prod --endpoints 10.0.0.1:2379,10.0.0.2:2379

Omitted settings are unchanged, except that a new certificate removes the token. The environment is not read. Files
are stored by their absolute paths, so they can be renewed in place.")]
    Set {
        /// Context name
        #[arg(value_parser = context_name)]
        name: String,
        /// Read a service token from stdin and store it in the context
        #[arg(long)]
        token_stdin: bool,
        /// Also make it the current context
        #[arg(long = "use")]
        make_current: bool,
    },
    /// Store the output of `holdfast setup --admin`, from standard input, as a new context, and select it
    #[command(after_help = "\
Examples:
  ssh root@10.0.0.1 holdfast setup --admin ann | holdfast context import prod

The certificate and its key go to a directory with the context's name, beside the file of contexts. The endpoints follow
the cluster's controllers, until `holdfast context set --endpoints` replaces them.")]
    Import {
        /// Context name
        #[arg(value_parser = context_name)]
        name: String,
    },
    /// Select the context of later commands
    #[command(after_help = "\
Examples:
  holdfast context use prod
  holdfast context use --none")]
    Use {
        /// Context name
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List contexts
    #[command(after_help = "\
Examples:
  holdfast context list
  holdfast context list -o json")]
    List,
    /// Show a context, without its token
    #[command(after_help = "\
Examples:
  holdfast context show
  holdfast context show prod -o json")]
    Show {
        /// Context name [default: the current one]
        name: Option<String>,
    },
    /// Delete a context; the files that it names are kept
    #[command(after_help = "\
Examples:
  holdfast context delete test")]
    Delete {
        /// Context name
        name: String,
    },
    /// Print a context as shell commands that configure the client libraries and etcdctl
    #[command(after_help = "\
Examples:
  eval \"$(holdfast context env prod)\"
  holdfast context env -o json

The output includes a stored token, and unsets the variables that the context does not need. etcdctl cannot send a
service token.")]
    Env {
        /// Context name [default: the current one]
        name: Option<String>,
    },
}

/// A context without its token.
#[derive(Serialize)]
struct Summary {
    name: String,
    current: bool,
    endpoints: Vec<String>,
    cacert: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    token_file: Option<PathBuf>,
    has_token: bool,
}

impl Summary {
    fn new(all: &Contexts, name: &str) -> Result<Summary> {
        let context = all.get(name)?.clone();
        Ok(Summary {
            name: name.to_owned(),
            current: all.current.as_deref() == Some(name),
            endpoints: context.endpoints,
            cacert: context.cacert,
            cert: context.cert,
            key: context.key,
            token_file: context.token_file,
            has_token: context.token.is_some(),
        })
    }

    fn token(&self) -> Option<String> {
        let stored = self.has_token.then(|| "(stored)".to_owned());
        stored.or_else(|| text(self.token_file.as_ref()))
    }
}

fn text(path: Option<&PathBuf>) -> Option<String> {
    path.map(|path| path.display().to_string())
}

fn context_name(name: &str) -> std::result::Result<String, &'static str> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    let expected = "expected an ASCII letter or digit, then letters, digits, dots, dashes or underscores";
    is_valid.then(|| name.to_owned()).ok_or(expected)
}

/// Runs the command.
pub fn run(args: Args, global: &Global, output: &Output) -> Result {
    let file = ContextFile::locate();
    let selected = |name: Option<String>| -> Result<(Contexts, String)> {
        let all = file.read()?;
        let name = name
            .or_else(|| global.context.clone())
            .or_else(|| all.current.clone());
        let missing =
            || Failure::usage("no context is current").with_hint("name one from `holdfast context list`");
        Ok((all, name.ok_or_else(missing)?))
    };
    match args.command.unwrap_or(Command::List) {
        Command::Set {
            name,
            token_stdin,
            make_current,
        } => set(&file, &name, changes(global, token_stdin)?, make_current, output),
        Command::Import { name } => {
            Bundle::read(std::io::stdin())?.store(&file, &name)?;
            warn_if_overridden();
            output.done(&json!({ "current": name }), format!("context {name} is current"))
        }
        Command::Use { name, none: _ } => {
            file.update(|all| {
                name.as_deref().map(|name| all.get(name)).transpose()?;
                all.current.clone_from(&name);
                Ok(())
            })?;
            warn_if_overridden();
            let message = name
                .as_ref()
                .map_or("no context".to_owned(), |name| format!("context {name}"));
            output.done(&json!({ "current": name }), format!("{message} is current"))
        }
        Command::List => list(&file.read()?, output),
        Command::Show { name } => {
            let (all, name) = selected(name)?;
            show(&Summary::new(&all, &name)?, output)
        }
        Command::Delete { name } => {
            file.update(|all| {
                all.get(&name)?;
                all.contexts.remove(&name);
                all.current.take_if(|current| *current == name);
                Ok(())
            })?;
            output.done(&json!({ "deleted": name }), format!("context {name} deleted"))
        }
        Command::Env { name } => {
            let (all, name) = selected(name)?;
            let environment = environment(&all.get(&name)?.clone().over(Global::defaults()));
            output.show(&environment, |_| shell_commands(&environment))
        }
    }
}

/// The settings that `set` stores.
fn changes(global: &Global, token_stdin: bool) -> Result<Context> {
    let mut context = global.flags();
    let paths = [
        &mut context.cacert,
        &mut context.cert,
        &mut context.key,
        &mut context.token_file,
    ];
    for path in paths.into_iter().flatten() {
        *path = std::path::absolute(&*path)
            .map_err(|error| Failure::usage(format!("cannot resolve {}: {error}", path.display())))?;
    }
    if token_stdin {
        if context.token_file.is_some() {
            return Err(Failure::usage(
                "--token-stdin and --token-file cannot be used together",
            ));
        }
        let stdin = std::io::stdin();
        // A person ends the token with Enter, not with the end of the input.
        let text = if stdin.is_terminal() {
            stdin.lines().next().unwrap_or(Ok(String::new()))
        } else {
            holdfast_file::read_from(stdin)
        };
        let text =
            text.map_err(|error| Failure::usage(format!("cannot read the token from stdin: {error}")))?;
        let token = text.lines().next().unwrap_or_default().trim();
        if !token.starts_with(TOKEN_PREFIX) {
            return Err(Failure::usage("the first line of stdin is not a service token")
                .with_hint("`holdfast auth token create` prints one"));
        }
        context.token = Some(token.to_owned());
    }
    Ok(context)
}

fn set(file: &ContextFile, name: &str, changes: Context, make_current: bool, output: &Output) -> Result {
    let summary = file.update(|all| {
        let context = changes.over(all.contexts.remove(name).unwrap_or_else(Global::defaults));
        context.client(Options::default())?;
        all.contexts.insert(name.to_owned(), context);
        if make_current {
            all.current = Some(name.to_owned());
        }
        Summary::new(all, name)
    })?;
    let message = if summary.current {
        warn_if_overridden();
        format!("context {name} saved; it is current")
    } else {
        format!("context {name} saved; select it with: holdfast context use {name}")
    };
    output.done(&summary, message)
}

fn warn_if_overridden() {
    let credentials = ["HOLDFAST_CERT", TOKEN_VARIABLE, "HOLDFAST_TOKEN_FILE"];
    let names = ["HOLDFAST_ENDPOINTS", "HOLDFAST_CONTEXT", "HOLDFAST_CACERT"]
        .into_iter()
        .chain(credentials);
    let set: Vec<&str> = names.filter(|name| variables::get(name).is_some()).collect();
    if !set.is_empty() {
        eprintln!(
            "warning: these variables override the current context: {}",
            set.join(", ")
        );
    }
}

fn list(all: &Contexts, output: &Output) -> Result {
    let summaries = all.contexts.keys().map(|name| Summary::new(all, name));
    let summaries = summaries.collect::<Result<Vec<_>>>()?;
    let rows = summaries.iter().map(|summary| {
        let token = summary.token().map(|token| format!("token {token}"));
        vec![
            cell(&summary.name),
            cell(if summary.current { "*" } else { "" }),
            cell(summary.endpoints.join(",")),
            cell(
                token
                    .or_else(|| text(summary.cert.as_ref()))
                    .unwrap_or_else(|| "-".to_owned()),
            ),
        ]
    });
    output.show(&json!({ "contexts": summaries }), |output| {
        output.table(&["NAME", "CURRENT", "ENDPOINTS", "CREDENTIAL"], rows.collect())
    })
}

fn show(summary: &Summary, output: &Output) -> Result {
    let settings = [
        (
            "current",
            Some(if summary.current { "yes" } else { "no" }.to_owned()),
        ),
        ("endpoints", Some(summary.endpoints.join(","))),
        ("cacert", text(summary.cacert.as_ref())),
        ("cert", text(summary.cert.as_ref())),
        ("key", text(summary.key.as_ref())),
        ("token", summary.token()),
    ];
    let rows = settings
        .into_iter()
        .filter_map(|(name, value)| Some(vec![cell(name), cell(value?)]));
    output.show(summary, |output| {
        output.table(&["context", &summary.name], rows.collect())
    })
}

/// The variables that describe a context. Those without a value must be unset, or an earlier context's credentials
/// would go to this one's endpoints.
fn environment(context: &Context) -> BTreeMap<String, Option<String>> {
    let scheme = if context.uses_tls() { "https" } else { "http" };
    let urls = context.endpoints.iter().map(|endpoint| {
        if endpoint.contains("://") {
            endpoint.trim().to_owned()
        } else {
            format!("{scheme}://{}", endpoint.trim())
        }
    });
    let shared = [
        ("ENDPOINTS", Some(urls.collect::<Vec<_>>().join(","))),
        ("CACERT", text(context.cacert.as_ref())),
        ("CERT", text(context.cert.as_ref())),
        ("KEY", text(context.key.as_ref())),
    ];
    let mut all = BTreeMap::from([
        ("HOLDFAST_CONTEXT".to_owned(), None),
        (TOKEN_VARIABLE.to_owned(), context.token.clone()),
        (
            "HOLDFAST_TOKEN_FILE".to_owned(),
            text(context.token_file.as_ref()),
        ),
    ]);
    for (name, value) in shared {
        all.insert(format!("HOLDFAST_{name}"), value.clone());
        all.insert(format!("ETCDCTL_{name}"), value);
    }
    all
}

fn shell_commands(environment: &BTreeMap<String, Option<String>>) -> String {
    let lines = environment.iter().map(|(name, value)| match value {
        Some(value) => format!("export {name}={}", shell_quote(value)),
        None => format!("unset {name}"),
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Quotes a word for a POSIX shell.
pub fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
