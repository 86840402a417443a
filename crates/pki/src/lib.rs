//! A small certificate authority, for `holdfast tls`, `holdfast dev --secure`, controllers that have the issuing key, and tests.
//!
//! New keys are ECDSA P-256. Every certificate is verified before it is returned.
//! The common name (CN) is the holder's name and the organizations (O) are its groups. From the cluster's CA, only
//! a controller's certificate is valid both as a server's and as a client's.

mod key;
mod names;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_file::WriteOptions;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyUsagePurpose, PublicKeyData};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use x509_parser::pem::Pem;

pub use self::key::{Key, ProvenKey};
use self::names::Signer;

/// The group of controllers, which may use the peer port.
pub const CONTROLLERS: &str = "holdfast:controllers";
/// The group with the role `agent`.
pub const AGENTS: &str = "holdfast:agents";
/// The group with the role `admin`.
pub const ADMINS: &str = "holdfast:admins";
/// The default lifetime of a CA.
pub const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// The default lifetime of a certificate.
pub const LIFETIME: Duration = Duration::from_secs(365 * 86_400);
/// The name of the CA's files, without `.crt` or `.key`.
pub const CA_NAME: &str = "ca";

/// How long before its creation a certificate becomes valid, for hosts whose clocks are behind.
const CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;
/// The end of the year 9999, the last time that X.509 can express.
const LAST_MS: u64 = 253_402_300_799_000;

/// Why a certificate cannot be created, read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An argument or the contents of a file are invalid.
    #[error("{0}")]
    Invalid(String),
    /// A file would be overwritten.
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    /// A file cannot be read or written.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Generating a key or signing failed.
    #[error("cannot create the certificate: {0}")]
    Sign(#[from] rcgen::Error),
}

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A controller: a server and a client, in the group [`CONTROLLERS`].
    Controller,
    /// An agent: a client in the group [`AGENTS`], named after its host.
    Agent,
    /// A person or a program: a client.
    User,
    /// A load balancer or a driver: a server.
    Server,
    /// An instance: a server, and a client of its peers.
    Workload,
}

/// The period in which a certificate is valid, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The start.
    pub not_before_ms: u64,
    /// The end.
    pub not_after_ms: u64,
}

impl Validity {
    /// From a few minutes ago until `lifetime` from now.
    #[expect(
        clippy::disallowed_methods,
        reason = "verifiers use the real clock, never a simulated one"
    )]
    pub fn from_now(lifetime: Duration) -> Validity {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Validity::from_time(now.as_millis() as u64, lifetime)
    }

    /// Like [`Validity::from_now`], at a time in milliseconds since the Unix epoch.
    pub fn from_time(now_ms: u64, lifetime: Duration) -> Validity {
        let end = Duration::from_millis(now_ms).saturating_add(lifetime);
        Validity {
            not_before_ms: now_ms.saturating_sub(CLOCK_SKEW_MS),
            not_after_ms: end.as_millis().min(LAST_MS.into()) as u64,
        }
    }

    fn apply(self, params: &mut CertificateParams) {
        let time = |ms: u64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(ms.min(LAST_MS) / 1000);
        params.not_before = time(self.not_before_ms);
        params.not_after = time(self.not_after_ms);
    }
}

/// A certificate and its private key, in PEM.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
}

impl Issued {
    /// Creates `DIR/NAME.crt` and, readable only by its owner, `DIR/NAME.key`. Fails if either exists. Returns
    /// both paths, in that order.
    pub fn write(&self, dir: &Path, name: &str) -> Result<(PathBuf, PathBuf), Error> {
        let (cert, key) = paths(dir, name)?;
        match [key, cert]
            .into_iter()
            .find(|path| path.symlink_metadata().is_ok())
        {
            Some(path) => Err(Error::Exists(path)),
            None => self.replace(dir, name),
        }
    }

    /// Like [`Issued::write`], but replaces existing files, each atomically.
    pub fn replace(&self, dir: &Path, name: &str) -> Result<(PathBuf, PathBuf), Error> {
        let (cert, key) = paths(dir, name)?;
        fs::create_dir_all(dir).map_err(file_error("create", dir))?;
        write_atomically(&key, &self.key, 0o600)?;
        write_atomically(&cert, &self.cert, 0o644)?;
        Ok((cert, key))
    }
}

/// Who a certificate is for.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// What it is for.
    pub kind: Kind,
    /// The common name.
    pub name: &'a str,
    /// The DNS names and IP addresses of a controller or a server. They default to `name`. Clients have none.
    pub hosts: &'a [&'a str],
    /// The groups, besides that of its kind.
    pub groups: &'a [&'a str],
}

