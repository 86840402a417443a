//! Reads the PEM files, and reads them again to notice changes. Contents are compared, not modification times,
//! so that a swapped symbolic link or a copy with an old time stamp is noticed too.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use tokio::time::Instant;

use crate::rejection::describe_certificate_error;
use crate::{Certificate, Error, TlsFiles};

/// Minimum interval between two readings of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes of the CA bundle, the certificate and the key. Those of an unset path are empty.
type Contents = [Vec<u8>; 3];

/// Something that working files can do. Not all do everything: a client's CA bundle need not trust its own certificate.
pub(crate) enum Check {
    /// The bundle trusts the certificate as a client's.
    Client,
    /// The bundle trusts the certificate as a server's.
    Server,
    /// The certificate is within its period of validity.
    Current,
    /// The certificate is valid for this host.
    Host(String),
    /// The certificate is a controller's, given these common names of controllers.
    Controller(Vec<String>),
}

/// The last good version of the files.
pub(crate) struct Reloader {
    pub(crate) files: TlsFiles,
    pub(crate) loaded: Arc<Loaded>,
    pub(crate) generation: u64,
    pub(crate) error: Option<Error>,
    contents: Contents,
    checked: Instant,
    /// Each check, and whether any version of the files has passed it.
    checks: Vec<(Check, bool)>,
}

impl Reloader {
    pub(crate) fn new(files: TlsFiles) -> Result<Reloader, Error> {
        let contents = read_all(&files)?;
        let mut reloader = Reloader {
            loaded: Arc::new(Loaded::parse(&files, &contents)?),
            files,
            generation: 0,
            error: None,
            contents,
            checked: Instant::now(),
            checks: Vec::new(),
        };
        reloader.add_checks([Check::Current, Check::Client]);
        Ok(reloader)
    }

    pub(crate) fn add_checks(&mut self, checks: impl IntoIterator<Item = Check>) {
        self.checks.extend(checks.into_iter().map(|check| (check, false)));
        self.record_passes();
    }

    fn record_passes(&mut self) {
        for (check, has_passed) in &mut self.checks {
            *has_passed |= self.loaded.check(check).is_ok();
        }
    }

    pub(crate) fn authorities_pem(&self) -> String {
        certificates_only(&String::from_utf8_lossy(&self.contents[0]))
    }

    /// Loads the files if they have changed, unless they were checked recently.
    pub(crate) fn refresh(&mut self) -> &Reloader {
        if self.checked.elapsed() >= RELOAD_INTERVAL {
            self.reload();
        }
        self
    }

    pub(crate) fn reload(&mut self) {
        self.checked = Instant::now();
        let error = self.replace_if_changed().err();
        if let Some(error) = error.as_ref().filter(|error| self.error.as_ref() != Some(*error)) {
            tracing::warn!(%error, "failed to reload the TLS files; the previous ones stay in use");
        }
        self.error = error;
    }

    fn replace_if_changed(&mut self) -> Result<(), Error> {
        let contents = read_all(&self.files)?;
        if contents != self.contents {
            let loaded = Loaded::parse(&self.files, &contents)?;
            if let Some(path) = &self.files.cert {
                let mut required = self.checks.iter().filter(|(_, has_passed)| *has_passed);
                required
                    .try_for_each(|(check, _)| loaded.check(check))
                    .map_err(|cause| unusable(path, cause))?;
            }
            self.loaded = Arc::new(loaded);
            self.record_passes();
            self.contents = contents;
            self.generation += 1;
            let serial = self.loaded.certificate.as_ref().map(|own| own.serial.as_str());
            tracing::info!(serial, "reloaded the TLS files");
        }
        Ok(())
    }
}

/// One consistent version of the files.
pub(crate) struct Loaded {
    roots: Option<Arc<RootCertStore>>,
    pub(crate) identity: Option<Arc<CertifiedKey>>,
    pub(crate) certificate: Option<Certificate>,
    pub(crate) issuer: Option<Certificate>,
}

impl Loaded {
    fn parse(files: &TlsFiles, [ca, cert, key]: &Contents) -> Result<Loaded, Error> {
        let mut roots = None;
        let mut authorities = Vec::new();
        if let Some(path) = &files.ca {
            let (bundle, parsed) = certificates(path, ca)?;
            let mut store = RootCertStore::empty();
            for authority in bundle {
                store.add(authority).map_err(|error| unusable(path, error))?;
            }
            roots = Some(Arc::new(store));
            authorities = parsed;
        }
        let (identity, chain) = match (&files.cert, &files.key) {
            (Some(cert_path), Some(key_path)) => {
                let (chain, parsed) = certificates(cert_path, cert)?;
                (Some(identity(chain, cert_path, key, key_path)?), parsed)
            }
            (Some(path), None) => {
                return Err(unusable(path, "a certificate needs its private key; set both"));
            }
            (None, Some(path)) => {
                return Err(unusable(path, "a private key needs its certificate; set both"));
            }
            (None, None) => (None, Vec::new()),
        };
        // A renewed CA keeps its subject, so the bundle may hold it twice.
        let is_issuer = |authority: &&Certificate| chain.iter().any(|link| link.issuer == authority.subject);
        let root = authorities
            .iter()
            .filter(is_issuer)
            .max_by_key(|root| root.not_after_ms);
        let issuers = chain.iter().skip(1).chain(root);
        Ok(Loaded {
            roots,
            identity,
            certificate: chain.first().cloned(),
            issuer: issuers.min_by_key(|issuer| issuer.not_after_ms).cloned(),
        })
    }

