//! Subjects with several organizations (O), one for each group.
//!
//! rcgen keeps one value per attribute type. Each group therefore gets a placeholder type whose encoding is as
//! long as that of O, and the placeholders are renamed both in the bytes that are signed and in the result.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, Issuer, PublicKeyData, SignatureAlgorithm, SigningKey,
};

use crate::{Error, Key};

/// The DER encoding of the object identifier 2.5.4.N, without N.
const ATTRIBUTE_TYPE: [u8; 4] = [6, 3, 0x55, 4];
/// N for an organization.
const ORGANIZATION: u8 = 10;
/// The values of N that serve as placeholders.
const PLACEHOLDERS: std::ops::Range<u8> = 112..128;
/// Length of a line of PEM.
const PEM_COLUMNS: usize = 64;

/// A CA's key, which renames the placeholders before it signs.
pub(crate) struct Signer(pub(crate) Key);

impl PublicKeyData for Signer {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for Signer {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0.sign(&rename_placeholders(message))
    }
}

pub(crate) fn subject(name: &str, groups: &[&str]) -> Result<DistinguishedName, Error> {
    let is_invalid = |text: &&&str| text.is_empty() || text.contains(char::is_control);
    if let Some(text) = groups.iter().chain([&name]).find(is_invalid) {
        return Err(Error::Invalid(format!(
            "{text:?} is empty or contains a control character"
        )));
    }
    if groups.len() > PLACEHOLDERS.len() {
        let text = format!(
            "a certificate has at most {} groups, got {}",
            PLACEHOLDERS.len(),
            groups.len()
        );
        return Err(Error::Invalid(text));
    }
    let mut subject = DistinguishedName::new();
    for (group, placeholder) in groups.iter().zip(PLACEHOLDERS) {
        subject.push(DnType::CustomDnType(vec![2, 5, 4, placeholder.into()]), *group);
    }
    subject.push(DnType::CommonName, name);
    Ok(subject)
}

/// Returns the signed certificate in DER.
pub(crate) fn sign(
    params: &CertificateParams,
    key: &impl PublicKeyData,
    issuer: &Issuer<'_, Signer>,
) -> Result<Vec<u8>, Error> {
    Ok(rename_placeholders(params.signed_by(key, issuer)?.der()))
}

pub(crate) fn to_pem(der: &[u8]) -> String {
    let encoded = BASE64_STANDARD.encode(der);
    let lines: Vec<_> = encoded
        .as_bytes()
        .chunks(PEM_COLUMNS)
        .map(String::from_utf8_lossy)
        .collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

fn rename_placeholders(der: &[u8]) -> Vec<u8> {
    let rename = |(index, byte): (usize, &u8)| {
        if der[..index].ends_with(&ATTRIBUTE_TYPE) && PLACEHOLDERS.contains(byte) {
            ORGANIZATION
        } else {
            *byte
        }
    };
    der.iter().enumerate().map(rename).collect()
}
