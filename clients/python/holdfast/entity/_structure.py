"""Looks inside the containers and records that the SDK can store."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
from collections.abc import Callable
from typing import Any

from msgspec import structs


def is_model(kind: Any) -> bool:
    """Whether it is a class of pydantic 2, which a program that uses one has already imported."""
    return "pydantic" in sys.modules and isinstance(kind, type) and hasattr(kind, "model_validate_json")


def field_names(kind: Any) -> list[str]:
    """Returns those of a dataclass, an attrs class, a msgspec `Struct` or a pydantic model."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if is_model(kind):
        return list(kind.model_fields)
    names = [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    return names or list(getattr(kind, "__struct_fields__", ()))


def map_parts(function: Callable[[Any], Any], value: Any) -> Any:
    """Returns a copy with `function` applied to each element, key or field. A scalar stays as it is."""
    kind = type(value)
    if kind in (list, tuple) or isinstance(value, (set, frozenset)):
        return kind(map(function, value))
    if kind is dict:
        return {function(key): function(item) for key, item in value.items()}
    if isinstance(value, tuple) and hasattr(kind, "_make"):
        return kind._make(map(function, value))
    names = field_names(kind)
    if not names:
        return value
    if hasattr(kind, "__struct_fields__"):
        return structs.replace(value, **{name: function(getattr(value, name)) for name in names})
    changed = copy.copy(value)
    for name in names:
        # msgspec omits a field that only the class has, and recorded calls must keep their arguments.
        is_own = name in getattr(value, "__dict__", ()) or inspect.ismemberdescriptor(
            getattr(kind, name, None)
        )
        if is_own and hasattr(value, name):
            # The class may be frozen.
            object.__setattr__(changed, name, function(getattr(value, name)))
    return changed