/// A CA with its private key.
pub struct Authority {
    files: Issued,
    signer: Signer,
    der: CertificateDer<'static>,
    /// The intermediate CAs from this one upwards, in PEM. Empty for a root.
    chain: String,
    subject: String,
    validity: Validity,
}

impl Authority {
    /// Creates a self-signed CA. Its subject is unique, so that it can share a bundle with its predecessor.
    pub fn generate(validity: Validity) -> Result<Authority, Error> {
        let key_pem = Key::generate_pem()?;
        let key = Key::from_pem(&key_pem)?;
        let mut params = CertificateParams::default();
        let id: String = params.key_identifier(&key)[..4]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Holdfast CA {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        validity.apply(&mut params);
        Authority::from_pem(params.self_signed(&key)?.pem(), key_pem)
    }

    /// Reads `DIR/ca.key`, and its certificate from `DIR/ca.crt`, which may be a bundle.
    pub fn load(dir: &Path) -> Result<Authority, Error> {
        let (cert_path, key_path) = paths(dir, CA_NAME)?;
        let bundle = holdfast_file::read(&cert_path).map_err(file_error("read", &cert_path))?;
        Authority::load_key(&key_path, bundle)
    }

    /// Reads a key, whose certificate must be in `bundle`.
    pub fn load_key(path: &Path, bundle: String) -> Result<Authority, Error> {
        let key = holdfast_file::read(path).map_err(file_error("read", path))?;
        Authority::from_pem(bundle, key)
            .map_err(|error| Error::Invalid(format!("cannot use {}: {error}", path.display())))
    }

    /// Parses a key, whose certificate must be in `bundle`.
    pub fn from_pem(bundle: String, key_pem: String) -> Result<Authority, Error> {
        let key = Key::from_pem(&key_pem)?;
        let pems: Vec<Pem> = Pem::iter_from_buffer(bundle.as_bytes())
            .map_while(Result::ok)
            .collect();
        let parsed = pems
            .iter()
            .filter_map(|pem| Some((&pem.contents, pem.parse_x509().ok()?)));
        let authorities: Vec<_> = parsed.filter(|(_, parsed)| parsed.is_ca()).collect();
        // A renewed CA keeps its key, so the bundle may hold it twice.
        let own = authorities
            .iter()
            .filter(|(_, parsed)| *parsed.public_key().subject_public_key.data == *key.der_bytes());
        let Some(own) = own.max_by_key(|(_, parsed)| parsed.validity().not_after.timestamp()) else {
            return Err(Error::Invalid(
                "it is not the key of a CA in the CA file; a CA needs the basic constraint CA:TRUE"
                    .to_owned(),
            ));
        };
        if own
            .1
            .key_usage()
            .ok()
            .flatten()
            .is_some_and(|usage| !usage.value.key_cert_sign())
        {
            return Err(Error::Invalid(
                "its CA lacks the key usage keyCertSign".to_owned(),
            ));
        }
        let upwards = std::iter::successors(Some(own), |(_, below)| {
            authorities
                .iter()
                .find(|(_, above)| above.subject() == below.issuer())
        });
        let intermediates = upwards
            .take(authorities.len())
            .take_while(|(_, parsed)| parsed.subject() != parsed.issuer());
        let millis = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
        let der = CertificateDer::from(own.0.clone());
        Ok(Authority {
            signer: Signer::new(key, &own.1),
            der,
            chain: intermediates.map(|(der, _)| names::to_pem(der)).collect(),
            subject: own.1.subject().to_string(),
            validity: Validity {
                not_before_ms: millis(own.1.validity().not_before),
                not_after_ms: millis(own.1.validity().not_after),
            },
            files: Issued {
                cert: bundle,
                key: key_pem,
            },
        })
    }

    /// The CA's certificate, in PEM.
    pub fn cert(&self) -> &str {
        &self.files.cert
    }

    /// The CA's private key, in PEM.
    pub fn key(&self) -> &str {
        &self.files.key
    }

    /// The CA's distinguished name.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// The authority key identifier in the certificates that it issues.
    pub fn key_id(&self) -> &[u8] {
        &self.signer.key_id
    }

    /// The CA's period of validity.
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// Creates `DIR/ca.crt` and `DIR/ca.key`, as [`Issued::write`] does.
    pub fn write(&self, dir: &Path) -> Result<(PathBuf, PathBuf), Error> {
        self.files.write(dir, CA_NAME)
    }

    /// Issues a certificate with a new key. It expires with the CA at the latest. See [`Subject`].
    pub fn issue(
        &self,
        kind: Kind,
        name: &str,
        hosts: &[&str],
        groups: &[&str],
        validity: Validity,
    ) -> Result<Issued, Error> {
        let key = Key::generate_pem()?;
        let subject = Subject {
            kind,
            name,
            hosts,
            groups,
        };
        let cert = self.sign(subject, &Key::from_pem(&key)?, None, validity)?;
        Ok(Issued { cert, key })
    }

    /// Issues a certificate for an existing key, and returns it in PEM.
    pub fn certify(
        &self,
        subject: Subject<'_>,
        key: &ProvenKey,
        serial: Vec<u8>,
        validity: Validity,
    ) -> Result<String, Error> {
        self.sign(subject, &key.0, Some(serial), validity)
    }

    fn sign(
        &self,
        subject: Subject<'_>,
        key: &impl PublicKeyData,
        serial: Option<Vec<u8>>,
        validity: Validity,
    ) -> Result<String, Error> {
        if self.validity.not_after_ms <= validity.not_before_ms {
            return Err(Error::Invalid("the CA has expired; create a new one".to_owned()));
        }
        let validity = Validity {
            not_after_ms: validity.not_after_ms.min(self.validity.not_after_ms),
            ..validity
        };
        let mut params = subject.params()?;
        params.serial_number = serial.map(Into::into);
        validity.apply(&mut params);
        let der = CertificateDer::from(self.signer.sign(&params, key)?);
        self.verify(&der, subject.kind, validity.not_after_ms).map_err(|error| {
            Error::Invalid(format!(
                "the CA '{}' cannot issue this certificate, which would be rejected with: {error}; check the CA's name \
                 constraints, or issue it with the CA's own tool",
                self.subject
            ))
        })?;
        Ok(names::to_pem(&der) + &self.chain)
    }

    /// Verifies a certificate as a handshake at that time would.
    fn verify(
        &self,
        der: &CertificateDer<'_>,
        kind: Kind,
        wall_ms: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let time = UnixTime::since_unix_epoch(Duration::from_millis(wall_ms));
        let provider = key::provider();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.der.clone())?;
        if kind == Kind::Server {
            let algorithms = provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(der)?,
                &roots,
                &[],
                time,
                algorithms,
            )?;
        } else {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into()).build()?;
            verifier.verify_client_cert(der, &[], time)?;
        }
        Ok(())
    }
}

