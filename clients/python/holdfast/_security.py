"""The methods of `holdfast.Client` for the `Access`, `Secrets` and `Audit` services."""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.message import Message

from ._transport import Retry, Transport
from .v1 import security_pb2 as pb


class SecurityMethods(Transport):
    """Roles, tokens, secrets and the audit log."""

    # Access. A change returns the revision of the policy.

    def who_am_i(self) -> pb.WhoAmIResponse:
        """Describes the caller: its principal, groups and bindings. Needs no permission."""
        return self._unary("Access.WhoAmI", pb.WhoAmIRequest(), pb.WhoAmIResponse)

    def can_i(
        self, verb: str, resource: str, name: str = "", *, namespace: str = "default"
    ) -> pb.CanIResponse:
        """Checks whether the caller has a permission. Read the response's `allowed` and `reason`."""
        request = pb.CanIRequest(verb=verb, resource=resource, namespace=namespace, name=name)
        return self._unary("Access.CanI", request, pb.CanIResponse)

    def get_access_policy(self) -> pb.AccessPolicy:
        """Returns the roles, bindings, tokens, revocations and rate limits, without any credential."""
        return self._unary("Access.GetPolicy", pb.GetAccessPolicyRequest(), pb.AccessPolicy)

    def set_access_enabled(self, enabled: bool) -> int:
        """Turns authorization on or off. Raises `Kind.REFUSED` if that would lock the caller out."""
        return self._change_access("SetEnabled", pb.SetAccessEnabledRequest(enabled=enabled))

    def put_role(self, name: str, rules: Iterable[pb.AccessRule]) -> int:
        """Creates or replaces a role."""
        return self._change_access("PutRole", pb.AccessRole(name=name, rules=rules))

    def delete_role(self, name: str) -> int:
        """Deletes a role. Raises `Kind.REFUSED` while a binding refers to it."""
        return self._change_access("DeleteRole", pb.DeleteAccessRoleRequest(name=name))

    def bind(self, subject: str, role: str, *, namespace: str = "") -> int:
        """Grants a role to `user:NAME`, `group:NAME`, `token:NAME` or `anonymous`, by default everywhere."""
        return self._change_access("Bind", pb.RoleBinding(subject=subject, role=role, namespace=namespace))

    def unbind(self, subject: str, role: str, *, namespace: str = "") -> int:
        """Removes the binding that `bind` created with the same arguments."""
        return self._change_access("Unbind", pb.RoleBinding(subject=subject, role=role, namespace=namespace))

    def create_token(
        self, name: str, *, ttl_ms: int = 0, role: str = "", namespace: str = ""
    ) -> pb.CreateTokenResponse:
        """Creates a service token that has `role`. The response's `secret` cannot be read again."""
        request = pb.CreateTokenRequest(name=name, ttl_ms=ttl_ms, role=role, namespace=namespace)
        return self._unary("Access.CreateToken", request, pb.CreateTokenResponse, Retry.NEVER)

    def revoke_token(self, token: str) -> int:
        """Deletes the token with this ID, or all tokens with this name."""
        return self._change_access("RevokeToken", pb.RevokeTokenRequest(token=token))

    def set_revoked(self, subject: str, revoked: bool = True) -> int:
        """Revokes or reinstates the client certificates `user:NAME` or `serial:HEX`."""
        return self._change_access("SetRevoked", pb.SetRevokedRequest(subject=subject, revoked=revoked))

    def set_rate_limit(self, namespace: str, requests_per_second: int, *, burst: int = 0) -> int:
        """Limits a namespace's requests on each controller. A rate of 0 removes the limit."""
        request = pb.RateLimit(namespace=namespace, requests_per_second=requests_per_second, burst=burst)
        return self._change_access("SetRateLimit", request)

    def create_join_token(
        self, kind: str, name: str, *, hosts: Iterable[str] = (), ttl_ms: int = 0
    ) -> pb.CreateJoinTokenResponse:
        """Creates a token with which one `agent`, `lb` or `controller` obtains its first certificate."""
        request = pb.CreateJoinTokenRequest(kind=kind, name=name, hosts=hosts, ttl_ms=ttl_ms)
        return self._unary("Certificates.CreateJoinToken", request, pb.CreateJoinTokenResponse, Retry.NEVER)

    def join(self, token: str, signing_request: str) -> pb.IssuedCertificate:
        """Exchanges a join token for a certificate."""
        request = pb.JoinClusterRequest(token=token, signing_request=signing_request)
        return self._unary("Certificates.Join", request, pb.IssuedCertificate, Retry.IDEMPOTENT)

    def create_host_token(
        self, roles: Iterable[str], *, name: str = "", uses: int = 0, ttl_ms: int = 0
    ) -> pb.CreateJoinTokenResponse:
        """Creates a token with which `holdfast setup` joins hosts as `controller`, `agent` or `lb`."""
        request = pb.CreateHostTokenRequest(roles=roles, name=name, uses=uses, ttl_ms=ttl_ms)
        return self._unary("Certificates.CreateHostToken", request, pb.CreateJoinTokenResponse, Retry.NEVER)

    def join_host(self, request: pb.JoinHostRequest) -> pb.JoinHostResponse:
        """Exchanges a use of a host token for the host's credentials."""
        return self._unary("Certificates.JoinHost", request, pb.JoinHostResponse, Retry.IDEMPOTENT)

    def issue_for_namespace(
        self, namespace: str, signing_request: str, *, ttl_ms: int = 0
    ) -> pb.IssuedCertificate:
        """Issues a client certificate that selects one namespace and allows its keys."""
        request = pb.NamespaceCertificateRequest(
            namespace=namespace, signing_request=signing_request, ttl_ms=ttl_ms
        )
        return self._unary("Certificates.IssueForNamespace", request, pb.IssuedCertificate, Retry.IDEMPOTENT)

    def renew_certificate(self, certificate: str, signing_request: str) -> pb.IssuedCertificate:
        """Reports a process's certificate. The response has its renewal if one is due."""
        request = pb.RenewCertificateRequest(certificate=certificate, signing_request=signing_request)
        return self._unary("Certificates.Renew", request, pb.IssuedCertificate, Retry.IDEMPOTENT)

    def _change_access(self, method: str, request: Message) -> int:
        return self._unary(f"Access.{method}", request, pb.AccessResponse, Retry.IDEMPOTENT).revision

    # Secrets

    def set_secret(self, name: str, value: bytes, *, namespace: str = "default") -> pb.Secret:
        """Stores a new version of a secret, unless `value` equals the current one."""
        request = pb.SetSecretRequest(namespace=namespace, name=name, value=value)
        return self._unary("Secrets.Set", request, pb.Secret, Retry.IDEMPOTENT)

    def list_secrets(self, namespace: str = "default") -> list[pb.Secret]:
        """Returns a namespace's secrets, without their values."""
        request = pb.ListSecretsRequest(namespace=namespace)
        return list(self._unary("Secrets.List", request, pb.ListSecretsResponse).secrets)

    def delete_secret(self, name: str, *, namespace: str = "default") -> None:
        """Deletes all versions of a secret. Raises `Kind.REFUSED` while a service refers to it."""
        request = pb.DeleteSecretRequest(namespace=namespace, name=name)
        self._unary("Secrets.Delete", request, pb.DeleteSecretResponse, Retry.IDEMPOTENT)

    def reencrypt_secrets(self) -> pb.ReencryptSecretsResponse:
        """Encrypts all secrets of all namespaces with the first key of the controller's keyring."""
        request = pb.ReencryptSecretsRequest()
        return self._unary("Secrets.Reencrypt", request, pb.ReencryptSecretsResponse, Retry.IDEMPOTENT)

    def resolve_secrets(
        self, name: str, instance: int, *, version: int, host: str, namespace: str = "default"
    ) -> dict[str, bytes]:
        """For the agent of `host`: returns the secrets of one of its instances of a service, by name."""
        request = pb.ResolveSecretsRequest(
            namespace=namespace, name=name, instance=instance, version=version, host=host
        )
        return dict(self._unary("Secrets.Resolve", request, pb.ResolveSecretsResponse).values)

    # Audit

    def list_audit(
        self,
        *,
        after: int = 0,
        limit: int = 0,
        newest: bool = False,
        principal: str = "",
        namespace: str = "",
        denied_only: bool = False,
        since_wall_ms: int = 0,
    ) -> pb.ListAuditResponse:
        """Returns a page of the audit log, oldest first. If `more` is set, continue `after` its last ID."""
        request = pb.ListAuditRequest(
            after=after,
            limit=limit,
            newest=newest,
            principal=principal,
            namespace=namespace,
            denied_only=denied_only,
            since_wall_ms=since_wall_ms,
        )
        return self._unary("Audit.List", request, pb.ListAuditResponse)
