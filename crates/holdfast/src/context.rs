//! Contexts: named endpoints and credentials, in a TOML file that only its owner can read.
//!
//! ```toml
//! current = "prod"
//!
//! [contexts.prod]
//! endpoints = ["10.0.0.1:2379"]
//! cacert = "/home/ann/prod/ca.crt"
//! cert = "/home/ann/prod/ann.crt"
//! key = "/home/ann/prod/ann.key"
//! ```

mod bundle;
mod following;

pub use self::bundle::Bundle;
use crate::config::variables;
use crate::failure::{Failure, Result};
use holdfast_client::Credentials;
use holdfast_file::WriteOptions;
use holdfast_tls::TlsFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The variable that holds the path of the file.
pub const FILE_VARIABLE: &str = "HOLDFAST_CONTEXTS";
/// The start of every service token.
pub const TOKEN_PREFIX: &str = "hf_";

/// Endpoints and credentials. It has no `Debug`, because it can hold a token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Context {
    /// Client addresses of controllers.
    pub endpoints: Vec<String>,
    /// The CA certificates that verify the controllers.
    pub cacert: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// A service token.
    pub token: Option<String>,
    /// A file that holds one.
    pub token_file: Option<PathBuf>,
    /// When the cluster was last asked for its controllers, in Unix time. `None` if a person has chosen the endpoints.
    pub endpoints_checked_ms: Option<u64>,
}

impl Context {
    /// Takes the missing settings from `lower`. Controllers prefer a token to a certificate, so the token of
    /// `lower` is dropped if `self` has either.
    pub fn over(self, lower: Context) -> Context {
        let (token, token_file) = match (&self.token, &self.token_file, &self.cert) {
            (None, None, None) => (lower.token, lower.token_file),
            _ => (self.token, self.token_file),
        };
        let (endpoints, endpoints_checked_ms) = if self.endpoints.is_empty() {
            (lower.endpoints, lower.endpoints_checked_ms)
        } else {
            (self.endpoints, self.endpoints_checked_ms)
        };
        Context {
            endpoints,
            endpoints_checked_ms,
            cacert: self.cacert.or(lower.cacert),
            cert: self.cert.or(lower.cert),
            key: self.key.or(lower.key),
            token,
            token_file,
        }
    }

    /// Whether connections use TLS.
    pub fn uses_tls(&self) -> bool {
        let is_https = |endpoint: &String| endpoint.trim().starts_with("https://");
        self.cacert.is_some() || self.cert.is_some() || self.endpoints.iter().any(is_https)
    }

    /// The credentials, for the client library.
    pub fn credentials(&self) -> Credentials {
        let files = TlsFiles {
            ca: self.cacert.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        };
        let mut credentials = Credentials::default();
        credentials.allow_plaintext_token = Credentials::from_env().allow_plaintext_token;
        credentials.tls = (files != TlsFiles::default()).then_some(files);
        credentials.token.clone_from(&self.token);
        credentials.token_file.clone_from(&self.token_file);
        credentials
    }
}

/// The contents of the file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Contexts {
    /// The context of commands that name neither a context nor endpoints.
    pub current: Option<String>,
    /// By name.
    pub contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// The context with a name.
    pub fn get(&self, name: &str) -> Result<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::usage(format!("context {name:?} does not exist"))
                .with_hint("`holdfast context list` shows all; `holdfast context set` creates one")
        })
    }
}

/// The location of the file. `None` if the process has no home directory.
pub struct ContextFile(pub Option<PathBuf>);

impl ContextFile {
    /// `$HOLDFAST_CONTEXTS`, or `~/.config/holdfast/contexts.toml`.
    pub fn locate() -> ContextFile {
        let in_home = || Some(Path::new(&variables::get("HOME")?).join(".config/holdfast/contexts.toml"));
        ContextFile(variables::get(FILE_VARIABLE).map(PathBuf::from).or_else(in_home))
    }

