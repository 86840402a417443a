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

    /// The CA bundle, in PEM.
    pub fn authorities(&self) -> &str {
        self.authority.cert()
    }

    /// The kind of a certificate that may be renewed.
    fn kind_of(&self, certificate: &Certificate) -> Option<Kind> {
        if certificate.is_controller(&self.peer_names) {
            Some(Kind::Controller)
        } else if certificate.organizations.iter().any(|group| group == pki::AGENTS) {
            Some(Kind::Agent)
        } else {
            certificate.is_issued_by_controller().then_some(Kind::User)
        }
    }

    /// Whether a certificate is renewed now: after two thirds of its lifetime, or because it predates a rotation of the CA.
    pub fn is_due(&self, certificate: &Certificate, wall_ms: u64) -> bool {
        let authority = self.authority.validity();
        let is_superseded = certificate.issuer != self.authority.subject();
        // Near the CA's end, a renewal would last no longer.
        let is_aged =
            wall_ms >= certificate.renewal_ms() && certificate.not_after_ms < authority.not_after_ms;
        self.kind_of(certificate).is_some() && (is_aged || is_superseded)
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
