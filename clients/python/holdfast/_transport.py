"""Failover, deadlines and retries for every RPC of `holdfast.v1`.

An attempt is ambiguous if the request may have reached a controller but no result came back. Whether the
request may then be sent again is decided per RPC, by `Retry`. A request that certainly had no effect (the
connection failed, or the controller shed load) is always retried.
"""

from __future__ import annotations

import enum
import random
import re
import ssl
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar, cast

import grpc
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from . import client
from ._credentials import Credentials, Identity, check_endpoints, rejection, tls_context
from ._throttle import Window
from .client import HoldfastError, Kind
from .v1 import cluster_pb2

R = TypeVar("R", bound=Message)

CLUSTER_KEY = "holdfast-cluster"
FORCE_KEY = "holdfast-force"
ALLOW_PARTIAL_KEY = "holdfast-allow-partial"
SESSION_KEY = "holdfast-session"
RETRY_AFTER_KEY = "holdfast-retry-after-ms"
HELD_BACK = "not sent, because the cluster is rejecting such requests for overload"
QUEUED_TOO_LONG = "not sent, because it waited for this client's earlier writes until its timeout"

MIN_BACKOFF_SECONDS = 0.025
MAX_BACKOFF_SECONDS = 0.4
# An attempt with less time than this would probably time out and turn a definite error into UNKNOWN.
MIN_ATTEMPT_SECONDS = 0.5
# How often the files of the credentials are read while they are accepted.
RELOAD_SECONDS = 1.0

# gRPC's descriptions of a connection that failed before any handshake.
UNREACHABLE = re.compile("refused|timed out|timeout|no route|unreachable|dns|resol", re.IGNORECASE)

CHANNEL_OPTIONS = [
    *client._OPTIONS,
    # The default backoff grows to two minutes, which would hide a restarted controller for that long.
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Keep probing on idle streams, so that a watch notices an unreachable controller.
    ("grpc.http2.max_pings_without_data", 0),
]


class Retry(enum.Enum):
    """What to do after an ambiguous attempt."""

    #: Retry. For reads, and for writes that a session deduplicates.
    ALWAYS = enum.auto()
    #: Retry, but report a later rejection as UNKNOWN: the earlier attempt may be its cause.
    IDEMPOTENT = enum.auto()
    #: Raise UNKNOWN. For writes whose repetition has an effect.
    NEVER = enum.auto()


def min_attempt_seconds(timeout: float) -> float:
    """The time that must be left of `timeout` for an attempt to start."""
    return min(MIN_ATTEMPT_SECONDS, timeout / 8)


class Attempts:
    """The deadline, backoff and outcome of the attempts of one request."""

    def __init__(self, timeout: float, retry: Retry, in_session: bool = False) -> None:
        self.deadline = time.monotonic() + timeout
        self._min_attempt = min_attempt_seconds(timeout)
        self._retry = retry
        self._in_session = in_session
        self._backoff = MIN_BACKOFF_SECONDS
        self._ambiguous: HoldfastError | None = None

    def failed(self, error: HoldfastError) -> None:
        """Sleeps until the next attempt is due, or raises the request's final error."""
        metadata = _metadata(error.__cause__)
        if error.kind not in client._REPEATABLE:
            # A different cluster, or a denial, rejects the request without consulting its session.
            is_blind = client._NOT_SENT_KEY in metadata or (self._in_session and error.kind is Kind.DENIED)
            if self._ambiguous and (self._retry is Retry.IDEMPOTENT or is_blind):
                raise _with_kind(Kind.UNKNOWN, error) from error
            raise error
        if error.kind is Kind.UNKNOWN:
            if self._retry is Retry.NEVER:
                raise error
            self._ambiguous = error
        hint = metadata.get(RETRY_AFTER_KEY, "")
        delay = int(hint) / 1000 if hint.isdecimal() else self._backoff * random.uniform(0.5, 1)
        if time.monotonic() + delay + self._min_attempt >= self.deadline:
            raise self._ambiguous or error
        time.sleep(delay)
        self._backoff = min(self._backoff * 2, MAX_BACKOFF_SECONDS)


