"""The errors of calls."""

from __future__ import annotations

import contextlib
import enum
import json

from ..v1 import entities_pb2 as pb

#: The message of the rejection with which a cancelled step or request ends.
CANCELLED = "the request was cancelled"
#: The same for a wait at its timeout.
TIMED_OUT = "no signal arrived in time"
CLASS_INFO_BYTES = 512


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
    """Raised by a handler to decline a call, and then at the caller. It is no failure of the entity.

    A subclass is raised as itself wherever it is defined, with its attributes if they are a little JSON.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message, ErrorKind.REJECTED)

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _CLASSES.setdefault(cls.__qualname__, {})[cls.__module__] = cls


#: The subclasses of `Rejected`, by name and module.
_CLASSES: dict[str, dict[str, type[Rejected]]] = {}


class Cancelled(Rejected):
    """Raised by one step of a request that was cancelled. Unless it is caught, the caller gets it."""

    def __init__(self, message: str = CANCELLED) -> None:
        super().__init__(message)


class TimedOut(Rejected):
    """Raised by `Context.wait_for` at its timeout. Unless it is caught, the caller gets it."""

    def __init__(self, message: str = TIMED_OUT) -> None:
        super().__init__(message)


def error_of(kind: ErrorKind, message: str, class_info: str = "") -> EntityError:
    """Returns the exception for a failed call."""
    if kind is not ErrorKind.REJECTED:
        return EntityError(message, kind)
    with contextlib.suppress(ValueError, TypeError, LookupError):
        module, name, attributes = json.loads(class_info)
        # A program's main module has another name where it is imported.
        (cls,) = [_CLASSES[name][module]] if module in _CLASSES[name] else _CLASSES[name].values()
        error = cls.__new__(cls)
        Rejected.__init__(error, message)
        vars(error).update(attributes)
        return error
    return {CANCELLED: Cancelled, TIMED_OUT: TimedOut}.get(message, Rejected)(message)


def fault(kind: ErrorKind, message: str, class_info: str = "") -> dict[str, object]:
    """Returns an error as the bridge takes it."""
    return {"error": {"kind": kind.value, "message": message, "class_info": class_info}}


def rejection(error: Rejected) -> dict[str, object]:
    """Like `fault`, with what `error_of` needs to restore a subclass."""
    cls = type(error)
    if cls not in (Rejected, Cancelled, TimedOut):
        for attributes in ({name: value for name, value in vars(error).items() if name != "kind"}, {}):
            with contextlib.suppress(TypeError, ValueError):
                info = json.dumps([cls.__module__, cls.__qualname__, attributes], separators=(",", ":"))
                if len(info) <= CLASS_INFO_BYTES:
                    return fault(ErrorKind.REJECTED, str(error), info)
    return fault(ErrorKind.REJECTED, str(error))
