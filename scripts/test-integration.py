#!/usr/bin/env python3
"""Runs the parts of `make test-integration` that have not passed with their present inputs.

tests/parts.py defines the parts and their inputs, which are files that git does not ignore, committed or not.
Each result is recorded beside Cargo's target directory. Only a pass whose skips the part accepts spares the
next run.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))
from tests.parts import PARTS  # noqa: E402

# With one of these variables, a part tests another binary than its name promises.
OVERRIDING_VARIABLES = ["HOLDFAST_BIN", "HOLDFAST_OLDER"]


def git(*arguments: str) -> str:
    return os.fsdecode(subprocess.check_output(["git", *arguments]))


@dataclass
class Inputs:
    digest: str
    # These reveal an edit that was undone while a part ran.
    modification_times: list[int]

    @staticmethod
    def read(name: str) -> Inputs:
        part = PARTS[name]
        digest, times = hashlib.sha256(part.definition().encode()), []
        if part.reads_commit:
            entries = git("ls-tree", "-rz", "HEAD").split("\0")[:-1]
            committed = {entry.partition("\t")[2]: entry for entry in entries}
            for file in part.inputs(list(committed)):
                digest.update(os.fsencode(committed[file]))
        files = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")[:-1]
        for path in map(Path, part.inputs(sorted(set(files)))):
            if path.is_symlink():
                content = os.fsencode(path.readlink())
            elif path.is_file():
                content = path.read_bytes()
            else:
                continue
            status = path.lstat()
            is_executable = bool(status.st_mode & 0o100)
            digest.update(os.fsencode(f"{path}\0{is_executable} {len(content)}\0") + content)
            times.append(status.st_mtime_ns)
        return Inputs(digest.hexdigest()[:16], times)


@dataclass
class Result:
    has_passed: bool
    seconds: int
    # The lines of scripts/skip.sh: kind, test and reason.
    skips: list[list[str]]

    def is_complete(self, part: str) -> bool:
        return self.has_passed and all(PARTS[part].accepts_skip(kind, test) for kind, test, _ in self.skips)

    def describe(self, part: str, note: str = "") -> str:
        state = (
            "passed" if self.is_complete(part) else "open because of skips" if self.has_passed else "FAILED"
        )
        skips = "".join(f"\n      [{kind}] {test}: {reason}" for kind, test, reason in self.skips)
        return f"{state}, in {self.seconds // 60} min {self.seconds % 60} s{note}{skips}"


def record_path(part: str, inputs: Inputs) -> Path:
    target = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast/target")
    return target.parent / "integration" / part / f"{inputs.digest}.json"


def recorded(part: str) -> Result | None:
    try:
        return Result(**json.loads(record_path(part, Inputs.read(part)).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def is_done(part: str) -> bool:
    result = recorded(part)
    return result is not None and result.is_complete(part)


def run(part: str) -> Result:
    started = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        # The flags of the calling make stay out, because --ignore-errors would turn a failure into a pass.
        environment = {**os.environ, "MAKEFLAGS": "", "HOLDFAST_SKIP_LOG": log.name}
        command = [sys.executable, "-m", "tests", *PARTS[part].names.split()]
        status = subprocess.call(command, env=environment)
        skips = [line.split("\t") for line in sorted(set(log.read().splitlines()))]
    lacks_program = os.environ.get("REQUIRE_PROGRAMS") == "1" and any(skip[0] == "program" for skip in skips)
    return Result(status == 0 and not lacks_program, round(time.monotonic() - started), skips)


def run_parts(parts: list[str], force: bool) -> tuple[dict[str, str], bool]:
    """Returns the description of each part's outcome, and whether one has failed."""
    override = next((name for name in OVERRIDING_VARIABLES if os.environ.get(name)), None)
    outcomes, has_failed = {}, False
    for part in parts:
        if not force and not override and is_done(part):
            outcomes[part] = "passed earlier"
            continue
        print(f"\ntest-integration: running {part}", flush=True)
        inputs = Inputs.read(part)
        result = run(part)
        has_failed |= not result.has_passed
        path = record_path(part, inputs)
        if override or Inputs.read(part) != inputs:
            reason = f"{override} is set" if override else "its inputs have changed"
            outcomes[part] = result.describe(part, f"; not recorded, because {reason}")
            if not result.has_passed:
                path.unlink(missing_ok=True)
        else:
            outcomes[part] = result.describe(part)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(asdict(result)))
    return outcomes, has_failed


def main() -> int:
    os.chdir(ROOT)
    parts = list(PARTS)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="default: all")
    parser.add_argument("--force", action="store_true", help="also run the parts that have passed")
    parser.add_argument("--list", action="store_true", help="only show each part's state")
    arguments = parser.parse_args()
    if unknown := [part for part in arguments.parts if part not in parts]:
        parser.error(f"there is no part {unknown[0]}; the parts are: {' '.join(parts)}")
    selected = list(dict.fromkeys(arguments.parts or parts))

    if arguments.list:
        outcomes = {
            part: result.describe(part) if (result := recorded(part)) else "not run" for part in selected
        }
        has_failed = False
    else:
        outcomes, has_failed = run_parts(selected, arguments.force)
    print()
    for part, outcome in outcomes.items():
        print(f"  {part:{max(map(len, selected))}}  {outcome}")
    remaining = " ".join(part for part in parts if not is_done(part))
    print(f"Not complete on this tree: {remaining}" if remaining else "Every part has passed on this tree.")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
