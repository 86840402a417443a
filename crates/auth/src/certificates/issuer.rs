//! Decides which certificates are renewed and when, and issues them.

use std::time::Duration;

use holdfast_tls::{Certificate, Tls, serial_number};
use node::config::TlsConfig;
use pki::{Authority, Kind, ProvenKey, Subject, Validity};

/// A controller's issuing key.
pub struct Issuer {
    authority: Authority,
    lifetime: Duration,
    peer_names: Vec<String>,
}

impl Issuer {
    /// Reads `tls.ca_key`, if it is set. Its certificate must be in the CA bundle that `files` has in use. Blocks.
    pub fn load(config: &TlsConfig, files: &Tls) -> Result<Option<Issuer>, pki::Error> {
        let Some(path) = &config.ca_key else {
            return Ok(None);
        };
        Ok(Some(Issuer {
            authority: Authority::load_key(path, files.authorities_pem())?,
            lifetime: config.lifetime(),
            peer_names: config.peer_names.clone(),
        }))
    }

    /// An issuer with the default settings, for a cluster whose first controller does not run yet.
    pub fn new(authority: Authority) -> Issuer {
        Issuer {
            authority,
            lifetime: TlsConfig::default().lifetime(),
            peer_names: Vec::new(),
        }
    }

    /// The CA bundle, in PEM.
    pub fn authorities(&self) -> &str {
        self.authority.cert()
    }

    /// The issuing key, in PEM.
    pub(super) fn key(&self) -> &str {
        self.authority.key()
    }

    /// The kind of a certificate that may be renewed. One that a renewal would alter is left to the tool that issued it.
    fn kind_of(&self, certificate: &Certificate) -> Option<Kind> {
        let is_in = |group: &str| certificate.organizations.iter().any(|name| name == group);
        if certificate.has_other_names {
            None
        } else if certificate.is_controller(&self.peer_names) {
            is_in(pki::CONTROLLERS).then_some(Kind::Controller)
        } else if is_in(pki::AGENTS) {
            certificate.hosts.is_empty().then_some(Kind::Agent)
        } else {
            certificate.is_issued_by_controller().then_some(Kind::User)
        }
    }

    /// Whether a certificate that may be renewed is from another CA, which may have the same name.
    pub(super) fn supersedes(&self, certificate: &Certificate) -> bool {
        let is_own = certificate.issuer == self.authority.subject()
            && certificate.issuer_key_id == self.authority.key_id();
        !is_own && self.kind_of(certificate).is_some()
    }

    /// Whether a certificate is renewed now: after two thirds of its lifetime, or because it predates a rotation of the CA.
    pub fn is_due(&self, certificate: &Certificate, wall_ms: u64) -> bool {
        // Near the CA's end, a renewal would last no longer.
        let is_aged = wall_ms >= certificate.renewal_ms()
            && certificate.not_after_ms < self.authority.validity().not_after_ms;
        self.supersedes(certificate) || (is_aged && self.kind_of(certificate).is_some())
    }

    /// Issues the successor of a certificate that is due, and returns it in PEM.
    pub fn renew(&self, old: &Certificate, key: &ProvenKey, random: u64) -> Result<String, pki::Error> {
        let hosts: Vec<&str> = old.hosts.iter().map(String::as_str).collect();
        let groups: Vec<&str> = old.organizations.iter().map(String::as_str).collect();
        let subject = Subject {
            kind: self.kind_of(old).unwrap_or(Kind::User),
            name: &old.common_name,
            hosts: &hosts,
            groups: &groups,
        };
        self.issue(subject, key, old.family(), random)
    }

    pub(super) fn issue(
        &self,
        subject: Subject<'_>,
        key: &ProvenKey,
        family: u64,
        random: u64,
    ) -> Result<String, pki::Error> {
        let validity = Validity::from_now(self.lifetime);
        self.authority
            .certify(subject, key, serial_number(family, random), validity)
    }
}
