//! Decides which certificates are renewed and when, and issues them.

use std::time::Duration;

use holdfast_tls::{Certificate, Tls, serial_number};
use node::config::TlsConfig;
use pki::{Authority, Kind, ProvenKey, Subject, Validity};

use crate::Now;

/// Without a confirmed time, a certificate is due in the last of this many parts of its lifetime.
const URGENT_PARTS: u64 = 10;
/// By how much a certificate may outlast one that is issued now before it counts as dated by a wrong clock.
const OVERLONG_MS: u64 = 5 * 60 * 1000;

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

    /// The CA, for certificates that are not renewed.
    pub(super) fn authority(&self) -> &Authority {
        &self.authority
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

    /// Whether a certificate is renewed now: because of its age, because it predates a rotation of the CA, or because a
    /// controller with a wrong clock has issued it.
    pub fn is_due(&self, certificate: &Certificate, now: Now) -> bool {
        let authority = self.authority.validity();
        // A clock that is behind the CA's creation is certainly wrong.
        if self.kind_of(certificate).is_none() || now.ms < authority.not_before_ms {
            return false;
        }
        let lifetime_ms = self.lifetime.as_millis() as u64;
        let left_ms = certificate.not_after_ms.saturating_sub(now.ms);
        let is_aged = if now.is_confirmed {
            now.ms >= certificate.renewal_ms()
        } else {
            left_ms <= certificate.lifetime_ms().min(lifetime_ms) / URGENT_PARTS
        };
        let is_overlong = now.is_confirmed && left_ms > lifetime_ms.saturating_add(OVERLONG_MS);
        let is_misdated = now.ms < certificate.not_before_ms || is_overlong;
        // Near the CA's end, a renewal would last no longer.
        let can_extend = certificate.not_after_ms < authority.not_after_ms;
        self.supersedes(certificate)
            || (is_aged && can_extend)
            || (is_misdated && certificate.is_issued_by_controller())
    }

    /// Issues the successor of a certificate that is due, and returns it in PEM. Unless the time is confirmed, it is also
    /// valid whenever the old one is, so that a wrong clock takes nothing away.
    pub fn renew(
        &self,
        old: &Certificate,
        key: &ProvenKey,
        now: Now,
        random: u64,
    ) -> Result<String, pki::Error> {
        let hosts: Vec<&str> = old.hosts.iter().map(String::as_str).collect();
        let groups: Vec<&str> = old.organizations.iter().map(String::as_str).collect();
        let subject = Subject {
            kind: self.kind_of(old).unwrap_or(Kind::User),
            name: &old.common_name,
            hosts: &hosts,
            groups: &groups,
        };
        let mut validity = Validity::from_time(now.ms, self.lifetime);
        if !now.is_confirmed {
            validity.not_before_ms = validity.not_before_ms.min(old.not_before_ms);
            validity.not_after_ms = validity.not_after_ms.max(old.not_after_ms);
        }
        self.authority
            .certify(subject, key, serial_number(old.family(), random), validity)
    }

    /// Issues the first certificate of a family, and returns it in PEM.
    pub(super) fn issue(
        &self,
        subject: Subject<'_>,
        key: &ProvenKey,
        family: u64,
        now_ms: u64,
        random: u64,
    ) -> Result<String, pki::Error> {
        let validity = Validity::from_time(now_ms, self.lifetime);
        self.authority
            .certify(subject, key, serial_number(family, random), validity)
    }
}

#[cfg(test)]
mod tests;
