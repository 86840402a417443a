"""Converts between JSON and the types that annotations name.

A value whose annotation names only JSON's own types is never converted: `5` stays an `int` for a `float`, and
a `TypedDict` keeps its unknown keys.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import types
import typing
from typing import Any

import msgspec
from msgspec import inspect as schema

from ._sets import stabilize
from ._structure import is_model
from ._zones import with_zones, zones_of

_JSON_SCALARS = (schema.NoneType, schema.BoolType, schema.IntType, schema.FloatType, schema.StrType)
_JSON_OTHERS = (schema.AnyType, schema.LiteralType, schema.UnionType, schema.ListType, schema.TypedDictType)


class Codec:
    """The conversion for one annotation. One that cannot be checked counts as `Any`."""

    def __init__(self, annotation: Any = Any) -> None:
        try:
            parts = _parts(schema.type_info(annotation))
        except (TypeError, NameError):
            parts = []
        classes = [part.cls for part in parts if isinstance(part, schema.CustomType)]
        is_checked = bool(parts) and all(map(is_model, classes))
        has_models = is_checked and bool(classes)
        self.annotation = annotation if is_checked else Any
        self.converts = is_checked and not all(map(_is_json_type, parts))
        sets = (schema.SetType, schema.FrozenSetType)
        self.has_sets = has_models or any(isinstance(part, sets) for part in parts)
        records = (schema.DataclassType, schema.StructType)
        self.has_records = has_models or any(isinstance(part, records) for part in parts)
        self.has_times = has_models or any(isinstance(part, schema.DateTimeType) for part in parts)

    def check(self, plain: Any) -> Any:
        """Returns the value for decoded JSON, or raises `ValueError` if that has another type."""
        if self.annotation is Any:
            return plain
        try:
            converted = msgspec.convert(plain, self.annotation, str_keys=True, dec_hook=_load_model)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        return self.stable(converted) if self.converts else plain

    def stable(self, value: Any) -> Any:
        """Returns the value with sets that iterate in the same order in every process."""
        return stabilize(value) if self.has_sets else value

    def load(self, plain: Any) -> Any:
        """Like `check`, for stored state. `None` and JSON's own types are taken as they were stored."""
        return self.check(plain) if self.converts and plain is not None else plain

    def store(self, name: str, value: Any) -> Any:
        """Returns an attribute as JSON's own types, or raises `TypeError` if `load` would not restore it."""
        if not self.converts and _is_json(value):
            return value
        with contextlib.suppress(TypeError, ValueError):
            return self.convert_exactly(value)
        expected = "annotate it in the class" if self.annotation is Any else f"it must be {self.annotation}"
        raise TypeError(f"{name} is not JSON serializable without loss; {expected}: {value!r:.200}")

    def keep_unknown_fields(self, name: str, stored: Any, plain: Any) -> Any:
        """Returns what replaces `stored`, or raises `TypeError` if `plain` would drop a field of newer code.

        Such a field cannot be carried over into a changed value, since its record may be another one by then.
        """
        if plain == stored or not (missing := _field_paths(stored) - _field_paths(plain)):
            return plain
        known = to_plain(self.load(stored))
        if plain == known:
            return stored
        if unknown := missing - _field_paths(known):
            raise TypeError(
                f"changing {name} would drop {'.'.join((name, *min(unknown)))}, which this code does not "
                "know; deploy code that does, or raise the schema version to remove it"
            )
        return plain

    def convert_exactly(self, value: Any) -> Any:
        """Returns JSON's own types, or raises `TypeError` or `ValueError` unless they restore the value."""
        plain = to_plain(value)
        loaded = self.load(json.loads(json.dumps(plain)))
        if self.has_times:
            loaded = with_zones(loaded, zones_of(value))
        if loaded != value and not _is_json(value):
            raise TypeError(f"{value!r:.200} would return as {loaded!r:.200}")
        return plain


def _field_paths(plain: Any) -> set[tuple[str, ...]]:
    """Returns the keys at any depth, each with those that lead to it. A list's elements share a path."""
    if isinstance(plain, dict):
        return {(key, *rest) for key, item in plain.items() for rest in ((), *_field_paths(item))}
    if isinstance(plain, (list, tuple)):
        return set().union(*map(_field_paths, plain))
    return set()


