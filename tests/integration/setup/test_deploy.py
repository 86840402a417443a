"""Follows docs/operating/deploy.md literally, while a client writes to PostgreSQL."""

from __future__ import annotations

import re
import ssl
import subprocess
import sys
import time

from tests.compat.harness import http_get, until
from tests.integration.setup.machines import ROOT, Machine, SetupTest

PAGE = (ROOT / "docs/operating/deploy.md").read_text()
PSQL = "psql -h 127.0.0.1 -U app shop -XAtq"
WRITER = f"""
    export PGCONNECT_TIMEOUT=3
    for ((id = 1; ; id++)); do
        timeout 20 {PSQL} -c "insert into orders values ($id)" 2>/dev/null && echo $id >>acknowledged
        [ ! -e stop ] || exit 0
        sleep 0.1
    done
"""


def blocks(heading: str, language: str) -> list[str]:
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)


class DeployTest(SetupTest):
    def prepare(self, machine: Machine) -> None:
        # The image has the packages.
        install, *rest = blocks("Prepare the hosts", "sh")[0].splitlines()
        self.assertEqual(install, "apt install ./holdfast_*.deb postgresql")
        machine.boot().shell("\n".join(rest))

    def follow(self, heading: str) -> None:
        """Runs the section's commands, each on the host of its prompt, and compares their output."""
        steps = re.split(r"^(\w+)# (.*)\n", "".join(blocks(heading, "console")), flags=re.MULTILINE)[1:]
        self.assertTrue(steps)
        for name, command, expected in zip(steps[::3], steps[1::3], steps[2::3], strict=True):
            script = f"exec 2>&1; [ ! -e variables ] || . ./variables; {command}; export -p >variables"
            script = script.replace("--repository s3://bucket/holdfast", "--no-backups")
            printed = self.machines[name].shell(script.replace("TOKEN", self.token))
            for self.token in re.findall(r"hfj_\S+", printed):
                printed = printed.replace(self.token, "TOKEN")
            pattern = ".*".join(re.escape("".join(part.split())) for part in expected.split("..."))
            self.assertRegex("".join(printed.split()), f"^{pattern}$", printed)

    def wait_for_database(self, hosts: list[str]) -> None:
        """Waits until each host has a member, and the writer has committed since."""
        self.wait_healthy(self.two, hosts)

        def has_members() -> bool:
            instances = self.two.json("instance list db")["instances"]
            running = [it for it in instances if it["state"] == "ready"]
            assert len(running) == 3, instances
            return "ready" in self.two.shell("holdfast service list")

        until("the database is whole", has_members, 600)
        before = self.two.shell("wc -l <acknowledged")
        until("the writer commits", lambda: self.two.shell("wc -l <acknowledged") != before)

    def make_primary(self, machine: Machine) -> None:
        def is_primary() -> bool:
            address = self.two.shell(f". ./variables; {PSQL} -c 'select inet_server_addr()'")
            if address != machine.address:
                hosts = {host["name"]: host["id"] for host in self.two.json("host list")["hosts"]}
                instances = self.two.json("instance list db")["instances"]
                target = next(it["id"] for it in instances if it["host"] == hosts[machine.name])
                self.two.shell(f"holdfast service switchover db --to {target}")
            return address == machine.address

        until(f"{machine.name} has the primary", is_primary)

    def check_anonymous_access(self, machine: Machine) -> None:
        sockets = machine.shell("ss -HltnpO").splitlines()
        exposed = {line.split()[3] for line in sockets if '"holdfast"' in line and "127.0.0.1:" not in line}
        client, peer, http = (f"{machine.address}:{port}" for port in (2379, 2380, 2381))
        self.assertEqual(exposed, {client, peer, http})
        authority = machine.shell("cat /etc/holdfast/tls/ca.crt")
        tls = ssl.create_default_context(cadata=authority)
        for address in [client, http]:
            self.assertEqual([http_get(address, path, tls)[0] for path in ["/livez", "/metrics"]], [200, 401])
        self.assertEqual(http_get(http, "/console/services", tls)[0], 401)
        self.assertRaises(OSError, http_get, peer, "/", tls)
        anonymous = f"--endpoints {client} --cacert /etc/holdfast/tls/ca.crt"
        for command in ["status", "node list", "service list", "secret list", "audit", "tls token agent x"]:
            self.assert_fails(machine, f"holdfast {anonymous} {command}", "anonymous|credential|certificate")
        curl = "curl -so /dev/null -w %{http_code} --cacert /etc/holdfast/tls/ca.crt"
        reflection = (
            "grpc.reflection.v1.ServerReflection/ServerReflectionInfo -H content-type:application/grpc"
        )
        for request in [
            'v3/kv/range -d \'{"key":"AA=="}\'',
            "v3/cluster/member/list -d {}",
            f"{reflection} -d ''",
        ]:
            self.assertRegex(machine.shell(f"{curl} https://{client}/{request}"), "^40[013]$", request)
        identity = "--cert /var/lib/holdfast-lb-all/tls/tls.crt --key /var/lib/holdfast-lb-all/tls/tls.key"
        self.assertEqual(machine.shell(f"{curl} {identity} https://{http}/metrics"), "200")

    def test_page(self) -> None:
        self.token = ""
        for machine in self.machines.values():
            self.prepare(machine)
        self.two.shell("cat >db.toml", blocks("Run PostgreSQL", "toml")[0])
        started = time.monotonic()
        self.follow("Create the cluster")
        self.follow("Run PostgreSQL")
        print(f"{time.monotonic() - started:.0f} s until the first commit", file=sys.stderr)
        self.two.shell("touch acknowledged")
        writer = subprocess.Popen(self.two.command(f". ./variables; {WRITER}"))
        self.addCleanup(writer.kill)
        self.follow("Check a host")
        self.check_anonymous_access(self.three)
        self.assertIn("nothing is backed up", self.two.shell("holdfast status"))

        remote, local = blocks("Work from a laptop", "sh")[0].removeprefix("ssh root@10.0.0.1 ").split(" | ")
        self.assertIn("healthy", self.four.shell(f"export HOME=/tmp; {local}", self.one.shell(remote)))

        # The first host was set up when it knew no other controller.
        self.one.shell("systemctl stop holdfast-controller")
        self.make_primary(self.three)
        password = self.two.shell(". ./variables; echo $PGPASSWORD")
        commit = f"PGPASSWORD={password} {PSQL} -c 'insert into orders values (0) on conflict do nothing'"
        until("the first host's load balancer follows", lambda: self.one.run(commit).returncode == 0)
        self.one.shell("systemctl start holdfast-controller")

        self.three.shut_down()
        self.three.boot()
        self.wait_for_database(["one", "two", "three"])

        self.make_primary(self.one)
        self.one.erase()
        self.prepare(self.one)
        self.assert_fails(self.one, "holdfast setup --new --no-backups", "a cluster exists")
        self.follow("Replace a lost host")
        self.wait_for_database(["one", "two", "three"])

        self.make_primary(self.three)
        self.follow("Resize")
        self.wait_for_database(["one", "two", "four"])
        self.assertTrue(self.three.shell("find /var/lib/holdfast-agent -name PG_VERSION"))
        self.assert_fails(self.three, "holdfast --context local --endpoints 10.0.0.2:2379 status", "revoked")

        self.two.shell("touch stop")
        self.assertEqual(writer.wait(), 0)
        acknowledged = set(self.two.shell("cat acknowledged").split())
        for machine in [self.one, self.two, self.four]:
            stored = machine.shell(f"PGPASSWORD={password} {PSQL} -c 'select id from orders'").split()
            self.assertEqual(acknowledged - set(stored), set())
        print(f"{len(acknowledged)} writes were acknowledged, and none is lost", file=sys.stderr)
