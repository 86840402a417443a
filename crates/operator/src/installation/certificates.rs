//! Creates and renews the certificates that the user has not supplied, and registers the webhooks' with the API server.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use kubernetes::api::request;
use pki::{Authority, Kind, Validity};
use serde::Deserialize;
use serde_json::json;

use super::{Maintainer, Result, is_generated, read_secret, text, write_secret};

/// Annotation of a certificate's Secret that describes its subject, so that a change of names renews it.
const SUBJECT: &str = "holdfast.io/subject";

/// A CA and its certificates. If the user has supplied the first of those, the CA is the user's too, and none is issued.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthoritySpec {
    pub secret: String,
    /// False if the user's Secrets may appear later, as with cert-manager.
    generate: bool,
    certificates: Vec<CertificateSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct CertificateSpec {
    secret: String,
    /// `controller`, `agent`, `admin` or `server`.
    kind: String,
    name: String,
    hosts: Vec<String>,
    /// The ValidatingWebhookConfiguration that calls this server, if any.
    webhook: String,
    /// The Secret with the token in that webhook's path. Empty if the API server is authenticated otherwise.
    token_secret: String,
}

impl Maintainer {
    pub(super) async fn maintain_certificates(&self, spec: &AuthoritySpec) -> Result {
        let mut stored = Vec::new();
        for certificate in &spec.certificates {
            stored.push(read_secret(&self.secrets, &certificate.secret).await?);
        }
        let generates = spec.generate
            && stored
                .first()
                .is_some_and(|first| first.as_ref().is_none_or(is_generated));
        let has_issued = stored.iter().flatten().any(is_generated);
        for (certificate, mut secret) in spec.certificates.iter().zip(stored) {
            let subject = format!(
                "{} {} {}",
                certificate.kind,
                certificate.name,
                certificate.hosts.join(",")
            );
            let is_stale =
                |old: &Secret| self.is_due(old) || old.annotations().get(SUBJECT) != Some(&subject);
            if generates
                && secret
                    .as_ref()
                    .is_none_or(|old| is_generated(old) && is_stale(old))
            {
                let authority = self.authority(&spec.secret, has_issued).await?;
                let mut next = secret.unwrap_or_default();
                next.annotations_mut().insert(SUBJECT.to_owned(), subject.clone());
                secret = Some(self.issue(&authority, certificate, next).await?);
            }
            if !certificate.webhook.is_empty() {
                self.register(certificate, secret.as_ref()).await?;
            }
        }
        Ok(())
    }

    /// Reads a CA, or creates it if it has issued nothing.
    async fn authority(&self, name: &str, has_issued: bool) -> Result<Authority> {
        if let Some(secret) = read_secret(&self.secrets, name).await? {
            return Ok(Authority::from_pem(
                text(&secret, "tls.crt"),
                text(&secret, "tls.key"),
            )?);
        }
        if has_issued {
            return Err(format!(
                "cannot renew certificates, because Secret {name} with their CA is missing; restore it"
            )
            .into());
        }
        let authority = Authority::generate(Validity::from_now(pki::CA_LIFETIME))?;
        let values = [("tls.crt", authority.cert()), ("tls.key", authority.key())];
        write_secret(&self.secrets, name, Secret::default(), &values).await?;
        Ok(authority)
    }

    async fn issue(
        &self,
        authority: &Authority,
        spec: &CertificateSpec,
        mut secret: Secret,
    ) -> Result<Secret> {
        let (kind, groups): (Kind, &[&str]) = match spec.kind.as_str() {
            "controller" => (Kind::Controller, &[]),
            "agent" => (Kind::Agent, &[]),
            "admin" => (Kind::User, &[pki::ADMINS]),
            "server" => (Kind::Server, &[]),
            other => return Err(format!("unknown kind of certificate {other:?}").into()),
        };
        let hosts: Vec<&str> = spec.hosts.iter().map(String::as_str).collect();
        let issued = authority.issue(
            kind,
            &spec.name,
            &hosts,
            groups,
            Validity::from_now(self.lifetime()),
        )?;
        self.schedule_renewal(&mut secret);
        let values = [
            ("ca.crt", authority.cert()),
            ("tls.crt", &issued.cert),
            ("tls.key", &issued.key),
        ];
        write_secret(&self.secrets, &spec.secret, secret, &values).await
    }

    /// Sets the fields of a webhook that the chart leaves out.
    async fn register(&self, spec: &CertificateSpec, secret: Option<&Secret>) -> Result {
        let path = match spec.token_secret.as_str() {
            "" => None,
            name => Some(format!("/validate/{}", self.path_token(name).await?)),
        };
        let api = Api::<ValidatingWebhookConfiguration>::all(self.client.clone());
        let name = &spec.webhook;
        let configuration = request(&format!("read the webhook configuration {name}"), || {
            api.get(name)
        })
        .await?;
        let ca = secret.map(|secret| text(secret, "ca.crt")).unwrap_or_default();
        let mut patches = Vec::new();
        for webhook in configuration.webhooks.iter().flatten() {
            let config = &webhook.client_config;
            let registered = config.ca_bundle.as_ref().map_or(&[][..], |bundle| &bundle.0);
            let mut patch = json!({});
            // A bundle that the user has set stays.
            if !ca.is_empty()
                && registered != ca.as_bytes()
                && (registered.is_empty() || secret.is_some_and(is_generated))
            {
                patch["caBundle"] = STANDARD.encode(&ca).into();
            }
            if path.is_some()
                && config
                    .service
                    .as_ref()
                    .is_some_and(|service| service.path != path)
            {
                patch["service"] = json!({"path": path});
            }
            patches
                .extend((patch != json!({})).then(|| json!({"name": webhook.name, "clientConfig": patch})));
        }
        if !patches.is_empty() {
            let patch = Patch::Strategic(json!({"webhooks": patches}));
            let options = PatchParams::default();
            request(&format!("update the webhook configuration {name}"), || {
                api.patch(name, &options, &patch)
            })
            .await?;
        }
        Ok(())
    }

    async fn path_token(&self, name: &str) -> Result<String> {
        if let Some(secret) = read_secret(&self.secrets, name).await? {
            return Ok(text(&secret, "token"));
        }
        // A new key is the source of randomness.
        let token = blake3::hash(keyring::Keyring::generate_line().as_bytes()).to_string();
        write_secret(&self.secrets, name, Secret::default(), &[("token", &token)]).await?;
        Ok(token)
    }
}
