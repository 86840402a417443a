"""Sets that iterate in the same order in every process.

Python salts the hashes of strings, so a handler that loops over a set would take its steps in another order
when another process repeats it, and get the recorded results of other elements.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from ._structure import field_names, map_parts

_COMBINATIONS = ["copy", "union", "intersection", "difference", "symmetric_difference"]
_OPERATORS = [f"__{side}{name}__" for name in ("or", "and", "sub", "xor") for side in ("", "r")]


def _has_fixed_hash(value: Any) -> bool:
    if isinstance(value, (tuple, frozenset)):
        return all(map(_has_fixed_hash, value))
    if isinstance(value, datetime):
        return value.tzinfo is not None
    if dataclasses.is_dataclass(value):
        return all(_has_fixed_hash(getattr(value, name)) for name in field_names(type(value)))
    return isinstance(value, (int, float, Decimal, UUID, timedelta))


def _in_order(elements: Iterator[Any]) -> Iterator[Any]:
    """Elements with fixed hashes keep Python's own order, which existing journals have recorded."""
    listed = list(elements)
    return iter(listed if all(map(_has_fixed_hash, listed)) else sorted(listed, key=repr))


class StableSet(set[Any]):
    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def pop(self) -> Any:
        for first in self:
            self.remove(first)
            return first
        return super().pop()


class StableFrozenSet(frozenset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return f"frozenset({StableSet(self)!r})" if self else "frozenset()"


def _keeping_order(method: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, *others: stabilize(method(self, *others))


for _name in _COMBINATIONS + _OPERATORS:
    setattr(StableSet, _name, _keeping_order(getattr(set, _name)))
    setattr(StableFrozenSet, _name, _keeping_order(getattr(frozenset, _name)))


def stabilize(value: Any) -> Any:
    """Returns an equal value in which all sets, at any depth, are stable. The argument does not change."""
    kind = type(value)
    if kind in (set, frozenset):
        if value and all(map(_has_fixed_hash, value)):
            return value
        return (StableSet if kind is set else StableFrozenSet)(map(stabilize, value))
    return value if isinstance(value, (set, frozenset)) else map_parts(stabilize, value)
