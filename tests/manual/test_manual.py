"""Runs the commands of the README's tour and of several pages of the manual against a real cluster.

    python3 -m tests manual.test_manual

Each page's `console` blocks run in one shell, in a temporary directory. A command must succeed, or fail if
the page shows an `error:` line, and must print every line that the page shows, in any order. `...` stands for
omitted text, and values that differ between runs are ignored. Read-only commands are polled until they match.

The pages' ports are replaced by free ones; HOLDFAST_TEST_PORT=N takes them from N to N+499. Needs Linux,
etcdctl and curl.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from dataclasses import dataclass, field
from pathlib import Path

from tests.compat.harness import until

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_S = 120

# The pages' ports, each with its offset from the test's base port. The controllers' follow `holdfast dev`.
PORT_OFFSETS = {2379 + offset: offset for offset in (0, 1, 2, 10, 11, 12, 20, 21, 22)} | {8000: 3, 8080: 4}
PORT = re.compile(rf"\b({'|'.join(map(str, PORT_OFFSETS))})\b")

# Commands that are safe to repeat.
REPEATABLE = re.compile(
    r"curl |etcdctl .* (get|put) |holdfast (status|nodes|namespaces|audit|\w+ (list|show).*)$"
)
# Output that differs between runs: omissions, cluster ids and durations.
VARIABLE_TEXT = re.compile(r"\s*\.\.\.\s*|\b[0-9a-f]{16}\b|\b\d[\d.]* (?:ms|s)\b")
# Table columns and rows whose values differ between runs.
VARIABLE_COLUMNS = {"LAST SEEN", "LEADERS", "HOST", "CPU", "MEMORY", "PHASE", "REVISION", "WITH HISTORY"}
VARIABLE_ROWS = {"version", "map revision", "reported by"}
CELL = re.compile(r"\S+(?: \S+)*")


@dataclass
class Step:
    """A command and the output that the page shows for it."""

    command: str
    shown: list[str] = field(default_factory=list)


def parse(page: str) -> list[Step]:
    steps: list[Step] = []
    for block in re.findall(r"^```console\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        in_heredoc = False
        for line in block.splitlines():
            if in_heredoc:
                steps[-1].command += "\n" + line
                in_heredoc = line != "EOF"
            elif line.startswith("$ "):
                steps.append(Step(line[2:]))
                in_heredoc = line.endswith("<<'EOF'")
            else:
                steps[-1].shown.append(line)
    return steps


def missing_lines(shown: list[str], output: str) -> list[str]:
    """Returns the shown lines that the output lacks. Each line of output accounts for one shown line."""
    printed = [" ".join(line.split()) for line in output.splitlines()]
    missing = []
    columns: dict[int, str] = {}
    for line in shown:
        cells = {cell.start(): cell.group() for cell in CELL.finditer(line)}
        if line.strip() in ("", "..."):
            continue
        if len(cells) > 1 and line.isupper():
            columns = cells
        else:
            for start in cells:
                if columns.get(start) in VARIABLE_COLUMNS or (start > 0 and cells.get(0) in VARIABLE_ROWS):
                    cells[start] = "..."
        pattern = ".*".join(map(re.escape, VARIABLE_TEXT.split(" ".join(cells.values()))))
        match = next((candidate for candidate in printed if re.fullmatch(pattern, candidate)), None)
        if match is None:
            missing.append(line)
        else:
            printed.remove(match)
    return missing


def free_base_port() -> int:
    # By default, below the agents' and the kernel's dynamic ports, which could be taken at any moment.
    first = os.environ.get("HOLDFAST_TEST_PORT")
    ports = range(int(first), int(first) + 500) if first else range(10000, 20000)
    bases = ports[: -max(PORT_OFFSETS.values())]
    for base in random.sample(bases, len(bases)):
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for offset in PORT_OFFSETS.values():
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", base + offset))
            return base
    raise RuntimeError(f"no free ports from {ports[0]} to {ports[-1]}")


class Terminal:
    """A shell in which a page's commands run, with the page's ports replaced."""

    def __init__(self, directory: Path, binary: Path) -> None:
        self.directory = directory
        self.base_port = free_base_port()
        self.commands_run = 0
        self.has_context = False
        programs = directory / "bin"
        programs.mkdir()
        (programs / "holdfast").symlink_to(binary)
        (programs / "python3").symlink_to(os.path.realpath(sys.executable))
        # Nothing else is inherited, because HOLDFAST_* and proxy variables would change the commands.
        environment = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "HOLDFAST_ENDPOINTS": f"127.0.0.1:{self.base_port}",
        }
        self.shell = subprocess.Popen(
            ["bash"],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
        )

    def replace_ports(self, text: str) -> str:
        return PORT.sub(lambda port: str(self.base_port + PORT_OFFSETS[int(port.group())]), text)

    def output(self) -> str:
        """Returns what the last command has printed so far, with the page's ports."""
        text = (self.directory / f"output-{self.commands_run}").read_text(errors="replace")
        for port, offset in PORT_OFFSETS.items():
            text = re.sub(rf"\b{self.base_port + offset}\b", str(port), text)
        return text

    def run(self, command: str) -> int:
        """Runs a command and returns its exit status."""
        self.has_context |= "holdfast context env" in command
        if command.startswith("etcdctl") and "--endpoints" not in command and not self.has_context:
            raise AssertionError(f"`{command}` needs --endpoints, or it would not use the test's cluster")
        script = self.replace_ports(re.sub(r"^holdfast dev\b", r"\g<0> --base-port 2379", command))
        self.commands_run += 1
        self.shell.stdin.write(
            f"{{ {script}\n}} </dev/null >output-{self.commands_run} 2>&1; echo $?\n".encode()
        )
        finished = select.select([self.shell.stdout], [], [], DEADLINE_S)[0]
        status = self.shell.stdout.readline() if finished else b""
        if not status:
            raise AssertionError(f"`{command}` did not finish:\n{self.output()}\n{self.logs()}")
        return int(status)

    def check(self, step: Step) -> None:
        should_fail = any(line.startswith("error:") for line in step.shown)
        is_repeatable = REPEATABLE.match(step.command)
        is_background = step.command.endswith("&")
        status = None

        def matches() -> bool:
            nonlocal status
            if status is None or is_repeatable:
                status = self.run(step.command)
            output = self.output()
            missing = missing_lines(step.shown, output)
            if status != int(should_fail) or missing:
                raise AssertionError(
                    f"`{step.command}` exited with {status}\n--- missing lines\n"
                    + "\n".join(missing)
                    + f"\n--- output\n{output}\n{self.logs()}"
                )
            return True

        if is_repeatable or is_background:
            until("the output matches the page", matches, DEADLINE_S)
        else:
            matches()

    def logs(self) -> str:
        tails = ((log.name, log.read_text(errors="replace")[-2000:]) for log in self.directory.glob("*.log"))
        return "".join(f"--- {name}\n{tail}" for name, tail in tails)

    def processes(self) -> list[int]:
        """Finds everything that the shell started, by its unique TMPDIR, which even instances inherit."""
        marker = os.fsencode(f"TMPDIR={self.directory}")
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if marker in (path / "environ").read_bytes().split(b"\0"):
                    found.append(int(path.name))
        return found

    def close(self) -> None:
        def kill_all() -> bool:
            processes = self.processes()
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not processes

        # An agent can start an instance between the search and the signal, so search again.
        until("no process is left", kill_all, DEADLINE_S)
        self.shell.communicate()