    /// Reads the contexts. A missing file has none, and so has one in another user's private directory.
    pub fn read(&self) -> Result<Contexts> {
        let Some(path) = self.0.as_deref().filter(|path| path.exists()) else {
            return Ok(Contexts::default());
        };
        let invalid = |cause: String| {
            Failure::usage(format!("cannot read the contexts in {}: {cause}", path.display()))
                .with_hint("correct or delete the file; commands with --endpoints do not read it")
        };
        // `update` would replace a device or a pipe.
        if !path.is_file() {
            return Err(invalid("it is not a regular file".to_owned()));
        }
        let text = holdfast_file::read(path).map_err(|error| invalid(error.to_string()))?;
        spec::limits::check_toml(&text).map_err(|error| invalid(format!("line {error}")))?;
        toml::from_str(&text).map_err(|error| {
            // The parser's own report quotes the line, which may hold a token.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = before.filter(|byte| *byte == b'\n').count() + 1;
            let reason = error.message().split(TOKEN_PREFIX).next().unwrap_or_default();
            invalid(format!("line {line}: {reason}"))
        })
    }

    /// Changes the contexts atomically. Concurrent changes run one after the other.
    pub fn update<T>(&self, change: impl FnOnce(&mut Contexts) -> Result<T>) -> Result<T> {
        let path = self.0.as_deref().ok_or_else(|| {
            Failure::usage("cannot store contexts: HOME is not set")
                .with_hint(format!("set {FILE_VARIABLE} to the path of a file"))
        })?;
        let failed = |error: io::Error| Failure::failed(format!("cannot write {}: {error}", path.display()));
        // A symbolic link must keep pointing at the file.
        let target = path.canonicalize().or_else(|_| std::path::absolute(path));
        let target = target.map_err(failed)?;
        let _lock = lock_directory(target.parent().unwrap_or(&target)).map_err(failed)?;
        let before = self.read()?;
        let mut contexts = before.clone();
        let result = change(&mut contexts)?;
        if contexts != before {
            let text = toml::to_string(&contexts).map_err(|error| failed(io::Error::other(error)))?;
            write_private(&target, &text).map_err(failed)?;
        }
        Ok(result)
    }
}

fn lock_directory(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}

/// Atomically replaces a file with one that only its owner can read.
pub fn write_private(path: &Path, text: &str) -> io::Result<()> {
    holdfast_file::replace(path, text, WriteOptions::with_mode(0o600))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn add(file: &ContextFile, name: &str) -> Result {
        file.update(|all| {
            all.contexts.insert(name.to_owned(), Context::default());
            Ok(())
        })
    }

    #[test]
    fn concurrent_updates_are_all_kept_in_a_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/contexts.toml");
        let file = &ContextFile(Some(path.clone()));
        std::thread::scope(|scope| {
            for number in 0..8 {
                scope.spawn(move || add(file, &format!("c.{number}")).unwrap());
            }
        });
        assert_eq!(file.read().unwrap().contexts.len(), 8);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn update_follows_a_link_and_replaces_only_a_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let [target, link, socket] = ["target", "link", "socket"].map(|name| dir.path().join(name));
        std::fs::write(&target, "").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        add(&ContextFile(Some(link)), "a").unwrap();
        assert!(ContextFile(Some(target)).read().unwrap().get("a").is_ok());
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let error = add(&ContextFile(Some(socket)), "a").unwrap_err().to_string();
        assert!(error.contains("not a regular file"), "{error}");
    }

    #[test]
    fn corrupt_file_is_kept_and_reported_without_its_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts.toml");
        for line in [
            "token = \"hf_1_hunter2",
            "endpoints = 'hf_1_hunter2'",
            "hf_1_hunter2 = 1",
        ] {
            let text = format!("[contexts.a]\n{line}\n");
            std::fs::write(&path, &text).unwrap();
            let error = add(&ContextFile(Some(path.clone())), "b")
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("contexts.toml: line 2: ") && !error.contains("hunter2"),
                "{error}"
            );
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }
}
