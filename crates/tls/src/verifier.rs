//! Verifies client certificates: the chain through webpki, and then whether the client is a controller.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::Certificate;

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) chains: Arc<dyn ClientCertVerifier>,
    pub(crate) is_mandatory: bool,
    /// Whether the handshake lists the trusted CAs.
    pub(crate) names_authorities: bool,
    /// If set, only controllers are accepted, and these common names count as controllers.
    pub(crate) controllers: Option<Vec<String>>,
}

pub(crate) fn check_controller(leaf: Option<&CertificateDer<'_>>, names: &[String]) -> Result<(), Error> {
    match leaf.and_then(|leaf| Certificate::parse(leaf)) {
        Some(certificate) if certificate.is_controller(names) => Ok(()),
        _ => Err(CertificateError::ApplicationVerificationFailure.into()),
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    /// Usually names no CA. Given a list, Go clients withhold a certificate from another CA, and would be treated as
    /// anonymous instead of learning why.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        if self.names_authorities {
            self.chains.root_hint_subjects()
        } else {
            &[]
        }
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chains.verify_client_cert(leaf, intermediates, now)?;
        match &self.controllers {
            Some(names) => check_controller(Some(leaf), names)?,
            None => drop(Certificate::parse(leaf).ok_or(CertificateError::BadEncoding)?),
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