impl Subject<'_> {
    /// Checks that a certificate can be issued for it.
    pub fn check(self) -> Result<(), Error> {
        self.params().map(drop)
    }

    fn params(self) -> Result<CertificateParams, Error> {
        let Subject {
            kind,
            name,
            hosts,
            groups,
        } = self;
        let (usages, own_group) = match kind {
            Kind::Controller => (vec![ServerAuth, ClientAuth], Some(CONTROLLERS)),
            Kind::Agent => (vec![ClientAuth], Some(AGENTS)),
            Kind::User => (vec![ClientAuth], None),
            Kind::Server => (vec![ServerAuth], None),
            Kind::Workload => (vec![ServerAuth, ClientAuth], None),
        };
        let hosts = if !usages.contains(&ServerAuth) {
            Vec::new()
        } else if hosts.is_empty() {
            vec![check_host(name)?]
        } else {
            hosts.iter().copied().map(check_host).collect::<Result<_, _>>()?
        };
        if kind != Kind::Controller && groups.contains(&CONTROLLERS) {
            return Err(Error::Invalid(format!(
                "only a controller can be in the group {CONTROLLERS}"
            )));
        }
        let others = groups.iter().copied().filter(|group| Some(*group) != own_group);
        let groups: Vec<&str> = own_group.into_iter().chain(others).collect();
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = names::subject(name, &groups)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }
}

/// Whether a certificate can be valid for `host`.
pub fn is_host(host: &str) -> bool {
    check_host(host).is_ok()
}

fn check_host(host: &str) -> Result<String, Error> {
    let bare = host.trim_matches(['[', ']']);
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label);
    if is_name || bare.parse::<std::net::IpAddr>().is_ok() {
        Ok(bare.to_owned())
    } else {
        Err(Error::Invalid(format!(
            "host {host:?} must be a DNS name or an IP address, without a port"
        )))
    }
}

/// `DIR/NAME.crt` and `DIR/NAME.key`.
pub fn paths(dir: &Path, name: &str) -> Result<(PathBuf, PathBuf), Error> {
    if name.is_empty() || name.contains('/') {
        return Err(Error::Invalid(format!("{name:?} cannot be the name of a file")));
    }
    Ok((dir.join(format!("{name}.crt")), dir.join(format!("{name}.key"))))
}

/// Replaces a file atomically. A symbolic link stays, and its target is replaced.
pub fn write_atomically(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    holdfast_file::replace(path, text, WriteOptions::with_mode(mode)).map_err(file_error("write", path))
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::File { action, path, source }
}
