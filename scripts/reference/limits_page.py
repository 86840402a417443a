"""The documented constants of the modules that define limits."""

from __future__ import annotations

import math
import re

from reference_support import ROOT, SourceError, table

SOURCES = [
    "crates/types/src/limits.rs",
    "crates/id/src/entity.rs",
    "crates/file/src/text.rs",
    "crates/spec/src/limits.rs",
    "crates/jinja/src/lib.rs",
]
SOURCE = ", ".join(f"`{source}`" for source in SOURCES)
CONSTANT = re.compile(r"((?:^(?:///|#\[).*\n)*)^pub const (\w+):[^=&]+=([^;]+);", re.MULTILINE)

BYTES = [(1 << 30, "GiB"), (1 << 20, "MiB"), (10**6, "MB"), (1 << 10, "KiB"), (1, "bytes")]
MILLISECONDS = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s"), (1, "ms")]


def evaluate(name: str, expressions: dict[str, str]) -> int:
    """Evaluates a constant that is a sum of products of integers and other constants."""

    def factor(text: str) -> int:
        text = re.sub(r" as \w+", "", text).strip()
        if text in expressions:
            return evaluate(text, expressions)
        if not re.fullmatch(r"\d+(_\d+)*", text):
            raise SourceError(f"{SOURCE}: cannot evaluate `{text}` in {name}; use integers, `*` and `+`")
        return int(text)

    return sum(math.prod(map(factor, term.split("*"))) for term in expressions[name].split("+"))


def readable(name: str, value: int) -> str:
    """Formats a value in the largest unit that divides it. The constant's name gives the dimension."""
    words = name.split("_")
    if words[-1] == "S":
        return f"{value:,} s"
    units = MILLISECONDS if words[-1] == "MS" else BYTES if "BYTES" in words else [(1, "")]
    size, unit = next((size, unit) for size, unit in units if value % size == 0)
    return f"{value // size:,} {unit}".strip() + ("/s" if name.endswith("_PER_SECOND") else "")


def render() -> list[str]:
    constants = CONSTANT.findall("".join((ROOT / source).read_text("utf-8") for source in SOURCES))
    expressions = {name: expression for _, name, expression in constants}
    rows = []
    for comment, name, _ in constants:
        text = " ".join(re.findall(r"^///(.*)", comment, re.MULTILINE))
        if text:
            without_links = re.sub(r"\[(`[^`]+`)\]", r"\1", text)
            ends = [evaluate(name, {**expressions, name: end}) for end in expressions[name].split("..=")]
            rows.append((f"`{name}`", " to ".join(readable(name, end) for end in ends), without_links))
    if not rows:
        raise SourceError(f"{SOURCE} have no documented constants")
    return [
        "# Limits",
        f"The constants of {SOURCE}. Some are defaults that the [configuration](config.md) can change.",
        table(["Name", "Value", "Description"], rows),
    ]
