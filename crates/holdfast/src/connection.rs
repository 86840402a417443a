//! Decides where a command connects, and with which credentials.
//!
//! Each setting comes from the first of these that has it: a flag, the environment, the context, the default. Two
//! rules keep one cluster's credentials from reaching another by accident:
//!
//! - Endpoints from a flag or the environment turn off `HOLDFAST_CONTEXT` and the current context.
//! - `--context` turns off the environment, which may still describe another cluster.
//!
//! So a context's credentials go to other endpoints only if one command line has both `--context` and `--endpoints`.

use crate::args::Global;
use crate::config::variables;
use crate::context::{Context, ContextFile};
use crate::failure::{Failure, Result};
use clap::ArgMatches;
use clap::parser::ValueSource;
use holdfast_client::{Client, Options};

/// The variable that holds a token. There is no flag for it, because other users can read a process's arguments.
pub const TOKEN_VARIABLE: &str = "HOLDFAST_TOKEN";

/// The IDs of the options that were set, by their source.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    flags: Vec<String>,
    environment: Vec<String>,
}

impl Sources {
    /// Takes them from the parsed command line.
    pub fn new(matches: &ArgMatches) -> Sources {
        let from = |source| {
            let ids = matches.ids().map(ToString::to_string);
            ids.filter(|id| matches.value_source(id) == Some(source))
                .collect()
        };
        Sources {
            flags: from(ValueSource::CommandLine),
            environment: from(ValueSource::EnvVariable),
        }
    }

    /// Whether the option with this ID is on the command line.
    pub fn has_flag(&self, id: &str) -> bool {
        self.flags.iter().any(|flag| flag == id)
    }
}

impl Global {
    /// The settings of a command that a person or a script runs.
    pub fn connection(&self) -> Result<Context> {
        self.resolve(&ContextFile::locate(), variables::get(TOKEN_VARIABLE), true)
    }

    /// The settings of a daemon. It ignores the current context, so that a restart neither moves it to another
    /// cluster nor gives it a person's permissions.
    pub fn daemon_connection(&self) -> Result<Context> {
        let connection = self.resolve(&ContextFile::locate(), variables::get(TOKEN_VARIABLE), false)?;
        connection.client(Options::default())?;
        Ok(connection)
    }

    /// The settings that were given as flags.
    pub fn flags(&self) -> Context {
        self.settings(&self.sources.flags)
    }

    /// The default settings.
    pub fn defaults() -> Context {
        let endpoints = crate::dev::plan::DEFAULT_ENDPOINTS.split(',');
        Context {
            endpoints: endpoints.map(str::to_owned).collect(),
            ..Context::default()
        }
    }

    /// Rejects the credential flags for a controller, whose operator might take them for its TLS settings.
    pub fn reject_credentials(&self) -> Result {
        let credentials = Context {
            endpoints: Vec::new(),
            ..self.flags()
        };
        if credentials == Context::default() {
            return Ok(());
        }
        Err(
            Failure::usage("--cacert, --cert, --key and --token-file configure clients, not controllers")
                .with_hint(
                    "set tls.ca, tls.cert and tls.key in the configuration, or run `holdfast dev --secure`",
                ),
        )
    }

    fn settings(&self, ids: &[String]) -> Context {
        let has = |wanted: &str| ids.iter().any(|id| id == wanted);
        Context {
            endpoints: Some(self.endpoints.clone())
                .filter(|_| has("endpoints"))
                .unwrap_or_default(),
            cacert: self.cacert.clone().filter(|_| has("cacert")),
            cert: self.client_cert.clone().filter(|_| has("client_cert")),
            key: self.client_key.clone().filter(|_| has("client_key")),
            token: None,
            token_file: self.token_file.clone().filter(|_| has("token_file")),
            endpoints_checked_ms: None,
        }
    }

    fn resolve(&self, file: &ContextFile, token: Option<String>, use_current: bool) -> Result<Context> {
        let is_pinned = self.sources.flags.iter().any(|id| id == "context");
        let environment = Context {
            token,
            ..self.settings(&self.sources.environment)
        };
        let given = if is_pinned {
            self.flags()
        } else {
            self.flags().over(environment)
        };
        let context = match &self.context {
            Some(name) if is_pinned || given.endpoints.is_empty() => file.read()?.get(name)?.clone(),
            Some(_) => {
                eprintln!(
                    "warning: ignoring HOLDFAST_CONTEXT, because endpoints are set; --context would apply"
                );
                Context::default()
            }
            None if use_current && given.endpoints.is_empty() => {
                let all = file.read()?;
                let current = all.current.as_deref().map(|name| all.get(name));
                current.transpose()?.cloned().unwrap_or_default()
            }
            None => Context::default(),
        };
        Ok(given.over(context).over(Global::defaults()))
    }
}

impl Context {
    /// Creates a client, which validates the endpoints and loads the files but does not connect yet.
    pub fn client(&self, options: Options) -> Result<Client> {
        Client::with_credentials(&self.endpoints, options, self.credentials()).map_err(|error| {
            Failure::usage(error.to_string())
                .with_hint("see --endpoints and the credential options in `holdfast --help`")
        })
    }
}

#[cfg(test)]
mod tests;
