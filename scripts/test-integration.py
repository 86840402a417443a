#!/usr/bin/env python3
"""Runs the parts of `make test-integration` that have not passed on this tree yet.

The parts are the targets `part-NAME` of the Makefile in the current directory. A tree is the content of the
files that git does not ignore, committed or not. Each part's last result on a tree is recorded beside Cargo's
target directory, and only a pass without skips spares the next run.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

# With one of these variables, a part tests less than its name promises.
NARROWING_VARIABLES = ["FILTER", "MODULES", "HOLDFAST_OLDER"]


def git(*arguments: str) -> str:
    return os.fsdecode(subprocess.check_output(["git", *arguments]))


@dataclass
class Tree:
    digest: str
    # These reveal an edit that was undone while a part ran.
    modification_times: list[int]

    @staticmethod
    def read(part: str) -> Tree:
        digest, times = hashlib.sha256(), []
        # These parts install from a git URL, so they also test the last commit.
        if part.startswith("install-"):
            digest.update(git("rev-parse", "HEAD^{tree}").encode())
        names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
        for path in map(Path, sorted(set(names))):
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
        return Tree(digest.hexdigest()[:16], times)


@dataclass
class Result:
    has_passed: bool
    seconds: int
    # The lines of scripts/skip.sh: kind, test and reason.
    skips: list[list[str]]

    def is_complete(self) -> bool:
        return self.has_passed and not self.skips

    def describe(self, note: str = "") -> str:
        state = "passed" if self.is_complete() else "passed with skips" if self.has_passed else "FAILED"
        skips = "".join(f"\n      [{kind}] {test}: {reason}" for kind, test, reason in self.skips)
        return f"{state} in {self.seconds // 60} min {self.seconds % 60} s{note}{skips}"


def record_path(part: str, tree: Tree) -> Path:
    target = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast/target")
    return target.parent / "integration" / tree.digest / f"{part}.json"


def recorded(part: str) -> Result | None:
    try:
        return Result(**json.loads(record_path(part, Tree.read(part)).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def is_done(part: str) -> bool:
    result = recorded(part)
    return result is not None and result.is_complete()


def run(part: str) -> Result:
    started = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        # The caller's flags stay out, because --ignore-errors would turn a failure into a pass.
        environment = {**os.environ, "MAKEFLAGS": "", "HOLDFAST_SKIP_LOG": log.name}
        command = ["make", "--no-print-directory", "--keep-going", f"part-{part}"]
        status = subprocess.call(command, env=environment)
        skips = [line.split("\t") for line in sorted(set(log.read().splitlines()))]
    lacks_program = os.environ.get("REQUIRE_PROGRAMS") == "1" and any(skip[0] == "program" for skip in skips)
    return Result(status == 0 and not lacks_program, round(time.monotonic() - started), skips)


def run_parts(parts: list[str], force: bool) -> tuple[dict[str, str], bool]:
    """Returns the description of each part's outcome, and whether one has failed."""
    narrowing = next((name for name in NARROWING_VARIABLES if os.environ.get(name)), None)
    outcomes, has_failed = {}, False
    for part in parts:
        if not force and not narrowing and is_done(part):
            outcomes[part] = "passed earlier"
            continue
        print(f"\ntest-integration: running {part}", flush=True)
        tree = Tree.read(part)
        result = run(part)
        has_failed |= not result.has_passed
        path = record_path(part, tree)
        if narrowing or Tree.read(part) != tree:
            reason = f"{narrowing} is set" if narrowing else "the tree has changed"
            outcomes[part] = result.describe(f"; not recorded, because {reason}")
            if not result.has_passed:
                path.unlink(missing_ok=True)
        else:
            outcomes[part] = result.describe()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(asdict(result)))
    return outcomes, has_failed


def main() -> int:
    parts = re.findall(r"^part-([\w-]+):", Path("Makefile").read_text(), re.MULTILINE)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="default: all")
    parser.add_argument("--force", action="store_true", help="also run the parts that have passed")
    parser.add_argument("--list", action="store_true", help="only show each part's state on this tree")
    arguments = parser.parse_args()
    if unknown := [part for part in arguments.parts if part not in parts]:
        parser.error(f"there is no part {unknown[0]}; the parts are: {' '.join(parts)}")
    selected = list(dict.fromkeys(arguments.parts or parts))

    if arguments.list:
        outcomes = {part: result.describe() if (result := recorded(part)) else "not run" for part in selected}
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