def _metadata(call: Any) -> dict[str, str]:
    """Returns the headers and trailers of a finished call."""
    if not isinstance(call, grpc.Call):
        return {}
    pairs: Any = (*(call.initial_metadata() or ()), *(call.trailing_metadata() or ()))
    return dict(pairs)


def _with_kind(kind: Kind, error: HoldfastError) -> HoldfastError:
    return HoldfastError(kind, error.operation, error.message, error.endpoint)


class Transport(client.Client):
    """Sends RPCs by name: `Service.Method`, or just `Method` for the `Cluster` service.

    The inherited `Cluster` methods go through `_call` and `_follow`, so they follow the same rules.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        timeout: float = 10.0,
        attempt_timeout: float = 5.0,
        *,
        credentials: Credentials | None = None,
    ) -> None:
        super().__init__(endpoints, timeout, attempt_timeout)
        super().close()  # Channels connect lazily, so replacing the inherited ones costs nothing.
        self._credentials = credentials or Credentials()
        self._endpoints, uses_tls = check_endpoints(self._endpoints, self._credentials)
        self._identity = Identity.read(self._credentials)
        self._identity_read_at = time.monotonic()
        self._identity_lock = threading.Lock()
        self._tls: ssl.SSLContext | None = tls_context(self._credentials) if uses_tls else None
        self._channels = self._new_channels()
        # The channels of replaced certificates, which streams may still use.
        self._old_channels: list[grpc.Channel] = []
        # The endpoints that have rejected a connection since the last response.
        self._rejected_by: set[str] = set()
        self._client_id: int = 0
        self._seq: int = 0
        # The first cluster that responded. Requests name it, and any other cluster rejects them.
        self._cluster: str | None = None
        # The endpoint that responded last, unless it has failed since.
        self._live_endpoint: str | None = None
        self._windows: dict[str, Window] = {}

    def close(self) -> None:
        """Closes the connections."""
        with self._identity_lock:
            # A reload would open new channels.
            self._identity_read_at = float("inf")
            for channel in self._channels + self._old_channels:
                channel.close()

    def _new_channels(self) -> list[grpc.Channel]:
        if not self._tls:
            return [grpc.insecure_channel(endpoint, CHANNEL_OPTIONS) for endpoint in self._endpoints]
        secure = self._identity.channel_credentials()
        return [grpc.secure_channel(endpoint, secure, CHANNEL_OPTIONS) for endpoint in self._endpoints]

    def _current_identity(self, max_age: float = RELOAD_SECONDS) -> Identity:
        """Picks up changed files. While they are invalid, as during a replacement, the last ones stay."""
        with self._identity_lock, suppress(HoldfastError):
            if time.monotonic() - self._identity_read_at >= max_age:
                self._identity_read_at = time.monotonic()
                latest = Identity.read(self._credentials)
                if latest.pem != self._identity.pem:
                    self._tls, self._identity = tls_context(self._credentials), latest
                    self._old_channels += self._channels
                    self._channels = self._new_channels()
                self._identity = latest
        return self._identity

    def _unary(
        self,
        rpc: str,
        request: Message,
        response_type: type[R],
        retry: Retry = Retry.ALWAYS,
        *,
        force: bool = False,
        partial: bool = False,
        session: str = "",
        deadline: float | None = None,
    ) -> R:
        """Sends a request until it succeeds, fails permanently or runs out of time."""
        in_session = bool(session) or (hasattr(request, "session") and request.HasField("session"))
        attempts = Attempts(self.timeout, retry, in_session)
        attempts.deadline = deadline or attempts.deadline
        if retry is Retry.NEVER:
            self._find_live_endpoint(rpc)
        # Failover does not help if the time goes into the snapshot repository.
        uses_repository = rpc in ("Snapshots.ListSets", "Snapshots.GetSet", "Snapshots.PinSet")
        uses_repository |= rpc == "Snapshots.ListRestorableTimes" or rpc.startswith("Backups.")
        extra = [(FORCE_KEY, "true")] if force else []
        extra += [(ALLOW_PARTIAL_KEY, "true")] if partial else []
        extra += [(SESSION_KEY, session)] if session else []
        limit = max(self.attempt_timeout, self.timeout / 2) if uses_repository else self.attempt_timeout
        window = self._windows.setdefault(rpc, Window())
        while True:
            identity = self._current_identity()
            endpoint, method = self._method(rpc)
            headers = self._headers(identity) + extra
            timeout = min(limit, attempts.deadline - time.monotonic())
            if not window.try_acquire():
                attempts.failed(HoldfastError(Kind.RETRY, rpc, HELD_BACK))
                continue
            is_shed = False
            try:
                response, call = method.with_call(request, timeout=timeout, metadata=headers)
            except grpc.RpcError as error:
                is_shed = RETRY_AFTER_KEY in _metadata(error)
                failure = self._failure(rpc, endpoint, error, identity)
            else:
                self._responded(endpoint, call)
                return cast(R, response)
            finally:
                window.release(is_shed)
            attempts.failed(failure)

    def _deduplicated(self, rpc: str, request: Any, response_type: type[R], force: bool = False) -> R:
        """Sends a write in the client's session, which is metadata if the request has no field for it."""
        deadline = time.monotonic() + self.timeout
        wait = min(self.timeout - min_attempt_seconds(self.timeout), threading.TIMEOUT_MAX)
        if not self._turn.acquire(timeout=wait):
            raise HoldfastError(Kind.RETRY, rpc, QUEUED_TOO_LONG)
        try:
            if self._client_id == 0:
                opening = cluster_pb2.OpenSessionRequest()
                opened = self._unary(
                    "OpenSession", opening, cluster_pb2.OpenSessionResponse, deadline=deadline
                )
                self._client_id, self._seq = opened.client_id, 0
            self._seq += 1
            session = ""
            if hasattr(request, "session"):
                request.session.client_id, request.session.seq = self._client_id, self._seq
            else:
                session = f"{self._client_id}/{self._seq}"
            return self._unary(rpc, request, response_type, force=force, session=session, deadline=deadline)
        except HoldfastError as error:
            if error.kind is Kind.SESSION_EXPIRED:
                self._client_id = 0
            raise
        finally:
            self._turn.release()

    def _stream(
        self,
        rpc: str,
        request: Message,
        response_type: type[R],
        retry: Retry = Retry.ALWAYS,
        endless: bool = False,
    ) -> Generator[R, None, None]:
        """Yields responses across reconnects. The caller may update `request` to set the resume point.

        With `endless`, the caller decides when the stream is complete, and an earlier end is a failure.
        """
        attempts = Attempts(self.timeout, retry)
        if retry is Retry.NEVER:
            self._find_live_endpoint(rpc)
        while True:
            opened, received = time.monotonic(), False
            try:
                with closing(self._open(rpc, request, attempts.deadline - opened)) as responses:
                    for response in responses:
                        received = True
                        yield response
                if not endless:
                    return
                failure = HoldfastError(Kind.UNKNOWN, rpc, "the stream ended unexpectedly")
            except HoldfastError as error:
                failure = error
            if received and retry is Retry.NEVER and failure.kind in client._REPEATABLE:
                raise _with_kind(Kind.UNKNOWN, failure) from failure
            # The timeout bounds each outage, not the lifetime of the stream.
            if received or time.monotonic() - opened > self.timeout + self.attempt_timeout:
                attempts = Attempts(self.timeout, retry)
            attempts.failed(failure)

    def _open(self, rpc: str, request: object, timeout: float) -> Generator[Any, None, None]:
        """Yields the responses of one streaming call. `timeout` bounds only the wait for its headers."""
        identity = self._current_identity()
        endpoint, method = self._method(rpc)
        call = method(request, metadata=self._headers(identity))
        timer = threading.Timer(min(timeout, self.attempt_timeout), call.cancel)
        try:
            timer.start()
            call.initial_metadata()
            timer.cancel()
            for response in call:
                self._responded(endpoint, call)
                yield response
        except grpc.RpcError as error:
            raise self._failure(rpc, endpoint, error, identity) from error
        finally:
            timer.cancel()
            call.cancel()

    def _find_live_endpoint(self, rpc: str) -> None:
        """Fails over with a read first, because a timeout while connecting looks like an ambiguous write."""
        if self._live_endpoint != self._endpoints[self._current]:
            try:
                self.status()  # Any role allows it.
            except HoldfastError as error:
                kind = Kind.UNAVAILABLE if error.kind is Kind.UNKNOWN else error.kind
                raise HoldfastError(kind, rpc, error.message, error.endpoint) from error

    def _method(self, rpc: str) -> tuple[str, Any]:
        """Returns the current endpoint, and the gRPC callable for `rpc` on it."""
        service, _, name = rpc.rpartition(".")
        service = f"holdfast.v1.{service or 'Cluster'}"
        method = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
        current = self._current
        shape = f"{'stream' if method.client_streaming else 'unary'}_"
        shape += "stream" if method.server_streaming else "unary"
        return self._endpoints[current], getattr(self._channels[current], shape)(
            f"/{service}/{name}",
            request_serializer=message_factory.GetMessageClass(method.input_type).SerializeToString,
            response_deserializer=message_factory.GetMessageClass(method.output_type).FromString,
        )

    def _headers(self, identity: Identity) -> list[tuple[str, str]]:
        headers = [(CLUSTER_KEY, self._cluster)] if self._cluster else []
        return headers + ([("authorization", f"Bearer {identity.token}")] if identity.token else [])

    def _responded(self, endpoint: str, call: Any) -> None:
        self._live_endpoint = endpoint
        self._rejected_by.clear()
        self._cluster = self._cluster or dict(call.initial_metadata() or ()).get(CLUSTER_KEY)

    def _failure(self, rpc: str, endpoint: str, error: grpc.RpcError, identity: Identity) -> HoldfastError:
        """Classifies a gRPC error, and fails over if the endpoint cannot serve."""
        failure, metadata = client._error(rpc, endpoint, error), _metadata(error)
        self._cluster = self._cluster or metadata.get(CLUSTER_KEY)
        if CLUSTER_KEY in metadata:
            # A controller responded, so only its explicit marker proves that nothing was proposed.
            if failure.kind is Kind.UNAVAILABLE and client._NOT_SENT_KEY not in metadata:
                failure.kind = Kind.UNKNOWN
        elif failure.kind is Kind.INTERNAL:
            # gRPC reports some broken connections as INTERNAL.
            failure.kind = Kind.UNKNOWN
        if CLUSTER_KEY not in metadata and (reason := self._rejection(endpoint, failure)):
            self._rejected_by.add(endpoint)
            kind = Kind.UNAVAILABLE
            if self._rejected_by.issuperset(self._endpoints):
                kind = Kind.DENIED
                self._rejected_by.clear()
            failure = HoldfastError(kind, rpc, reason, endpoint)
        elif error.code() is grpc.StatusCode.UNAUTHENTICATED and self._current_identity(0) != identity:
            # A stream can outlive the credential that opened it, and continue with the replacement.
            failure.kind = Kind.UNKNOWN
        if failure.kind in (Kind.UNAVAILABLE, Kind.UNKNOWN):
            self._live_endpoint = None
            self._turn_away(endpoint)
        failure.__cause__ = error
        return failure

    def _rejection(self, endpoint: str, failure: HoldfastError) -> str | None:
        """Returns the reason if a connection failed because of TLS."""
        # Only if nothing can have been sent, or a plaintext client has never had a response.
        is_unconnected = failure.kind is Kind.UNAVAILABLE
        is_unconnected |= failure.kind is Kind.UNKNOWN and not self._tls and not self._cluster
        if not is_unconnected or UNREACHABLE.search(failure.message):
            return None
        # A hung endpoint delays the failover by this much.
        return rejection(endpoint, self._tls, min(self.attempt_timeout, self.timeout) / 10)

    def _new_session(self) -> cluster_pb2.Session:
        """Opens a session for one long-running write, so that it does not block the client's others."""
        return cluster_pb2.Session(client_id=self.open_session().client_id, seq=1)

    def _call(self, operation: str, request: Message) -> Message:
        return self._unary(operation, request, Message)

    def _write(self, operation: str, request: Message) -> Message:
        return self._deduplicated(operation, request, Message)

    def _follow(self, operation: str, request: Any) -> Iterator[cluster_pb2.Progress]:
        request.session.CopyFrom(self._new_session())
        yield from self._stream(operation, request, cluster_pb2.Progress)
