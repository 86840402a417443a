//! Tests of renewals under right and wrong clocks. The certificates last 30 days.

use holdfast_tls::tokio_rustls::rustls::pki_types::CertificateDer;
use holdfast_tls::tokio_rustls::rustls::pki_types::pem::PemObject;

use super::*;

const DAY_MS: u64 = 86_400_000;
/// The day on which the CA is created, since the Unix epoch.
const FIRST_DAY: u64 = 20_000;

struct Fixture {
    issuer: Issuer,
    key: ProvenKey,
}

fn unconfirmed(day: u64) -> Now {
    Now::unconfirmed((FIRST_DAY + day) * DAY_MS)
}

fn confirmed(day: u64) -> Now {
    Now {
        is_confirmed: true,
        ..unconfirmed(day)
    }
}

fn parse(pem: &str) -> Certificate {
    Certificate::parse(&CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap()
}

fn is_valid(certificate: &Certificate, day: u64) -> bool {
    (certificate.not_before_ms..=certificate.not_after_ms).contains(&confirmed(day).ms)
}

impl Fixture {
    fn new() -> Fixture {
        let validity = Validity::from_time(confirmed(0).ms, pki::CA_LIFETIME);
        let key = pki::Key::from_pem(&pki::Key::generate_pem().unwrap()).unwrap();
        Fixture {
            issuer: Issuer::new(Authority::generate(validity).unwrap()),
            key: ProvenKey::from_request(&key.request().unwrap()).unwrap(),
        }
    }

    fn issue(&self, day: u64) -> Certificate {
        let subject = Subject {
            kind: Kind::Controller,
            name: "one",
            hosts: &[],
            groups: &[],
        };
        let issued = self.issuer.issue(subject, &self.key, 1, confirmed(day).ms, 2);
        parse(&issued.unwrap())
    }

    /// The successor of a certificate that must be due, and which must not be due itself.
    fn renew(&self, old: &Certificate, now: Now) -> Certificate {
        assert!(self.issuer.is_due(old, now), "{now:?}");
        let new = parse(&self.issuer.renew(old, &self.key, now, 3).unwrap());
        assert!(!self.issuer.is_due(&new, now), "{now:?}");
        new
    }
}

#[test]
fn only_a_confirmed_time_renews_early() {
    let fixture = Fixture::new();
    let old = fixture.issue(0);
    assert!(!fixture.issuer.is_due(&old, confirmed(19)));
    assert!(!fixture.issuer.is_due(&old, unconfirmed(25)));
    assert!(!fixture.issuer.is_due(&old, Now::unconfirmed(0)));
    assert_eq!(fixture.renew(&old, confirmed(25)).lifetime_ms(), 30 * DAY_MS);
}

#[test]
fn renewal_by_an_unconfirmed_clock_is_valid_whether_or_not_that_is_right() {
    let fixture = Fixture::new();
    let old = fixture.issue(100);
    for day in [50, 128, 160, 2000] {
        let new = fixture.renew(&old, unconfirmed(day));
        assert!(is_valid(&new, day) && is_valid(&new, 101), "{day}");
        assert_eq!(fixture.renew(&new, confirmed(104)).lifetime_ms(), 30 * DAY_MS);
    }
}

#[test]
fn certificate_from_the_future_is_replaced() {
    let fixture = Fixture::new();
    for now in [unconfirmed(1), confirmed(1)] {
        assert!(is_valid(&fixture.renew(&fixture.issue(25), now), 1));
    }
}
