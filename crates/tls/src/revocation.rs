//! Revocations by name and by serial number, which also cover renewals.
//!
//! A certificate that a controller has issued names its *family* in its serial number:
//!
//! ```text
//! "HFRN" | family: 8 bytes | random: 8 bytes
//! ```
//!
//! Any other certificate founds the family that is named by the last eight bytes of its serial number. A renewal keeps the
//! family, so revoking any member revokes them all, without a record of what was issued.

use std::collections::BTreeSet;

use crate::Certificate;

const MARKER: [u8; 4] = *b"HFRN";
const MARKER_HEX: &str = "4846524e";
const FAMILY_DIGITS: usize = 16;

/// A set of revoked certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations {
    names: BTreeSet<String>,
    serials: BTreeSet<String>,
    families: BTreeSet<u64>,
    /// The families of which a renewal is revoked. Only these cover a founder, so unrelated serial numbers with the same
    /// ending do not revoke each other.
    renewed_families: BTreeSet<u64>,
}

impl Revocations {
    /// Adds `user:NAME`, or `serial:HEX` in lower case and without leading zeros.
    pub fn add(&mut self, subject: &str) {
        if let Some(name) = subject.strip_prefix("user:") {
            self.names.insert(name.to_owned());
        } else if let Some(serial) = subject.strip_prefix("serial:") {
            self.serials.insert(serial.to_owned());
            self.families.insert(family(serial));
            self.renewed_families.extend(issued_family(serial));
        }
    }

    /// Whether a certificate is revoked.
    pub fn covers(&self, certificate: &Certificate) -> bool {
        let serial = certificate.serial.trim_start_matches('0');
        let is_in_family = match issued_family(serial) {
            Some(family) => self.families.contains(&family),
            None => self.renewed_families.contains(&family(serial)),
        };
        is_in_family || self.serials.contains(serial) || self.names.contains(&certificate.common_name)
    }
}

impl Certificate {
    /// Identifies a certificate together with its renewals.
    pub fn family(&self) -> u64 {
        family(&self.serial)
    }

    /// Whether a controller has issued it.
    pub fn is_issued_by_controller(&self) -> bool {
        issued_family(&self.serial).is_some()
    }
}

/// The serial number for a new member of a family.
pub fn serial_number(family: u64, random: u64) -> Vec<u8> {
    [&MARKER[..], &family.to_be_bytes(), &random.to_be_bytes()].concat()
}

fn issued_family(serial: &str) -> Option<u64> {
    let rest = serial
        .strip_prefix(MARKER_HEX)
        .filter(|rest| rest.len() == 2 * FAMILY_DIGITS)?;
    u64::from_str_radix(rest.get(..FAMILY_DIGITS)?, 16).ok()
}

fn family(serial: &str) -> u64 {
    let ending = || u64::from_str_radix(serial.get(serial.len().saturating_sub(FAMILY_DIGITS)..)?, 16).ok();
    issued_family(serial).or_else(ending).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(serial: &[u8]) -> Certificate {
        Certificate {
            serial: serial.iter().map(|byte| format!("{byte:02x}")).collect(),
            ..Certificate::default()
        }
    }

    #[test]
    fn revoking_one_member_revokes_its_family_and_no_other() {
        let founder = certificate(&[7; 20]);
        let first = certificate(&serial_number(founder.family(), 1));
        let second = certificate(&serial_number(first.family(), 2));
        let stranger = certificate(&serial_number(3, 2));
        for revoked in [&founder, &first, &second] {
            let mut revocations = Revocations::default();
            revocations.add(&format!("serial:{}", revoked.serial.trim_start_matches('0')));
            let covered = [&founder, &first, &second, &stranger].map(|member| revocations.covers(member));
            assert_eq!(covered, [true, true, true, false]);
        }
    }
}
