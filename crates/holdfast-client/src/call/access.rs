//! The methods for `holdfast.v1.Access`, `Certificates` and `Audit`. Their writes take no session.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use holdfast_api::v1::access_client::AccessClient;
use holdfast_api::v1::certificates_client::CertificatesClient;

type Stub = AccessClient<PinnedChannel>;

impl Client {
    /// Describes the caller: its principal, groups and bindings. Needs no permission. Read-only.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, Error> {
        read!(self, "Access.WhoAmI", who_am_i, v1::WhoAmIRequest {})
    }

    /// Checks whether the caller has a permission. A missing one is reported in the response, not as an error.
    /// Read-only.
    ///
    /// # Errors
    ///
    /// `Invalid` for an unknown verb or resource.
    pub async fn can_i(&self, request: v1::CanIRequest) -> Result<v1::CanIResponse, Error> {
        read!(self, "Access.CanI", can_i, request)
    }

    /// Returns the roles, bindings, tokens, revocations and rate limits, without any credential. Read-only.
    pub async fn access_policy(&self) -> Result<v1::AccessPolicy, Error> {
        read!(
            self,
            "Access.GetPolicy",
            get_policy,
            v1::GetAccessPolicyRequest {}
        )
    }

    /// Turns the enforcement of authorization on or off, and returns the policy's revision. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if turning it on would lock the caller out.
    pub async fn set_access_enabled(&self, enabled: bool) -> Result<u64, Error> {
        let message = v1::SetAccessEnabledRequest { enabled };
        Ok(read!(self, "Access.SetEnabled", set_enabled, message)?.revision)
    }

    /// Creates or replaces a role, and returns the policy's revision. Idempotent.
    ///
    /// # Errors
    ///
    /// `Invalid` for a built-in role, or an invalid name or rule.
    pub async fn put_role(&self, role: v1::AccessRole) -> Result<u64, Error> {
        Ok(read!(self, "Access.PutRole", put_role, role)?.revision)
    }

    /// Deletes a role, and returns the policy's revision. Not idempotent: a retry can report `NotFound`.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Invalid` if it is built in; `Refused` while a binding refers to it.
    pub async fn delete_role(&self, name: &str) -> Result<u64, Error> {
        let message = v1::DeleteAccessRoleRequest {
            name: name.to_owned(),
        };
        Ok(read!(self, "Access.DeleteRole", delete_role, message)?.revision)
    }

    /// Grants a role to a subject, and returns the policy's revision. Idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if the role does not exist; `Invalid` for an invalid subject or namespace pattern.
    pub async fn bind(&self, binding: v1::RoleBinding) -> Result<u64, Error> {
        Ok(read!(self, "Access.Bind", bind, binding)?.revision)
    }

    /// Removes a binding, and returns the policy's revision. Not idempotent: a retry can report `NotFound`.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Invalid` if it is built in.
    pub async fn unbind(&self, binding: v1::RoleBinding) -> Result<u64, Error> {
        Ok(read!(self, "Access.Unbind", unbind, binding)?.revision)
    }

    /// Creates a service token. Its secret cannot be retrieved again.
    ///
    /// Not idempotent: a retry can leave a second token of the same name, whose secret is known to no client.
    ///
    /// # Errors
    ///
    /// `NotFound` if the role does not exist; `Invalid` for an invalid name or lifetime.
    pub async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, Error> {
        read!(self, "Access.CreateToken", create_token, request)
    }

    /// Deletes the token with this ID, or all tokens with this name, and returns the policy's revision. Not
    /// idempotent: a retry can report `NotFound`.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such token.
    pub async fn revoke_token(&self, token: &str) -> Result<u64, Error> {
        let message = v1::RevokeTokenRequest {
            token: token.to_owned(),
        };
        Ok(read!(self, "Access.RevokeToken", revoke_token, message)?.revision)
    }

    /// Revokes or reinstates the client certificates `user:NAME` or `serial:HEX`, and returns the policy's
    /// revision. Idempotent.
    ///
    /// # Errors
    ///
    /// `Invalid` for any other subject.
    pub async fn set_revoked(&self, subject: &str, revoked: bool) -> Result<u64, Error> {
        let message = v1::SetRevokedRequest {
            subject: subject.to_owned(),
            revoked,
        };
        Ok(read!(self, "Access.SetRevoked", set_revoked, message)?.revision)
    }

    /// Sets a namespace's rate limit, or removes it if the rate is 0, and returns the policy's revision.
    /// Idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if the namespace does not exist.
    pub async fn set_rate_limit(&self, limit: v1::RateLimit) -> Result<u64, Error> {
        Ok(read!(self, "Access.SetRateLimit", set_rate_limit, limit)?.revision)
    }

    /// Creates a token with which one process obtains its first certificate. Not idempotent: a retry can leave a second one.
    pub async fn create_join_token(
        &self,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(self, "Certificates.CreateJoinToken", create_join_token, request)
    }

    /// Exchanges a join token for a certificate. Idempotent for one key.
    ///
    /// # Errors
    ///
    /// `Denied` if the token is unknown, expired or used; `Refused` if the controller has no issuing key.
    pub async fn join(&self, request: v1::JoinClusterRequest) -> Result<v1::IssuedCertificate, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(self, "Certificates.Join", join, request)
    }

    /// Creates a token with which `holdfast setup` joins hosts. Not idempotent: a retry can leave a second one.
    pub async fn create_host_token(
        &self,
        request: v1::CreateHostTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(self, "Certificates.CreateHostToken", create_host_token, request)
    }

    /// Exchanges a use of a host token for the host's credentials. Idempotent for one name and its keys.
    ///
    /// # Errors
    ///
    /// `Denied` if the token is unknown, expired or used up; `Refused` if the name is taken.
    pub async fn join_host(&self, request: v1::JoinHostRequest) -> Result<v1::JoinHostResponse, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(self, "Certificates.JoinHost", join_host, request)
    }

    /// Issues a client certificate that selects one namespace and allows its keys. A retry issues a second one.
    ///
    /// # Errors
    ///
    /// `NotFound` if the namespace does not exist; `Refused` if the controller has no issuing key.
    pub async fn issue_for_namespace(
        &self,
        request: v1::NamespaceCertificateRequest,
    ) -> Result<v1::IssuedCertificate, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(
            self,
            "Certificates.IssueForNamespace",
            issue_for_namespace,
            request
        )
    }

    /// Reports a process's certificate, and returns its renewal if one is due. Idempotent.
    pub async fn renew_certificate(
        &self,
        request: v1::RenewCertificateRequest,
    ) -> Result<v1::IssuedCertificate, Error> {
        type Stub = CertificatesClient<PinnedChannel>;
        read!(self, "Certificates.Renew", renew, request)
    }

    /// Returns one page of the audit log, oldest first. If `more` is set, continue with the last entry's ID as
    /// `after`. Read-only.
    pub async fn audit(&self, request: v1::ListAuditRequest) -> Result<v1::ListAuditResponse, Error> {
        type Stub = v1::audit_client::AuditClient<PinnedChannel>;
        read!(self, "Audit.List", list, request)
    }
}
