"""The errors of calls."""

from __future__ import annotations

import enum

from ..v1 import entities_pb2 as pb

#: The message of the rejection with which a cancelled step or request ends.
CANCELLED = "the request was cancelled"


class ErrorKind(enum.Enum):
    """Why a call did not succeed. Except after `UNAVAILABLE`, it has changed nothing."""

    #: The outcome is unknown. Retry with the same request ID.
    UNAVAILABLE = pb.ERROR_UNAVAILABLE
    #: The handler raised `Rejected`.
    REJECTED = pb.ERROR_REJECTED
    #: The handler raised another exception or timed out.
    FAILED = pb.ERROR_FAILED
    #: The entity is stopped.
    STOPPED = pb.ERROR_STOPPED
    #: The call or the configuration is malformed, or something is too large.
    INVALID = pb.ERROR_INVALID
    #: There is no such type or method.
    UNIMPLEMENTED = pb.ERROR_UNIMPLEMENTED
    #: A queue, a mailbox or the quota is full. Retry later.
    EXHAUSTED = pb.ERROR_EXHAUSTED
    #: The entity is waiting for the caller, directly or through others.
    CYCLE = pb.ERROR_CYCLE
    #: The entity's state has a newer schema than the owner's code.
    SCHEMA = pb.ERROR_SCHEMA
    #: The caller lacks a credential or a permission.
    DENIED = pb.ERROR_DENIED

    @classmethod
    def _missing_(cls, value: object) -> ErrorKind:
        """A kind from a newer binary says nothing about the outcome."""
        return cls.UNAVAILABLE


class EntityError(Exception):
    """A call did not succeed. `kind` says why."""

    def __init__(self, message: str, kind: ErrorKind = ErrorKind.FAILED) -> None:
        super().__init__(message)
        self.kind = kind


class Rejected(EntityError):
    """Raised by a handler to decline a call, and then at the caller. It is no failure of the entity."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ErrorKind.REJECTED)


class Cancelled(Rejected):
    """Raised by one step of a request that was cancelled. Unless it is caught, the caller gets it."""

    def __init__(self, message: str = CANCELLED) -> None:
        super().__init__(message)


def error_of(kind: ErrorKind, message: str) -> EntityError:
    """Returns the exception for a failed call."""
    if kind is not ErrorKind.REJECTED:
        return EntityError(message, kind)
    return Cancelled() if message == CANCELLED else Rejected(message)


def fault(kind: ErrorKind, message: str) -> dict[str, object]:
    """Returns an error as the bridge takes it."""
    return {"error": {"kind": kind.value, "message": message}}
