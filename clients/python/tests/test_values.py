"""Checks that what a handler loads is the same in processes with different hash seeds."""

import enum
import json
import os
import random
import subprocess
import sys
import unittest
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID

import msgspec

from holdfast.entity._app import _Type
from holdfast.entity._bridge import encode
from holdfast.entity._identity import identify
from holdfast.entity._values import Codec


class Colour(enum.Enum):
    RED = "red"
    GREEN = "green"
    BLUE = "blue"


@dataclass(frozen=True)
class Team:
    members: frozenset[str]


@dataclass
class Purchase:
    seconds: int = 0
    note: str = ""


class Pair(NamedTuple):
    names: set[str]
    size: int


class Record(msgspec.Struct, frozen=True):
    tags: set[str]


class Payroll:
    staff: set[str]

    def __init__(self):
        self.staff = set()


def words(rng):
    return [f"w{rng.randrange(1000)}" for _ in range(6)]


def draw(rng, depth):
    """Returns a random annotation, and a function that draws JSON for it."""
    leaves = [
        (set[str], words),
        (frozenset[Decimal], lambda rng: [word[1:] for word in words(rng)]),
        (set[Colour], lambda _: ["red", "green", "blue"]),
        (set[int], lambda rng: rng.sample(range(1000), 6)),
        (set[tuple[str, int]], lambda rng: [[word, 1] for word in words(rng)]),
        (set[frozenset[str]], lambda rng: [words(rng) for _ in range(4)]),
        (set[Team], lambda rng: [{"members": words(rng)} for _ in range(4)]),
        (Pair, lambda rng: [words(rng), 1]),
        (Record, lambda rng: {"tags": words(rng)}),
    ]
    if depth == 0:
        return rng.choice(leaves)
    inner, make = draw(rng, depth - 1)
    return rng.choice(
        [
            (list[inner], lambda rng: [make(rng), make(rng)]),
            (tuple[inner, int], lambda rng: [make(rng), 1]),
            (dict[str, inner], lambda rng: {word: make(rng) for word in words(rng)[:2]}),
        ]
    )


def observations():
    """Returns all that a handler could see of random values."""
    rng, seen = random.Random(1), []
    for _ in range(200):
        annotation, make = draw(rng, rng.randrange(3))
        plain = make(rng)
        value, ordinary = Codec(annotation).load(plain), msgspec.convert(plain, annotation)
        assert value == ordinary, (value, ordinary)
        seen += [repr(value), encode(value), encode(ordinary)]
    instance, *_ = _Type(Payroll, {"name": "payroll", "schema": 1}, None).load({"state": None})
    staff = instance.staff
    staff.update(words(rng))
    derived = [staff, staff | {"a", "b"}, {"a", "b", "c"} - staff, staff.copy(), staff.union(words(rng))]
    return [*seen, *map(list, derived), staff.pop()]


class ValuesTest(unittest.TestCase):
    def test_loaded_values_are_the_same_in_every_process(self):
        def observe(seed):
            environment = os.environ | {"PYTHONHASHSEED": str(seed)}
            return json.loads(subprocess.check_output([sys.executable, __file__, "observe"], env=environment))

        for first, second in zip(observe(1), observe(2)):
            self.assertEqual(first, second)

    def test_existing_journals_still_match(self):
        numbers, names = [64, 8, 1, 33], ["b", "c", "a"]
        for kind, convert in [(int, int), (Decimal, str), (UUID, lambda number: str(UUID(int=number)))]:
            plain = list(map(convert, numbers))
            self.assertEqual(list(Codec(set[kind]).load(plain)), list(msgspec.convert(plain, set[kind])))
        purchase = Codec(Purchase).load({"seconds": 45})
        self.assertEqual(json.loads(encode(purchase)), msgspec.to_builtins(purchase))
        self.assertEqual(identify((Codec(set[str]).load(names),)), identify((set(names),)))


if __name__ == "__main__":
    if sys.argv[1:] == ["observe"]:
        print(json.dumps(observations()))
    else:
        unittest.main()
