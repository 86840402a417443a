//! A client's credentials: its TLS files and its bearer token.
//!
//! Both can be replaced on disk while the client runs. A connection keeps the [`Identity`] that it was opened
//! with, and the pool opens a new one once that is out of date.

use crate::error::{Error, ErrorKind};
use holdfast_tls::{Tls, TlsFiles};
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

/// How a client verifies controllers and authenticates itself. The default is anonymous plaintext.
///
/// ```no_run
/// use holdfast_client::{Client, Credentials, Options, TlsFiles};
///
/// let mut credentials = Credentials::default();
/// credentials.tls = Some(TlsFiles {
///     ca: Some("ca.crt".into()),
///     cert: Some("alice.crt".into()),
///     key: Some("alice.key".into()),
/// });
/// let client = Client::with_credentials(["10.0.0.1:2379"], Options::default(), credentials)?;
/// # Ok::<(), holdfast_client::Error>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credentials {
    /// Selects TLS, as an `https://` endpoint does. Without a CA, the system's roots verify the controllers. The
    /// files are read again when they change.
    pub tls: Option<TlsFiles>,
    /// A service token. It takes precedence over `token_file` and over a client certificate.
    pub token: Option<String>,
    /// A file that holds a service token. It is read again when it changes.
    pub token_file: Option<PathBuf>,
    /// Allows sending a token or password without TLS to an address that is not a loopback one. Set it only if
    /// something else encrypts the traffic.
    pub allow_plaintext_token: bool,
}

impl Credentials {
    /// The environment variables that [`Credentials::from_env`] reads.
    pub const VARIABLES: [&'static str; 6] = [
        "HOLDFAST_CACERT",
        "HOLDFAST_CERT",
        "HOLDFAST_KEY",
        "HOLDFAST_TOKEN",
        "HOLDFAST_TOKEN_FILE",
        "HOLDFAST_ALLOW_PLAINTEXT_TOKEN",
    ];

    /// Reads [`Credentials::VARIABLES`]. An empty variable counts as unset. Any of the first three selects TLS,
    /// and the last is on if it is `true` or `1`.
    pub fn from_env() -> Credentials {
        let [ca, cert, key, token, token_file, allow_plaintext] = Credentials::VARIABLES
            .map(|name| std::env::var_os(name).filter(|value| !value.to_string_lossy().trim().is_empty()));
        let files = TlsFiles {
            ca: ca.map(PathBuf::from),
            cert: cert.map(PathBuf::from),
            key: key.map(PathBuf::from),
        };
        Credentials {
            tls: (files != TlsFiles::default()).then_some(files),
            token: token.map(|token| token.to_string_lossy().into_owned()),
            token_file: token_file.map(PathBuf::from),
            allow_plaintext_token: allow_plaintext.is_some_and(|value| value == "true" || value == "1"),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("tls", &self.tls)
            .field("token", &self.token.as_ref().map(|_| "(hidden)"))
            .field("token_file", &self.token_file)
            .field("allow_plaintext_token", &self.allow_plaintext_token)
            .finish()
    }
}

/// [`Credentials`] whose files have been read. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct LoadedCredentials {
    pub(crate) tls: Option<Tls>,
    token: Option<Token>,
    allow_plaintext_token: bool,
}

#[derive(Clone)]
enum Token {
    Fixed(HeaderValue),
    File(Arc<Mutex<TokenFile>>),
}

struct TokenFile {
    path: PathBuf,
    /// The last valid content.
    header: HeaderValue,
    read_at: Instant,
}

/// What a client presents at one time.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The value of the `authorization` metadata.
    pub(crate) authorization: Option<HeaderValue>,
    /// Changes when the TLS files do.
    tls_generation: Option<u64>,
}

impl LoadedCredentials {
    pub(crate) fn load(credentials: Credentials) -> Result<LoadedCredentials, Error> {
        let token = match (credentials.token, credentials.token_file) {
            (Some(token), _) => Some(Token::Fixed(bearer(&token, "the token")?)),
            (None, Some(path)) => Some(Token::File(Arc::new(Mutex::new(TokenFile {
                header: read_token(&path)?,
                path,
                read_at: Instant::now(),
            })))),
            (None, None) => None,
        };
        Ok(LoadedCredentials {
            tls: credentials.tls.map(load_tls).transpose()?,
            token,
            allow_plaintext_token: credentials.allow_plaintext_token,
        })
    }

    /// Selects TLS with the system's roots, unless it is configured already.
    pub(crate) fn require_tls(&mut self) -> Result<(), Error> {
        if self.tls.is_none() {
            self.tls = Some(load_tls(TlsFiles::default())?);
        }
        Ok(())
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Fails if sending `what`, a token or a password, to `host` would expose it on the network.
    pub(crate) fn check_private(&self, what: &str, host: &str) -> Result<(), Error> {
        let is_loopback =
            host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        if self.tls.is_some() || is_loopback || self.allow_plaintext_token {
            return Ok(());
        }
        Err(invalid(format!(
            "refusing to send {what} to {host} without TLS; give the cluster's CA certificate (HOLDFAST_CACERT), or \
             set HOLDFAST_ALLOW_PLAINTEXT_TOKEN=true if something else encrypts the traffic"
        )))
    }

    /// Returns the current identity. A token file is read again if the last read is `max_age` old.
    pub(crate) fn identity(&self, max_age: Duration) -> Identity {
        Identity {
            authorization: self.token.as_ref().map(|token| token.header(max_age)),
            tls_generation: self.tls.as_ref().map(Tls::generation),
        }
    }
}

impl Token {
    fn header(&self, max_age: Duration) -> HeaderValue {
        let mut file = match self {
            Token::Fixed(header) => return header.clone(),
            Token::File(file) => file.lock().unwrap_or_else(PoisonError::into_inner),
        };
        if file.read_at.elapsed() >= max_age {
            file.read_at = Instant::now();
            // A file that is being replaced may be missing or empty.
            if let Ok(header) = read_token(&file.path) {
                file.header = header;
            }
        }
        file.header.clone()
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, "Connect", message)
}

fn load_tls(files: TlsFiles) -> Result<Tls, Error> {
    Tls::load(files).map_err(|error| invalid(crate::chain(&error)))
}

fn read_token(path: &Path) -> Result<HeaderValue, Error> {
    let origin = format!("the token file {}", path.display());
    let text =
        holdfast_file::read(path).map_err(|error| invalid(format!("cannot read {origin}: {error}")))?;
    bearer(&text, &origin)
}

fn bearer(token: &str, origin: &str) -> Result<HeaderValue, Error> {
    let token = token.trim();
    let is_word = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let header = HeaderValue::try_from(format!("Bearer {token}")).ok();
    let mut header = header
        .filter(|_| is_word)
        .ok_or_else(|| invalid(format!("{origin} must be one word of printable ASCII characters")))?;
    header.set_sensitive(true);
    Ok(header)
}
