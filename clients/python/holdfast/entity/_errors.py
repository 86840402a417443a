"""The errors of calls."""

from __future__ import annotations

import builtins
import contextlib
import enum
import json
import logging
import sys
from typing import TypeVar

from ..v1 import entities_pb2 as pb
from ._values import Codec, attribute_codecs

#: The message of the rejection with which a cancelled step or request ends.
CANCELLED = "the request was cancelled"
#: The same for a wait at its timeout.
TIMED_OUT = "no signal arrived in time"
CLASS_INFO_BYTES = 512

X = TypeVar("X", bound=BaseException)

log = logging.getLogger("holdfast.entity")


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

    A subclass is raised as itself wherever it is defined. It keeps the attributes that could be stored as an
    entity's, within about 400 bytes.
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
        codecs = attribute_codecs(cls)
        vars(error).update(
            {name: codecs.get(name, Codec()).load(value) for name, value in attributes.items()}
        )
        return error
    return {CANCELLED: Cancelled, TIMED_OUT: TimedOut}.get(message, Rejected)(message)


def fault(kind: ErrorKind, message: str, class_info: str = "") -> dict[str, object]:
    """Returns an error as the bridge takes it."""
    # The bridge takes only valid Unicode.
    message = message.encode(errors="replace").decode()
    return {"error": {"kind": kind.value, "message": message, "class_info": class_info}}


def unwrap(error: BaseException, cls: type[X]) -> X | None:
    """Returns the error if it has the class, or the first of a `TaskGroup`'s errors if all of them have."""
    if isinstance(error, cls):
        return error
    if sys.version_info >= (3, 11) and isinstance(error, builtins.BaseExceptionGroup):
        members = [unwrap(member, cls) for member in error.exceptions]
        return members[0] if all(members) else None
    return None


def rejection(error: Rejected) -> dict[str, object]:
    """Like `fault`, with what `error_of` needs to restore a subclass."""
    cls = type(error)
    if cls in (Rejected, Cancelled, TimedOut):
        return fault(ErrorKind.REJECTED, str(error))

    def describe(attributes: dict[str, object]) -> str:
        info = [cls.__module__, cls.__qualname__, attributes]
        if len(text := json.dumps(info, separators=(",", ":"))) > CLASS_INFO_BYTES:
            raise ValueError(f"the class and its attributes exceed {CLASS_INFO_BYTES} bytes")
        return text

    codecs, kept = attribute_codecs(cls), dict[str, object]()
    for name, value in vars(error).items():
        try:
            if name not in ("kind", "__notes__"):
                candidate = {**kept, name: codecs.get(name, Codec()).store(name, value)}
                describe(candidate)
                kept = candidate
        except (TypeError, ValueError) as cause:
            log.warning("%s loses its attribute %s: %s", cls.__qualname__, name, cause)
    with contextlib.suppress(ValueError):
        return fault(ErrorKind.REJECTED, str(error), describe(kept))
    return fault(ErrorKind.REJECTED, str(error))