def setUpModule() -> None:
    # Treat SIGTERM like Ctrl-C, so that a terminated test still ends its processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


class ManualTest(unittest.TestCase):
    def follow(self, page: str) -> None:
        binary = shutil.which(os.environ.get("HOLDFAST_BIN", ""))
        self.assertTrue(binary, "set HOLDFAST_BIN to the holdfast binary")
        for program in ("etcdctl", "curl"):
            self.assertTrue(shutil.which(program), f"{program} is not installed")
        steps = parse((ROOT / page).read_text())
        self.assertTrue(steps, f"{page} has no console blocks")
        with (
            tempfile.TemporaryDirectory(prefix="holdfast-manual-") as directory,
            contextlib.closing(Terminal(Path(directory), Path(binary).resolve())) as terminal,
        ):
            for step in steps:
                terminal.check(step)

    def test_readme_tour(self) -> None:
        self.follow("README.md")

    def test_getting_started(self) -> None:
        self.follow("docs/start/getting-started.md")

    def test_services(self) -> None:
        self.follow("docs/guides/services.md")

    def test_tasks(self) -> None:
        self.follow("docs/guides/tasks.md")

    def test_guard(self) -> None:
        self.follow("docs/guides/guard.md")

    def test_changes(self) -> None:
        self.follow("docs/guides/changes.md")

    def test_workloads(self) -> None:
        self.follow("docs/guides/workloads.md")

    def test_namespaces(self) -> None:
        self.follow("docs/guides/namespaces.md")

    def test_backup_restore(self) -> None:
        self.follow("docs/operating/backup-restore.md")

    def test_security(self) -> None:
        self.follow("docs/operating/security.md")

    def test_only_variable_output_is_ignored(self) -> None:
        shown = ["ID   LEADERS   STATE", "1    6         alive", "...", "3 of 3 in 1.5 s"]
        output = "ID LEADERS STATE\n1 17 alive\n2 0 dead\n3 of 3 in 20 ms\n"
        self.assertEqual(missing_lines(shown, output), [])
        self.assertEqual(missing_lines(shown, output.replace("alive", "dead")), [shown[1]])
        self.assertEqual(missing_lines(shown, output.replace("3 of", "2 of")), [shown[3]])


if __name__ == "__main__":
    unittest.main()
