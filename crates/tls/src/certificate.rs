//! The fields of an X.509 certificate that Holdfast uses or shows.

use std::net::IpAddr;
use std::path::Path;

use x509_parser::prelude::{
    ASN1Time, AttributeTypeAndValue, GeneralName, ParsedExtension, parse_x509_certificate,
};

use crate::{Error, files};

/// The organization (O) in the certificates of controllers.
pub const CONTROLLERS: &str = "holdfast:controllers";
/// How long before its creation Holdfast makes a certificate valid.
const BACKDATING_MS: u64 = 5 * 60 * 1000;
/// Remaining validity at which any certificate needs attention.
const NOTICE_MS: u64 = 14 * 86_400_000;

/// A parsed certificate. Parsing does not verify it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's common name (CN). Empty if it has none.
    pub common_name: String,
    /// The subject's organizations (O).
    pub organizations: Vec<String>,
    /// The serial number in lowercase hexadecimal, without colons.
    pub serial: String,
    /// The start of its validity, in milliseconds since the Unix epoch.
    pub not_before_ms: u64,
    /// The end of its validity, in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The DNS names and IP addresses that it is valid for.
    pub hosts: Vec<String>,
    /// The authority key identifier, which tells CAs with the same name apart. Empty if it has none.
    pub issuer_key_id: Vec<u8>,
    /// Whether it has names besides the common name, the organizations and the hosts.
    pub has_other_names: bool,
}

impl Certificate {
    /// Parses a certificate in DER.
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = parse_x509_certificate(der).ok()?;
        let text = |value: &AttributeTypeAndValue<'_>| value.as_str().ok().map(str::to_owned);
        let millis = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
        let subject = parsed.subject();
        let serial = parsed.serial.to_bytes_be();
        let alternative_names = parsed.subject_alternative_name().ok().flatten();
        let names = alternative_names
            .iter()
            .flat_map(|names| &names.value.general_names);
        let issuer_key_id =
            parsed
                .iter_extensions()
                .find_map(|extension| match extension.parsed_extension() {
                    ParsedExtension::AuthorityKeyIdentifier(id) => {
                        Some(id.key_identifier.as_ref()?.0.to_vec())
                    }
                    _ => None,
                });
        let has_other_names = subject.iter_attributes().count() != 1 + subject.iter_organization().count()
            || names.clone().any(|name| host(name).is_none());
        Some(Certificate {
            // Go, and therefore etcd, uses the last one.
            common_name: subject
                .iter_common_name()
                .last()
                .and_then(text)
                .unwrap_or_default(),
            organizations: subject.iter_organization().filter_map(text).collect(),
            serial: serial.iter().map(|byte| format!("{byte:02x}")).collect(),
            not_before_ms: millis(parsed.validity().not_before),
            not_after_ms: millis(parsed.validity().not_after),
            subject: subject.to_string(),
            issuer: parsed.issuer().to_string(),
            hosts: names.filter_map(host).collect(),
            issuer_key_id: issuer_key_id.unwrap_or_default(),
            has_other_names,
        })
    }

    /// Reads all certificates of a PEM file. There is at least one.
    pub fn read_all(path: &Path) -> Result<Vec<Certificate>, Error> {
        Ok(files::certificates(path, &files::read(path)?)?.1)
    }

    /// The time from its creation to its expiry, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        let validity_ms = self.not_after_ms.saturating_sub(self.not_before_ms);
        if validity_ms > BACKDATING_MS {
            validity_ms - BACKDATING_MS
        } else {
            validity_ms
        }
    }

    /// When it is due for renewal, after two thirds of its lifetime, in milliseconds since the Unix epoch.
    pub fn renewal_ms(&self) -> u64 {
        self.not_after_ms - self.lifetime_ms() / 3
    }

    /// From when its expiry needs attention: two weeks ahead, or in the last quarter of a shorter lifetime.
    pub fn notice_ms(&self) -> u64 {
        self.not_after_ms - NOTICE_MS.min(self.lifetime_ms() / 4)
    }

    /// Whether it belongs to a controller: it has the organization [`CONTROLLERS`], or a common name in `names`.
    pub fn is_controller(&self, names: &[String]) -> bool {
        self.organizations.iter().any(|name| name == CONTROLLERS) || names.contains(&self.common_name)
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}
