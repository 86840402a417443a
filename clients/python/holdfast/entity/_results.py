"""Stores the result of a step so that it returns with its value and its type.

A result that JSON or the function's annotation restores is stored as JSON. Any other is `typed:` and JSON in
which a container is `[name, parts]`, and anything else but a scalar is `[kind, content, zones]`. The kind is
`MODULE:CLASS` or `annotated`. The prefix makes a reader that expects JSON fail.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import json
import sys
from typing import Any

from ._bridge import decode, encode
from ._sets import stabilize
from ._values import Codec, cached_codec
from ._zones import with_zones, zones_of

PREFIX = "typed:"
ANNOTATED = "annotated"
CONTAINERS: dict[str, type] = {kind.__name__: kind for kind in (dict, list, tuple, set, frozenset)}


def dump_result(codec: Codec, result: Any) -> str:
    """Raises `TypeError` or `ValueError` if `load_result` could not restore it."""
    if _is_exact_json(result):
        return encode(result)
    if codec.converts:
        with contextlib.suppress(TypeError, ValueError):
            plain, zones = codec.convert_exactly(result), zones_of(result)
            return PREFIX + encode([ANNOTATED, plain, zones]) if zones else encode(plain)
    return PREFIX + encode(_label(result))


def load_result(codec: Codec, text: str) -> Any:
    if not text.startswith(PREFIX):
        return codec.load(decode(text))
    return stabilize(_restore(codec, json.loads(text[len(PREFIX) :])))


def _is_scalar(value: Any) -> bool:
    return value is None or (isinstance(value, (str, int, float)) and not isinstance(value, enum.Enum))


def _is_exact_json(value: Any) -> bool:
    """Subclasses count, because many clients of web APIs return them."""
    if isinstance(value, dict):
        return all(type(key) is str and _is_exact_json(item) for key, item in value.items())
    return all(map(_is_exact_json, value)) if isinstance(value, list) else _is_scalar(value)


def _label(value: Any) -> Any:
    kind: Any = type(value)
    if _is_scalar(value):
        return value
    if isinstance(value, dict):
        return ["dict", [["tuple", [_label(key), _label(item)]] for key, item in value.items()]]
    for name, container in CONTAINERS.items():
        if isinstance(value, container) and not hasattr(kind, "_make"):
            return [name, list(map(_label, value))]  # type: ignore[call-overload]
    path = f"{kind.__module__}:{kind.__qualname__}"
    plain = cached_codec(kind).convert_exactly(value)
    if _find_class(path) is not kind:
        raise TypeError(f"{kind.__qualname__} is not the class of that name in its module")
    return [path, plain, zones_of(value)]


def _restore(codec: Codec, labelled: Any) -> Any:
    if not isinstance(labelled, list):
        return labelled
    if labelled[0] in CONTAINERS:
        name, parts = labelled
        return CONTAINERS[name](_restore(codec, part) for part in parts)
    kind, content, zones = labelled
    if kind != ANNOTATED:
        codec = cached_codec(_find_class(kind))
    return with_zones(codec.load(content), zones)


def _find_class(path: str) -> Any:
    """Imports nothing, so that a journal cannot choose code to run."""
    module, _, name = path.partition(":")
    try:
        return functools.reduce(getattr, name.split("."), sys.modules[module])
    except (KeyError, AttributeError):
        raise TypeError(f"the class {path} is not at the top level of an imported module") from None
