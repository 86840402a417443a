"""A Debian machine with systemd and cgroup v2, under qemu's software emulation and without a network device.

It takes commands on a serial port. Its disk is a copy of the cached image, and outlives a shutdown.
"""

from __future__ import annotations

import base64
import shlex
import socket
import subprocess
from pathlib import Path

from tests.compat.harness import DEADLINE, Sandbox, checked, output, until

HERE = Path(__file__).resolve().parent
QEMU = "qemu-system-x86_64"
MACHINE = "-accel tcg -cpu max -m 2G -nodefaults -nic none -display none -no-reboot"
KERNEL_ARGUMENTS = """
    root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet panic=-1 mitigations=off
    systemd.getty_auto=0 systemd.mask=systemd-modules-load.service systemd.wants=commands.service
"""
COMMANDS_UNIT = "[Service]\nExecStart=/bin/bash /srv/commands.sh\nEnvironment=HOME=/root\n"


class Guest(Sandbox):
    """`run`, `output` and `json` use the `holdfast` that is installed in the guest."""

    def prepare(self) -> None:
        """Creates the disk, with the package of the binary under test at /srv/holdfast.deb."""
        self.image = Path(subprocess.check_output([HERE / "build-image.sh"], text=True).strip())
        output("cp", "--sparse=always", self.image / "disk", self.dir)
        output(HERE.parents[2] / "scripts/dist.sh", self.binary, self.dir)
        files = {
            "/srv/holdfast.deb": next(self.dir.glob("*.deb")),
            "/srv/commands.sh": HERE / "commands.sh",
            "/etc/systemd/system/commands.service": self.dir / self.write("unit", COMMANDS_UNIT),
        }
        script = "".join(f'write "{source}" {target}\n' for target, source in files.items())
        output("debugfs", "-w", "-f", "-", self.dir / "disk", stdin=script)

    def boot(self) -> None:
        self.qemu = self.launch(
            "console",
            QEMU,
            *MACHINE.split(),
            *["-drive", "file=disk,format=raw,if=none,id=disk,cache=unsafe"],
            *["-device", "nvme,drive=disk,serial=disk"],
            *["-serial", "stdio", "-serial", "unix:commands,server=on"],
            *["-kernel", self.image / "kernel", "-append", " ".join(KERNEL_ARGUMENTS.split())],
        )
        with socket.socket(socket.AF_UNIX) as connection:
            until("qemu listens", lambda: connection.connect_ex(str(self.dir / "commands")) == 0)
            # Unpacking the package takes minutes on a busy machine.
            connection.settimeout(3 * DEADLINE)
            self.port = connection.makefile("rwb")
        self.receive()
        self.shell("systemctl is-system-running --wait")

    def shut_down(self) -> None:
        self.send("systemctl poweroff")
        self.qemu.child.wait(DEADLINE)
        self.port.close()

    def send(self, script: str) -> None:
        self.port.write(base64.b64encode(script.encode()) + b"\n")
        self.port.flush()

    def receive(self) -> bytes:
        if line := self.port.readline():
            return line
        raise EOFError(f"the guest has stopped: {self.qemu.log.read_text()[-2000:]}")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a script as root. It ends at the first command that fails."""
        self.send(script)
        status, *texts = self.receive().split(b",")
        stdout, stderr = (base64.b64decode(text).decode(errors="replace") for text in texts)
        return subprocess.CompletedProcess(script, int(status), stdout, stderr)

    def shell(self, script: str) -> str:
        return checked(self.attempt(script)).strip()

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return self.attempt(shlex.join(["holdfast", "--timeout=50s", *map(str, arguments)]))

    def put(self, path: str, text: str) -> str:
        self.shell(f"install -D -m 0644 /dev/stdin {path} <<<{shlex.quote(text)}")
        return path