def to_plain(value: Any) -> Any:
    # Each process has another order for sets, but a repeated handler must make the same calls.
    value = stabilize(value)
    if isinstance(value, (set, frozenset)):
        value = sorted(value, key=repr)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_model)


def _dump_model(value: Any) -> Any:
    kind = type(value)
    if not is_model(kind):
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")
    plain = value.model_dump(mode="json", by_alias=True, round_trip=True)
    loaded = _load_model(kind, plain)
    # A model masks its secrets, and leaves out excluded fields.
    if dict(with_zones(loaded, zones_of(value))) != dict(value):
        raise TypeError(f"{value!r:.200} would return as {loaded!r:.200}")
    return plain


def _load_model(kind: Any, plain: Any) -> Any:
    """A strict model takes a string for a time or a decimal only from JSON text."""
    return kind.model_validate_json(json.dumps(plain))


def attribute_codecs(cls: type) -> dict[str, Codec]:
    return {
        name: Codec(_resolve(annotation, base))
        for base in reversed(cls.__mro__)
        for name, annotation in _annotations(base).items()
    }


def handler_codecs(function: Any) -> tuple[Codec, Codec]:
    """Returns those of the argument and of the response."""
    signature = inspect.signature(function)
    argument = Any
    for parameter in list(signature.parameters.values())[2:3]:
        argument = _resolve(parameter.annotation, function)
        if parameter.default is not parameter.empty and argument is not Any:
            argument = typing.Optional[argument]  # type: ignore[assignment]
    return Codec(argument), Codec(_resolve(signature.return_annotation, function))


def result_codec(function: Any) -> Codec:
    """Returns that of the result of a step's function, which may be a new closure each time."""
    annotation = getattr(function, "__annotations__", {}).get("return", Any)
    if annotation in (Any, None, "None"):
        return cached_codec(Any)
    try:
        return cached_codec(_resolve(annotation, function))
    except TypeError:  # The annotation is not hashable.
        return Codec(_resolve(annotation, function))


cached_codec = functools.lru_cache(maxsize=1024)(Codec)


def _annotations(cls: type) -> dict[str, Any]:
    with contextlib.suppress(NameError):
        # `inspect.get_annotations` exists from Python 3.10 on.
        read = getattr(inspect, "get_annotations", lambda cls: vars(cls).get("__annotations__", {}))
        return dict(read(cls))
    return {}


def _resolve(annotation: Any, owner: Any) -> Any:
    """Evaluates one annotation, so that another's name that exists only for type checkers does no harm."""
    if annotation is inspect.Signature.empty:
        return Any
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    names = getattr(inspect.unwrap(owner), "__globals__", None) or getattr(
        inspect.getmodule(owner), "__dict__", {}
    )
    try:
        return typing.get_type_hints(holder, names, include_extras=True)["value"]
    except (NameError, AttributeError, TypeError, SyntaxError):
        return Any


def _parts(root: schema.Type) -> list[schema.Type]:
    """Returns a type and all types within it. They can be recursive."""
    parts = [root]
    for part in parts:
        inner = [getattr(part, name, None) for name in ("type", "item_type", "key_type", "value_type")]
        inner += [*getattr(part, "types", ()), *getattr(part, "item_types", ())]
        inner += [field.type for field in getattr(part, "fields", ())]
        for found in inner:
            if isinstance(found, schema.Type) and not any(found is known for known in parts):
                parts.append(found)
    return parts


def _is_json_type(part: schema.Type) -> bool:
    if isinstance(part, schema.DictType):
        return isinstance(part.key_type, (schema.StrType, schema.AnyType))
    return isinstance(part, (*_JSON_SCALARS, *_JSON_OTHERS, schema.Metadata))


def _is_json(value: Any) -> bool:
    """Whether JSON keeps a value's content. A tuple returns as a list."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_json(item) for key, item in value.items())
    if isinstance(value, (list, tuple)):
        return all(map(_is_json, value))
    return value is None or isinstance(value, (str, int, float))
