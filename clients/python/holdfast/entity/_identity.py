"""Tells the steps of a handler apart.

A journal knows a step by its name and the data in its arguments. A replay may make steps that are equal in
both in another order, so they must be interchangeable: they call the same code with the same *hidden inputs*.
Those are the variables that the function has captured, its object, and the arguments that are not data.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import types
from collections.abc import Callable
from typing import Any

import msgspec

from ._structure import is_model


def identify(arguments: tuple[Any, ...], *, reads_models: bool = True) -> tuple[str, list[Any]]:
    """Returns the data in the arguments of a step, and the objects that this data may not fully describe."""
    hidden = []

    def describe(value: Any) -> Any:
        hidden.append(value)
        return value.model_dump() if reads_models and is_model(type(value)) else None

    try:
        return msgspec.json.encode(arguments, enc_hook=describe, order="deterministic").decode(), hidden
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError):
        return "", list(arguments)


class StepIdentities:
    """The steps that one run of a handler has made."""

    def __init__(self) -> None:
        self._inputs: dict[tuple[str, str], list[Any]] = {}

    def is_ambiguous(self, name: str, data: str, function: Callable[..., Any], hidden: list[Any]) -> bool:
        """Notes a step. Returns whether an earlier one with its name and data has done something else."""
        inputs = _expand([function, *hidden], [])
        earlier = self._inputs.setdefault((name, data), inputs)
        if earlier is inputs:
            return False
        return len(earlier) != len(inputs) or not all(map(_is_same, earlier, inputs))


def _expand(values: list[Any], enclosing: list[Any]) -> list[Any]:
    """Replaces each function that may be created again for each step with its code and its hidden inputs."""
    expanded = []
    for value in values:
        if any(value is outer for outer in enclosing):
            continue
        parts = _parts_of_function(value)
        expanded += [value] if parts is None else _expand(parts, [*enclosing, value])
    return expanded


def _parts_of_function(value: Any) -> list[Any] | None:
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords, *value.keywords.values()]
    if isinstance(value, types.MethodType):
        return [id(value.__func__), value.__self__]
    if not isinstance(value, types.FunctionType):
        return None
    if getattr(sys.modules.get(value.__module__), value.__name__, None) is value:
        return None
    code = value.__code__
    parts = [code.co_code, code.co_consts, code.co_names]
    parts += [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            parts.append(cell.cell_contents)
    return parts


def _is_same(first: Any, second: Any) -> bool:
    try:
        return first is second or bool(first == second)
    except (TypeError, ValueError):  # An array compares element by element.
        return False
