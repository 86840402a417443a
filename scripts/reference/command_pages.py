"""The pages that the binary prints: help texts, default configuration and example service file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from reference_support import SourceError, fenced, holdfast, link, table

# An option in clap's help: its flags, then a description on the same line or on more deeply indented ones.
OPTION = re.compile(r"^(?:  -\w, | {6})(?P<flags>--\S+(?: \S+)*).*\n(?:\n* {8,}\S.*\n)*\n?", re.MULTILINE)
# A heading with nothing indented below it.
EMPTY_SECTION = re.compile(r"^[A-Z][\w ]*ptions:\n(?!\n* )\n*", re.MULTILINE)


def help_texts(binary: Path, *path: str) -> Iterator[tuple[str, str]]:
    """Yields the name and help text of a command and of all its visible subcommands."""
    text = re.sub(r" +\n", "\n", holdfast(binary, *path, "--help"))
    yield " ".join(["holdfast", *path]), text
    commands = re.search(r"^Commands:\n((?: .*\n)+)", text, re.MULTILINE)
    if commands is None and not path:
        raise SourceError("`holdfast --help` has no `Commands:` section")
    for name in re.findall(r"^  ([a-z][\w-]*)", commands[1] if commands else "", re.MULTILINE):
        if name != "help":
            yield from help_texts(binary, *path, name)


def cli(binary: Path) -> list[str]:
    (_, top), *commands = help_texts(binary)
    global_flags = {option["flags"] for option in OPTION.finditer(top)}

    def unless_global(option: re.Match[str]) -> str:
        return "" if option["flags"] in global_flags else option[0]

    index = [
        (link(f"`{name}`", name), text.split("\n\n")[0]) for name, text in commands if name.count(" ") == 1
    ]
    blocks = [
        "# Command-line reference",
        "The output of `--help` for every command. Global options are listed once, under `holdfast`.",
        table(["Command", "Purpose"], index),
        "## holdfast",
        fenced("text", top),
    ]
    for name, text in commands:
        own = EMPTY_SECTION.sub("", OPTION.sub(unless_global, text))
        blocks += [f"{'##' if name.count(' ') == 1 else '###'} {name}", fenced("text", own)]
    return blocks


def config(binary: Path) -> list[str]:
    return [
        "# Configuration reference",
        "A controller reads the TOML file given to `holdfast serve --config`. Environment variables\n"
        "override the file, and flags override both: `raft.heartbeat_ms` is `HOLDFAST_RAFT_HEARTBEAT_MS` or\n"
        "`--set raft.heartbeat_ms=200`. `holdfast config check` validates the result. Agents and load\n"
        "balancers have no configuration file; see their [options](cli.md).",
        "`holdfast config default` prints every key with its default:",
        fenced("toml", holdfast(binary, "config", "default")),
    ]


def service_file(binary: Path) -> list[str]:
    return [
        "# Service file reference",
        "`holdfast service apply` reads a service from a TOML or YAML file. `holdfast service example`\n"
        "prints every field of a service without components:",
        fenced("toml", holdfast(binary, "service", "example")),
        "## Components",
        "`holdfast service example --components` prints the fields of services with components:",
        fenced("toml", holdfast(binary, "service", "example", "--components")),
        "## Sites, waves and the guard",
        "`holdfast service example --sites` prints their fields, and those for Kubernetes:",
        fenced("toml", holdfast(binary, "service", "example", "--sites")),
        "## Entities",
        "`holdfast service example --entities` prints the fields of an entity application:",
        fenced("toml", holdfast(binary, "service", "example", "--entities")),
        "## Guard policy files",
        "`holdfast guard policy example` prints a cluster policy:",
        fenced("toml", holdfast(binary, "guard", "policy", "example")),
    ]
