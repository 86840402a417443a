"""Keeps the time zones of stored times.

JSON has only a time's offset, with which the same hour of the next day can be an hour off. So the names of
the zones are stored beside the value.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from ._structure import map_parts

#: For each time in ISO 8601, the zone of each of its occurrences. An empty name stands for a fixed offset.
Zones = dict[str, list[str]]


def zones_of(value: Any) -> Zones:
    zones: Zones = {}

    def note(time: datetime) -> datetime:
        zones.setdefault(time.isoformat(), []).append(getattr(time.tzinfo, "key", None) or "")
        return time

    _map_times(note, value)
    return {time: names for time, names in zones.items() if any(names)}


def with_zones(value: Any, zones: Zones) -> Any:
    if not zones:
        return value
    remaining = {time: iter(names) for time, names in zones.items()}

    def restore(time: datetime) -> datetime:
        name = next(remaining.get(time.isoformat(), iter(())), "")
        return _in_zone(time, ZoneInfo(name)) if name else time

    return _map_times(restore, value)


def _in_zone(time: datetime, zone: ZoneInfo) -> datetime:
    """Keeps the instant, and also the reading of a clock that has skipped it."""
    for fold in (0, 1):
        if (local := time.replace(tzinfo=zone, fold=fold)).utcoffset() == time.utcoffset():
            return local
    return time.astimezone(zone)


def _map_times(function: Callable[[datetime], datetime], value: Any) -> Any:
    def visit(part: Any) -> Any:
        if part is None or isinstance(part, (str, int, float)):
            return part
        return function(part) if isinstance(part, datetime) else map_parts(visit, part)

    return visit(value)
