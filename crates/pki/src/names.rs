//! Signs certificates whose names repeat an attribute.
//!
//! rcgen keeps one value per attribute type, but a subject has an organization (O) for each group, and a CA's name may
//! be `DC=example, DC=com`. rcgen therefore makes a draft, in which each group has a placeholder type. The placeholders
//! are renamed, the CA's name is inserted as it is encoded in its certificate, and the result is signed again.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyIdMethod, PublicKeyData, SigningKey};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use crate::{Error, Key};

/// The DER encoding of the object identifier 2.5.4.N, without N.
const ATTRIBUTE_TYPE: [u8; 4] = [6, 3, 0x55, 4];
/// N for an organization.
const ORGANIZATION: u8 = 10;
/// The values of N that serve as placeholders.
const PLACEHOLDERS: std::ops::Range<u8> = 112..128;
/// Length of a line of PEM.
const PEM_COLUMNS: usize = 64;

/// The positions of the names among the signed fields (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;
const SUBJECT_FIELD: usize = 5;
const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 3;

/// A CA's key, with what identifies it in the certificates that it signs.
pub(crate) struct Signer {
    key: Key,
    /// In DER.
    name: Vec<u8>,
    pub(crate) key_id: Vec<u8>,
}

impl Signer {
    pub(crate) fn new(key: Key, authority: &X509Certificate<'_>) -> Signer {
        let key_id = authority
            .iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            });
        Signer {
            name: authority.subject().as_raw().to_vec(),
            key_id: key_id.unwrap_or_else(|| CertificateParams::default().key_identifier(&key)),
            key,
        }
    }

    /// Returns the signed certificate in DER.
    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<Vec<u8>, Error> {
        let mut issuer = CertificateParams::default();
        issuer.key_identifier_method = KeyIdMethod::PreSpecified(self.key_id.clone());
        let draft = params.signed_by(key, &Issuer::new(issuer, &self.key))?;
        let parts = elements(draft.der())?;
        let mut fields = elements(parts[0])?;
        let subject = rename_placeholders(fields[SUBJECT_FIELD]);
        fields[SUBJECT_FIELD] = &subject;
        fields[ISSUER_FIELD] = &self.name;
        let signed = encode(SEQUENCE, &fields);
        let signature = encode(BIT_STRING, &[&[0], &self.key.sign(&signed)?]);
        Ok(encode(SEQUENCE, &[&signed, parts[1], &signature]))
    }
}

/// The encoded elements of a DER sequence.
fn elements(sequence: &[u8]) -> Result<Vec<&[u8]>, rcgen::Error> {
    let parse = |der| Any::from_der(der).map_err(|_| rcgen::Error::CouldNotParseCertificate);
    let mut rest = parse(sequence)?.1.data;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (element, after) = rest.split_at(rest.len() - parse(rest)?.0.len());
        elements.push(element);
        rest = after;
    }
    Ok(elements)
}

fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let bytes = content.len().to_be_bytes();
    let significant = &bytes[content.len().leading_zeros() as usize / 8..];
    let length = match content.len() {
        short @ ..0x80 => vec![short as u8],
        _ => [&[0x80 | significant.len() as u8], significant].concat(),
    };
    [&[tag], &length[..], &content].concat()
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
