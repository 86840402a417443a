"""Checks that a step's result returns with its value and its type, or is refused."""

import enum
import random
import unittest
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from holdfast.entity._results import dump_result, load_result
from holdfast.entity._values import Codec

BERLIN, PARIS = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")


class Level(enum.IntEnum):
    LOW = 1


@dataclass(frozen=True)
class Slot:
    start: datetime
    price: Decimal


class Point(NamedTuple):
    x: int
    day: date


class Booking(BaseModel, frozen=True, strict=True):
    start: datetime
    price: Decimal


@dataclass
class Loose:
    content: Any


def draw_time(rng):
    # The clocks skip an hour in the first night, and repeat one in the second.
    month, day = rng.choice([(3, 28), (10, 31)])
    zone = rng.choice([BERLIN, PARIS, timezone.utc, timezone(timedelta(hours=1)), None])
    repeats = month == 10 and zone in (BERLIN, PARIS)
    return datetime(2027, month, day, 2, 30, tzinfo=zone, fold=rng.randrange(2) if repeats else 0)


def draw_hashable(rng):
    time, price = draw_time(rng), Decimal(rng.randrange(1000)) / 100
    scalars = [None, True, rng.randrange(-(2**70), 2**70), rng.random(), "typed:", "é", "dict", b"\xff"]
    others = [
        price,
        time,
        time.date(),
        time.time().replace(fold=0),
        timedelta(seconds=90),
        UUID(int=7),
        Level.LOW,
    ]
    records = [Slot(time, price), Point(1, time.date()), Booking(start=time, price=price), (price, time)]
    return rng.choice(scalars + others + records)


def draw(rng, depth):
    if depth == 0:
        return draw_hashable(rng)
    count, kind = rng.randrange(4), rng.choice([list, tuple, set, frozenset, dict])
    if kind is dict:
        return {draw_hashable(rng): draw(rng, depth - 1) for _ in range(count)}
    return kind(draw(rng, 0 if kind in (set, frozenset) else depth - 1) for _ in range(count))


def describe(value):
    """Shows each type and each zone, but not the order of a set."""
    if isinstance(value, (set, frozenset)):
        return isinstance(value, set), sorted(repr(describe(element)) for element in value)
    if isinstance(value, dict):
        return dict, describe(list(value.items()))
    if type(value) in (list, tuple):
        return type(value), list(map(describe, value))
    if isinstance(value, (Slot, Booking)):
        return type(value), describe(value.start), value.price
    if isinstance(value, datetime):
        return value.isoformat(), getattr(value.tzinfo, "key", None)
    return repr(value)


def restored(value, annotation=Any):
    codec = Codec(annotation)
    return load_result(codec, dump_result(codec, value))


class ResultsTest(unittest.TestCase):
    def test_random_values_return_unchanged(self):
        for seed in range(3000):
            rng = random.Random(seed)
            value = draw(rng, rng.randrange(4))
            self.assertEqual(describe(restored(value)), describe(value), seed)

    def test_an_annotation_keeps_zones_too(self):
        rng = random.Random(1)
        slots = [Slot(draw_time(rng), Decimal(1)) for _ in range(50)]
        self.assertEqual(describe(restored(slots, list[Slot])), describe(slots))

    def test_a_value_that_would_change_is_refused(self):
        @dataclass
        class Local:
            number: int

        for value in [Loose(Decimal(1)), Local(1), object(), float("nan")]:
            with self.assertRaises((TypeError, ValueError), msg=value):
                dump_result(Codec(), value)

    def test_json_and_annotated_results_are_stored_as_plain_json(self):
        self.assertEqual(dump_result(Codec(), {"a": [1]}), '{"a":[1]}')
        self.assertEqual(dump_result(Codec(Decimal), Decimal("1.50")), '"1.50"')


if __name__ == "__main__":
    unittest.main()
