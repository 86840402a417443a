"""The errors of calls."""

from __future__ import annotations

import enum

from ..v1 import entities_pb2 as pb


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
    #: The entity is already waiting for this call, further up the chain.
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


def error_of(kind: ErrorKind, message: str) -> EntityError:
    """Returns the exception for a failed call."""
    return Rejected(message) if kind is ErrorKind.REJECTED else EntityError(message, kind)
