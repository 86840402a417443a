//! When an instance needs a new certificate. It gets one with each request for its secrets.

use std::collections::BTreeMap;

use holdfast_tls::Identity;
use types::workload_tls::{IDENTITY_SECRET, OUTAGE_GRACE_MS};

/// What a certificate was requested for.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewal {
    /// When two thirds of the lifetime that it had left have passed, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "1")]
    due_ms: u64,
    /// The instance's address. A sandbox gets its own only after the first request.
    #[prost(string, tag = "2")]
    address: String,
}

impl Renewal {
    /// Returns the renewal of the certificate among values that have just arrived, if there is one. Fails if its lifetime is over,
    /// so that a controller whose clock is behind replaces no working one.
    pub fn of(
        values: &BTreeMap<String, Vec<u8>>,
        address: &str,
        wall_ms: u64,
    ) -> Result<Option<Renewal>, String> {
        let Some(pem) = values.get(IDENTITY_SECRET) else {
            return Ok(None);
        };
        let identity = Identity::parse(pem).map_err(|error| error.to_string())?;
        let left_ms = identity.expires_ms().checked_sub(wall_ms + OUTAGE_GRACE_MS);
        let left_ms = left_ms.ok_or(
            "its new certificate is past its lifetime; check the clocks of this host and the controllers",
        )?;
        Ok(Some(Renewal {
            due_ms: wall_ms + left_ms / 3 * 2,
            address: address.to_owned(),
        }))
    }

    /// Whether the instance's address was known.
    pub fn has_address(&self) -> bool {
        !self.address.is_empty()
    }

    /// Whether the certificate is old, or lacks the instance's address.
    pub fn is_due(&self, address: &str, wall_ms: u64) -> bool {
        wall_ms >= self.due_ms || (!address.is_empty() && address != self.address)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pki::{Authority, Kind, Validity};

    use super::*;

    #[test]
    fn a_certificate_is_renewed_for_its_age_or_a_new_address_and_never_by_an_expired_one() {
        const NOW: u64 = 1_800_000_000_000;
        let validity = Validity::from_time(NOW, Duration::from_millis(90_000 + OUTAGE_GRACE_MS));
        let authority = Authority::generate(validity).unwrap();
        let issued = authority.issue(Kind::Server, "db", &[], &[], validity).unwrap();
        let values = [(
            IDENTITY_SECRET.to_owned(),
            (issued.cert + &issued.key).into_bytes(),
        )]
        .into();
        let renewal = Renewal::of(&values, "a", NOW).unwrap().unwrap();
        assert!(!renewal.is_due("a", NOW + 59_000) && !renewal.is_due("", NOW));
        assert!(renewal.is_due("a", NOW + 60_000) && renewal.is_due("b", NOW));
        assert!(Renewal::of(&values, "a", NOW + 91_000).is_err());
        assert_eq!(Renewal::of(&BTreeMap::new(), "a", NOW), Ok(None));
    }
}
