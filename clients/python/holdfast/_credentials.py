"""TLS files and bearer tokens: reading them, and explaining a rejected handshake."""

from __future__ import annotations

import ipaddress
import os
import socket
import ssl
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from .client import HoldfastError, Kind

HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# What a controller tells a plaintext client.
REQUIRES_TLS = "this port requires TLS"


@dataclass(frozen=True)
class Credentials:
    """How a client verifies controllers and authenticates itself. Files are read again when they change.

    Any of `cacert`, `cert` and `key` selects TLS, as an `https://` endpoint does.

    Args:
        cacert: PEM file of the CAs that verify the controllers. Default: gRPC's public roots.
        cert: PEM file of the client certificate.
        key: PEM file of its unencrypted private key.
        token: A service token. It takes precedence over `token_file` and over the certificate.
        token_file: A file that holds a service token.
        allow_plaintext_token: Allows sending the token without TLS to an address that is not a loopback one.
    """

    cacert: str | os.PathLike[str] | None = None
    cert: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None
    token: str | None = field(default=None, repr=False)
    token_file: str | os.PathLike[str] | None = None
    allow_plaintext_token: bool = False

    @classmethod
    def from_env(cls) -> Credentials:
        """Reads each setting from the variable `HOLDFAST_` and its name in upper case, unless it is empty."""

        def read(name: str) -> str | None:
            return os.environ.get(f"HOLDFAST_{name}", "").strip() or None

        return cls(
            cacert=read("CACERT"),
            cert=read("CERT"),
            key=read("KEY"),
            token=read("TOKEN"),
            token_file=read("TOKEN_FILE"),
            allow_plaintext_token=read("ALLOW_PLAINTEXT_TOKEN") in ("true", "1"),
        )


@dataclass(frozen=True, repr=False)
class Identity:
    """The contents of a client's credentials at one time."""

    token: str | None
    #: The CA bundle, the key and the certificate.
    pem: tuple[bytes | None, ...]

    @classmethod
    def read(cls, credentials: Credentials) -> Identity:
        token, origin = credentials.token, "the token"
        if token is None and credentials.token_file:
            token = _read(credentials.token_file).decode(errors="replace")
            origin = f"the token file {credentials.token_file}"
        if token is not None:
            token = token.strip()
            if not token or not all("!" <= character <= "~" for character in token):
                raise _invalid(f"{origin} must be one word of printable ASCII characters")
        paths = (credentials.cacert, credentials.key, credentials.cert)
        return cls(token, tuple(_read(path) if path else None for path in paths))

    def channel_credentials(self) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(*self.pem)


def _invalid(message: str) -> HoldfastError:
    return HoldfastError(Kind.INVALID, "Connect", message)


def _read(path: str | os.PathLike[str]) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise _invalid(f"cannot read {path}: {error.strerror}") from error


def _split(endpoint: str) -> tuple[str, str]:
    host, _, port = endpoint.rpartition(":")
    return host.strip("[]"), port


def _is_local(endpoint: str) -> bool:
    host = _split(endpoint)[0]
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost" or endpoint.startswith("unix:")


def check_endpoints(endpoints: list[str], credentials: Credentials) -> tuple[list[str], bool]:
    """Returns the endpoints without their schemes, and whether the client uses TLS."""
    uses_tls = bool(credentials.cacert or credentials.cert or credentials.key)
    uses_tls |= any(endpoint.startswith("https://") for endpoint in endpoints)
    is_guarded = bool(credentials.token or credentials.token_file) and not credentials.allow_plaintext_token
    names = []
    for endpoint in endpoints:
        if uses_tls and endpoint.startswith("http://"):
            raise _invalid(f"endpoint {endpoint} is plaintext, but the client uses TLS")
        name = endpoint.removeprefix("http://").removeprefix("https://").rstrip("/")
        if is_guarded and not uses_tls and not _is_local(name):
            raise _invalid(
                f"refusing to send a token to {name} without TLS; give the cluster's CA certificate "
                "(cacert), or set allow_plaintext_token if something else encrypts the traffic"
            )
        names.append(name)
    return names, uses_tls


def tls_context(credentials: Credentials) -> ssl.SSLContext:
    """Loads the TLS files with the standard library, which unlike gRPC says what is wrong with them."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if bool(credentials.cert) != bool(credentials.key):
        raise _invalid("a client certificate needs both cert and key")
    files = str(credentials.cacert)
    try:
        if credentials.cacert:
            context.load_verify_locations(credentials.cacert)
        else:
            context.load_default_certs()
        if credentials.cert:
            files = f"{credentials.cert} with {credentials.key}"
            # Without a password, OpenSSL would prompt for that of an encrypted key.
            context.load_cert_chain(credentials.cert, credentials.key, password="")
    except OSError as error:
        raise _invalid(f"cannot use {files}: {error}") from error
    return context


def rejection(endpoint: str, context: ssl.SSLContext | None, timeout: float) -> str | None:
    """Repeats a failed handshake, in plaintext without `context`. Returns the reason if a side rejects it.

    gRPC reports a rejected client certificate only as a closed socket, and rejected plaintext as a timeout.
    """
    host, port = _split(endpoint)
    try:
        tcp = socket.create_connection((host, int(port)), timeout)
        if context is None:
            with tcp:
                tcp.sendall(HTTP2_PREFACE)
                is_rejected = REQUIRES_TLS.encode() in tcp.recv(1024)
            return f"{REQUIRES_TLS}; give the cluster's CA certificate (cacert)" if is_rejected else None
        with tcp, context.wrap_socket(tcp, server_hostname=host) as tls:
            # In TLS 1.3, the server's alert arrives after the handshake.
            tls.recv(1)
    except ssl.SSLCertVerificationError as error:
        return f"the server's certificate is not accepted: {error.verify_message}"
    except ssl.SSLError as error:
        reason = error.reason or ""
        if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return "the server does not use TLS on this port"
        alert = reason.partition("_ALERT_")[2].replace("_", " ").lower()
        if "certificate" in alert or alert in ("unknown ca", "decrypt error", "access denied"):
            return f"the server rejected our certificate: {alert}"
    except (OSError, ValueError):
        pass
    return None
