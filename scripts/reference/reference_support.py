"""Runs the binary and formats Markdown for all pages. A page is a list of Markdown blocks."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# The binary's entire environment. Help texts would show the values of the caller's HOLDFAST_* variables.
ENVIRONMENT = {"COLUMNS": "110", "NO_COLOR": "1"}


class SourceError(Exception):
    """A source of the pages cannot be read or understood."""


def holdfast(binary: Path, *arguments: str) -> str:
    """Runs the binary under its installed name and returns its output."""
    command = ["holdfast", *arguments]
    result = subprocess.run(
        command,
        executable=binary,
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        timeout=60,
    )
    if result.returncode != 0:
        raise SourceError(f"`{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout


def fenced(language: str, text: str) -> str:
    lines = [line.rstrip() for line in text.strip("\n").splitlines()]
    return "\n".join([f"```{language}", *lines, "```"])


def prose(text: str) -> str:
    """Escapes what Markdown would treat as an HTML tag, except in code spans."""
    return re.sub(r"`[^`]*`|<", lambda found: "&lt;" if found[0] == "<" else found[0], text.strip())


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table, or nothing if there are no rows."""

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(" ".join(prose(cell).split()).replace("|", "\\|") for cell in cells) + " |"

    body = [line(row) for row in rows]
    return "\n".join([line(header), "|---" * len(header) + "|", *body]) if body else ""


def link(text: str, heading: str) -> str:
    """Links to a heading of the same page."""
    anchor = re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))
    return f"[{text}](#{anchor})"