    /// Returns why the files fail a check.
    fn check(&self, check: &Check) -> Result<(), String> {
        let (Some(identity), Some(certificate)) = (&self.identity, &self.certificate) else {
            return Err("there is no certificate".to_owned());
        };
        let (leaf, intermediates) = crate::split(&identity.cert).map_err(|error| error.to_string())?;
        let parsed = || ParsedCertificate::try_from(leaf);
        let now = UnixTime::now();
        let require = |holds: bool, cause: &str| holds.then_some(()).ok_or_else(|| cause.to_owned());
        let verified = match check {
            Check::Current => {
                let validity = certificate.not_before_ms..=certificate.not_after_ms;
                return require(
                    validity.contains(&(now.as_secs() * 1000)),
                    "it has expired, or is not valid yet",
                );
            }
            Check::Controller(names) => {
                return require(certificate.is_controller(names), "it is not a controller's");
            }
            Check::Client => {
                let verifier = self.client_verifier().map_err(|error| error.to_string())?;
                verifier.verify_client_cert(leaf, intermediates, now).map(drop)
            }
            Check::Server => {
                let roots = self.roots.as_ref().ok_or("there is no CA")?;
                let algorithms = provider().signature_verification_algorithms.all;
                parsed().and_then(|leaf| {
                    verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, algorithms)
                })
            }
            Check::Host(host) => {
                let name = crate::server_name(host).map_err(|error| error.to_string())?;
                parsed().and_then(|leaf| verify_server_name(&leaf, &name))
            }
        };
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(error) => format!("it {}", describe_certificate_error(&error)),
            other => other.to_string(),
        })
    }

    pub(crate) fn identity(&self) -> io::Result<Arc<CertifiedKey>> {
        let missing = || io::Error::other("a TLS server needs a certificate and its private key");
        self.identity.clone().ok_or_else(missing)
    }

    pub(crate) fn server_verifier(&self) -> io::Result<Arc<WebPkiServerVerifier>> {
        let roots = self.roots.clone().unwrap_or_else(system_roots);
        let built = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        built.map_err(|_| io::Error::other("this system has no root certificates; set a CA certificate"))
    }

    /// Never uses the system's roots, under which anyone can obtain a certificate.
    pub(crate) fn client_verifier(&self) -> io::Result<Arc<dyn ClientCertVerifier>> {
        let missing = || io::Error::other("verifying client certificates needs a CA certificate");
        let roots = self.roots.clone().ok_or_else(missing)?;
        let built = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        built.map_err(io::Error::other)
    }
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but aws-lc-rs adds minutes of C compilation"
        )]
        let mut provider = rustls::crypto::ring::default_provider();
        // Go's first choice too. It is faster than AES-256, and as strong as the key exchange.
        let preferred = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
        provider
            .cipher_suites
            .sort_by_key(|suite| suite.suite() != preferred);
        Arc::new(provider)
    });
    PROVIDER.clone()
}

/// The system's roots. They are cached once some have been found.
fn system_roots() -> Arc<RootCertStore> {
    static ROOTS: LazyLock<Mutex<Arc<RootCertStore>>> =
        LazyLock::new(|| Mutex::new(Arc::new(RootCertStore::empty())));
    let mut roots = ROOTS.lock();
    if roots.is_empty() {
        Arc::make_mut(&mut *roots).add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    roots.clone()
}

pub(crate) fn identity(
    chain: Vec<CertificateDer<'static>>,
    cert_path: &Path,
    key: &[u8],
    key_path: &Path,
) -> Result<Arc<CertifiedKey>, Error> {
    // The parser's error may quote the key.
    let key = PrivateKeyDer::from_pem_slice(key);
    let key = key.map_err(|_| unusable(key_path, "it holds no unencrypted private key in PEM format"))?;
    let certified = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            unusable(key_path, format!("it is not the key of {}", cert_path.display()))
        }
        rustls::Error::InvalidCertificate(error) => {
            unusable(cert_path, format!("it {}", describe_certificate_error(&error)))
        }
        _ => unusable(
            key_path,
            "the key must be RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519",
        ),
    });
    certified.map(Arc::new)
}

/// Returns the certificates in the PEM text of the file `path`, both encoded and parsed.
pub(crate) fn certificates(
    path: &Path,
    pem: &[u8],
) -> Result<(Vec<CertificateDer<'static>>, Vec<Certificate>), Error> {
    let encoded: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let encoded = encoded.map_err(|_| unusable(path, "it is truncated or not valid PEM"))?;
    if encoded.is_empty() {
        return Err(unusable(path, "it holds no certificate in PEM format"));
    }
    let parsed: Option<Vec<_>> = encoded.iter().map(|der| Certificate::parse(der)).collect();
    let parsed = parsed.ok_or_else(|| unusable(path, "it holds a malformed certificate"))?;
    Ok((encoded, parsed))
}

/// The certificates in a PEM text, without the keys or comments that it may also hold.
pub fn certificates_only(pem: &str) -> String {
    let blocks = pem.split("-----BEGIN CERTIFICATE-----").skip(1);
    let bodies = blocks.filter_map(|block| Some(block.split_once("-----END CERTIFICATE-----")?.0));
    bodies
        .map(|body| format!("-----BEGIN CERTIFICATE-----{body}-----END CERTIFICATE-----\n"))
        .collect()
}

fn read_all(files: &TlsFiles) -> Result<Contents, Error> {
    let contents = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(Vec::new()), read);
    Ok([
        contents(&files.ca)?,
        contents(&files.cert)?,
        contents(&files.key)?,
    ])
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let text = holdfast_file::read(path).map(String::into_bytes);
    text.map_err(|error| Error(format!("cannot read {}: {error}", path.display())))
}

fn unusable(path: &Path, cause: impl Display) -> Error {
    Error(format!("cannot use {}: {cause}", path.display()))
}
