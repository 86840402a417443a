//! Private keys of every kind that TLS accepts. rcgen alone reads only PKCS#8, which cfssl and cert-manager do not write.

use rcgen::{CertificateParams, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::Error;

/// A private key.
pub struct Key {
    signer: Box<dyn rustls::sign::Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: Vec<u8>,
}

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but aws-lc-rs adds minutes of C compilation"
)]
pub(crate) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

impl Key {
    /// Returns a new key in PEM. It is P-256, because rcgen's default, P-384, makes handshakes many times as expensive.
    pub fn generate_pem() -> Result<String, Error> {
        Ok(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
    }

    /// Parses the first key in a PEM text.
    pub fn from_pem(pem: &str) -> Result<Key, Error> {
        let algorithms = [
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let parse = || {
            let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
            let key = provider().key_provider.load_private_key(der).ok()?;
            let info = key.public_key()?;
            let public = SubjectPublicKeyInfo::from_der(&info)
                .ok()?
                .1
                .subject_public_key
                .data
                .to_vec();
            let (signer, algorithm) = algorithms
                .into_iter()
                .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))?;
            Some(Key {
                signer,
                algorithm,
                public,
            })
        };
        parse().ok_or_else(|| {
            let text = "it holds no unencrypted RSA (2048 to 4096 bits), ECDSA (P-256, P-384) or Ed25519 key in PEM format";
            Error::Invalid(text.to_owned())
        })
    }

    /// Returns a certificate signing request in PEM, which only proves possession of the key.
    pub fn request(&self) -> Result<String, Error> {
        Ok(CertificateParams::default().serialize_request(self)?.pem()?)
    }
}

impl PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer
            .sign(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// A public key whose holder has signed a request.
pub struct ProvenKey(pub(crate) rcgen::PublicKey);

impl ProvenKey {
    /// Verifies a certificate signing request in PEM. Everything in it but the key is ignored.
    pub fn from_request(pem: &str) -> Result<ProvenKey, Error> {
        let request = rcgen::CertificateSigningRequestParams::from_pem(pem);
        let request = request
            .map_err(|error| Error::Invalid(format!("invalid certificate signing request: {error}")))?;
        Ok(ProvenKey(request.public_key))
    }

    /// The encoded key.
    pub fn bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    /// Whether it is the key of the first certificate in a PEM text.
    pub fn is_key_of(&self, certificate: &str) -> bool {
        let pem = x509_parser::pem::parse_x509_pem(certificate.as_bytes());
        pem.is_ok_and(|(_, pem)| {
            pem.parse_x509()
                .is_ok_and(|parsed| *parsed.public_key().subject_public_key.data == *self.bytes())
        })
    }
}
