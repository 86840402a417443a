//! Issues the client certificates of namespaces. Their holders cannot renew them, because stock etcd clients could not
//! anyway, and so a lost one expires.

use std::time::Duration;

use holdfast_tls::Home;
use pki::{Kind, ProvenKey, Subject, Validity};
use proto::v1;
use tonic::Status;

use super::{CertificatesService, invalid};
use crate::service::check_name;

impl CertificatesService {
    /// Implements `Certificates.IssueForNamespace`.
    pub(super) async fn certify_namespace(
        &self,
        request: &v1::NamespaceCertificateRequest,
    ) -> Result<v1::IssuedCertificate, Status> {
        check_name("namespace", &request.namespace)?;
        let key = ProvenKey::from_request(&request.signing_request).map_err(invalid)?;
        let core = self.core();
        // An old map may have a deleted namespace of this name.
        core.read_map().await?;
        let space = core.find_key_space(&request.namespace).await?;
        let issuer = self.required_issuer().await?;
        let name = format!("namespace.{}", space.name);
        if core.tls().config().peer_names.contains(&name) {
            return Err(invalid(format!(
                "{name} is in tls.peer_names, so the certificate would be a controller's"
            )));
        }
        let call = crate::current()?;
        if !call.grants().is_ok_and(|grants| grants.enforced) {
            return Err(Status::failed_precondition(
                "authorization is off, so the certificate could use every namespace; run `holdfast auth enable` first",
            ));
        }
        if self
            .authorizer
            .store()
            .policy()
            .revoked
            .contains(&format!("user:{name}"))
        {
            return Err(Status::failed_precondition(format!(
                "user:{name} is revoked, which would cover a new certificate too; see `holdfast auth unrevoke`"
            )));
        }
        let home = Home {
            name: &space.name,
            id: Some(space.id.0),
        };
        let subject = Subject {
            kind: Kind::User,
            name: &name,
            hosts: &[],
            groups: &[&home.to_string()],
        };
        let lifetime = match request.ttl_ms {
            0 => pki::LIFETIME,
            ttl_ms => Duration::from_millis(ttl_ms),
        };
        let validity = Validity::from_time(core.raft().time_ms(), lifetime);
        // The leading byte keeps the number positive and its length fixed.
        let random = || core.env().rng.next_u64().to_be_bytes();
        let serial = [&[0x40][..], &random(), &random()].concat();
        let hex: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
        call.describe_change(format!("serial:{hex}"));
        let certificate = issuer.authority().certify(subject, &key, serial, validity);
        Ok(v1::IssuedCertificate {
            certificate: certificate.map_err(|error| Status::failed_precondition(error.to_string()))?,
            authorities: issuer.authorities().to_owned(),
            cluster: Some(self.contact()),
        })
    }
}
