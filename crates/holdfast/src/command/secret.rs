//! `holdfast secret`: set, list, delete, reencrypt.

use super::Session;
use super::confirm::confirm;
use super::service::display::or_dash;
use crate::failure::{Failure, Result};
use crate::output::{cell, count, date};
use clap::Subcommand;
use holdfast_client::v1;
use serde::Serialize;
use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use types::limits::SECRET_BYTES;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast secret set db-password --generate
  holdfast secret set shop/tls-key --file tls.key
  holdfast secret list -n shop

A service file refers to a secret of its namespace:
  [secrets]
  DB_PASSWORD = \"db-password\"                        the variable holds the value
  TLS_KEY_FILE = { name = \"tls-key\", file = true }   the variable holds the path of a file

No command shows a stored value. The controllers need `auth.keyring`.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Store a new version of a secret, and update the services that refer to it
    #[command(after_help = "\
Examples:
  read -rs password && printf %s \"$password\" | holdfast secret set db-password
  holdfast secret set shop/tls-key --file tls.key
  holdfast secret set session-key --generate

By default, the value is read from standard input, without its final line break. It is never an argument, which other
users could see. Setting the current value again changes nothing.")]
    Set {
        /// The secret, as NAME or NAMESPACE/NAME
        secret: String,
        /// Use the exact content of this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Use about 40 random letters and digits, which only instances can read unless you add --show
        #[arg(long, conflicts_with = "file")]
        generate: bool,
        /// Print only the generated value, which no command shows later
        #[arg(long, requires = "generate")]
        show: bool,
        /// Catches a value, which the parser would otherwise repeat in its error
        #[arg(hide = true)]
        value: Vec<String>,
    },
    /// List the secrets of a namespace, without their values
    #[command(after_help = "\
Examples:
  holdfast secret list
  holdfast secret list -n shop -o json")]
    List {
        /// The namespace [default: default]
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// Permanently delete all versions of a secret that no service uses
    #[command(after_help = "\
Examples:
  holdfast secret delete db-password         prompts for confirmation
  holdfast secret delete db-password --yes   for scripts")]
    Delete {
        /// The secret, as NAME or NAMESPACE/NAME
        secret: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Encrypt all secrets with the first key of the keyring, to finish a key rotation
    #[command(after_help = "\
Examples:
  holdfast secret reencrypt

Run it once the new key is first in the keyring of every controller. No service is updated. Keep the old key for as
long as you keep snapshots from before the rotation.")]
    Reencrypt,
}

#[derive(Serialize)]
struct List {
    secrets: Vec<v1::Secret>,
}

#[derive(Serialize)]
struct Generated<'a> {
    #[serde(flatten)]
    stored: v1::Secret,
    value: &'a str,
}

#[derive(Serialize)]
struct Deleted<'a> {
    namespace: &'a str,
    name: &'a str,
    done: &'static str,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command.unwrap_or(Command::List { namespace: None }) {
        Command::Set { secret, value, .. } if !value.is_empty() || secret.contains('=') => {
            Err(Failure::usage("the value of a secret cannot be an argument")
                .with_hint("pass it on standard input or with --file"))
        }
        Command::Set {
            secret,
            file,
            generate,
            show,
            ..
        } => {
            let value = if generate {
                random_value()
            } else {
                read_value(file)?
            };
            let (namespace, name) = split(&secret);
            let stored = session
                .call(cluster.set_secret(namespace, name, value.clone()))
                .await?;
            if show {
                let value = String::from_utf8_lossy(&value);
                return output.done(
                    &Generated {
                        stored,
                        value: &value,
                    },
                    value.clone(),
                );
            }
            output.done(
                &stored,
                format!("secret {secret} is at version {}", stored.version),
            )
        }
        Command::List { namespace } => {
            let secrets = session.call(cluster.secrets(namespace.as_deref().unwrap_or_default()));
            let list = List {
                secrets: secrets.await?,
            };
            let rows = list.secrets.iter().map(|secret| {
                let updated = cell(date(secret.updated_wall_ms));
                let by = or_dash(&secret.updated_by);
                vec![
                    cell(&secret.name),
                    cell(secret.version),
                    updated,
                    by,
                    cell(&secret.key_id),
                ]
            });
            let header = ["NAME", "VERSION", "UPDATED", "BY", "KEY"];
            output.show(&list, |output| output.table(&header, rows.collect()))
        }
        Command::Delete { secret, yes } => {
            if !yes {
                confirm(&format!("secret {secret} will be deleted permanently"), &secret)?;
            }
            let (namespace, name) = split(&secret);
            let done = "deleted";
            session.call(cluster.delete_secret(namespace, name)).await?;
            output.done(
                &Deleted {
                    namespace,
                    name,
                    done,
                },
                format!("secret {secret} deleted"),
            )
        }
        Command::Reencrypt => {
            let done = session.call(cluster.reencrypt_secrets()).await?;
            let versions = count(done.versions as usize, "version");
            output.done(
                &done,
                format!("re-encrypted {versions}; all secrets now use key {}", done.key_id),
            )
        }
    }
}

/// Returns the namespace and the name.
fn split(secret: &str) -> (&str, &str) {
    secret.split_once('/').unwrap_or(("default", secret))
}

/// Has only letters and digits, so that it needs no quoting in a URL or a configuration file.
pub fn random_value() -> Vec<u8> {
    let line = keyring::Keyring::generate_line();
    line.bytes().filter(u8::is_ascii_alphanumeric).collect()
}

/// Removes what an editor or a shell has added: a text's byte order mark and encoding, and the final line break.
fn piped_value(input: Vec<u8>) -> Vec<u8> {
    // A secret need not be text.
    let mut value = holdfast_file::read_from(&input[..]).map_or(input, String::into_bytes);
    if value.pop_if(|last| *last == b'\n').is_some() {
        value.pop_if(|last| *last == b'\r');
    }
    value
}

fn read_value(file: Option<PathBuf>) -> Result<Vec<u8>> {
    let mut value = Vec::new();
    let limit = 2 * SECRET_BYTES as u64;
    let source = file
        .as_ref()
        .map_or("standard input".into(), |path| path.display().to_string());
    let read = match &file {
        Some(path) => std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut value)),
        None if std::io::stdin().is_terminal() => {
            return Err(
                Failure::usage("no value was given, and the terminal would show one")
                    .with_hint("pipe it to standard input, or use --file or --generate"),
            );
        }
        None => std::io::stdin().take(limit).read_to_end(&mut value),
    };
    read.map_err(|error| Failure::usage(format!("cannot read {source}: {error}")))?;
    if file.is_none() {
        value = piped_value(value);
    }
    match value.len() {
        0 => Err(Failure::usage(format!("{source} is empty"))),
        1..=SECRET_BYTES => Ok(value),
        _ => Err(Failure::usage(format!(
            "a secret must be at most {SECRET_BYTES} bytes, but {source} has more"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_forms_of_a_password_are_equal_and_binary_is_kept() {
        let forms: [&[u8]; 4] = [b"pw", b"pw\n", b"\xef\xbb\xbfpw\r\n", b"\xff\xfep\0w\0\r\0\n\0"];
        for form in forms {
            assert_eq!(piped_value(form.to_vec()), b"pw", "{form:?}");
        }
        assert_eq!(piped_value(b"\x80\0pw".to_vec()), b"\x80\0pw");
    }
}
