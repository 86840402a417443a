"""The checks, tokens, interruptions and isolation of `holdfast setup`."""

from __future__ import annotations

import json
import re
import time

from tests.compat.harness import until
from tests.integration.setup.machines import NO_SYSTEMD, ROOT, Machine, SetupTest

# What `setup` could change.
FINGERPRINT = "find /etc /var/lib/holdfast* -type f -print0 | sort -z | xargs -0 md5sum | md5sum"
PROGRESS = """
    grep -s ^stage /etc/holdfast/setup.toml
    grep -rls --exclude '*.tmp' -e BEGIN -e 'Written by' /etc/{holdfast,systemd} /var/lib/holdfast*/tls | sort
"""
RENAME = "rename,renameat,renameat2"
LISTEN = """
    perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalPort => 2380, Listen => 1);
        fork and exit; sleep' &>/dev/null
"""


def reference_block(start: str) -> str:
    page = (ROOT / "docs/reference/setup.md").read_text()
    return re.findall(f"```sh\n({start}.*?)```", page, re.DOTALL)[0]


def interrupt(machine: Machine, command: str, calls: str, number: int) -> bool:
    """Kills a command at its nth call of one of these system calls. Returns false if it ends before."""
    result = machine.run(f"strace -o /dev/null -e inject={calls}:signal=KILL:when={number} {command}; exit")
    assert result.returncode in (0, 137), result
    return result.returncode != 0


class HostTest(SetupTest):
    def install_with_interruptions(self, machine: Machine, command: str) -> int:
        """Kills each run one step later than the last. Returns the number of runs."""
        progress, number, runs = [""], 1, 0
        while interrupt(machine, command, "wait4" if "configured" in progress[0] else RENAME, number):
            before, progress = progress, machine.run(f"set +e; {PROGRESS}").stdout.splitlines() or [""]
            number = 1 if progress[0] != before[0] else number + (progress == before)
            runs += 1
        return runs

    def test_interrupted_commands_can_be_repeated(self) -> None:
        new = "holdfast setup --new --repository file:///srv/shared/interrupted"
        self.assertGreater(self.install_with_interruptions(self.one.boot(), new), 20)
        join = self.one.invite("--uses 1")
        self.assertGreater(self.install_with_interruptions(self.two.boot(), join), 20)
        self.wait_healthy(self.two, ["one", "two"])
        self.two.shell("holdfast secret set key --generate; holdfast doctor")
        self.assertEqual(self.two.json("snapshot schedule")["schedules"][0]["interval_ms"], 3_600_000)
        self.assertTrue(self.two.json("snapshot list")["restorable"]["archiving"])
        self.two.shell("holdfast snapshot create")

        # A repetition keeps an edit, needs no valid token, and refuses other settings.
        self.two.shell("echo '# mine' >>/etc/holdfast/agent.env")
        self.two.shell(join)
        self.assertIn("# mine", self.two.shell("cat /etc/holdfast/agent.env"))
        self.assert_fails(self.two, "holdfast setup --new --no-backups", "already in a cluster")
        self.assert_fails(self.two, f"{join} --zone b", "--zone contradicts")

        for calls, number in [(RENAME, 1), ("wait4", 1), ("wait4", 2), ("wait4", 3), (RENAME, 1)]:
            self.assertTrue(interrupt(self.one, "holdfast setup --leave", calls, number))
        self.assertIn("has left", self.one.shell("holdfast setup --leave"))
        self.wait_healthy(self.two, ["two"])
        self.assert_fails(self.one, new, "has left")
        self.assert_fails(self.two, "holdfast setup --leave", "last controller")
        self.one.shell(reference_block("mkdir"))
        self.one.shell(self.two.invite("--name one"))
        self.wait_healthy(self.two, ["one", "two"])
        self.assertIn("--join 10.0.0.1 ", self.one.invite())

    def test_checks_change_nothing_and_say_what_to_do(self) -> None:
        one, two = self.one.boot(), self.two.boot()

        def refuses(machine: Machine, command: str, pattern: str) -> None:
            before = machine.shell(FINGERPRINT) if machine is two or "--new" in command else None
            self.assert_fails(machine, command, pattern)
            self.assertIn(before, [None, machine.shell(FINGERPRINT)])

        self.assert_fails(one, "holdfast setup", "add --new")
        self.assert_fails(one, "runuser -u nobody -- holdfast setup --new --no-backups", "needs root")
        one.shell("ip address add 192.168.0.1/24 dev eth0")
        refuses(
            one, "holdfast setup --new --no-backups", r"ambiguous.*--address.*10\.0\.0\.1, 192\.168\.0\.1"
        )
        refuses(one, "holdfast setup --new --no-backups --address 10.0.0.9", "not an address of this host")
        new = "holdfast setup --new --address 10.0.0.1"
        refuses(one, new, "--repository.*--no-backups")
        refuses(one, f"{new} --repository /backups", "must be file:///path")
        new += " --no-backups"
        one.shell(LISTEN)
        refuses(one, new, "cannot listen on 10.0.0.1:2380.*--port")
        one.shell("pkill perl; echo precious >/var/lib/holdfast/data; echo '# mine' >>/etc/holdfast/lb.env")
        refuses(one, new, "in /var/lib/holdfast, /etc/holdfast/lb.env; .*move them away")
        one.shell("rm /var/lib/holdfast/data /etc/holdfast/lb.env")
        before = one.shell(FINGERPRINT)
        shown = one.run(f"{new} --dry-run")
        self.assertIn("another program has port 5432", shown.stderr)
        self.assertIn('client = "10.0.0.1:2379"', shown.stdout)
        self.assertEqual(one.shell(FINGERPRINT), before)
        one.shell(new)

        expired = one.invite("--ttl 1s")
        time.sleep(1)
        refuses(two, expired, "has expired.*--invite")
        revoked = one.json("setup --invite")
        one.shell(f"holdfast auth token revoke {revoked['id']}")
        refuses(two, revoked["command"], "revoked")
        join = one.invite()
        refuses(two, join[:-40], "not a complete join token")
        refuses(two, f"{join} --name one", "belongs to a host.*--invite --name one")
        refuses(two, one.invite("--name one"), "a controller named one is running")
        one.shell("holdfast auth bind user:ann admin")
        refuses(two, f"{join} --name ann", "belongs to a user")
        firewall = (
            "nft 'table inet f {{ chain c {{ type filter hook input priority 0; tcp dport {} drop; }}; }}'"
        )
        for machine, ports, advice in [
            (two, "2380", "port 2380 of 10.0.0.2"),
            (two, "20000-29999", "open TCP 20000 to 29999"),
            (one, "2380", "cannot connect to 10.0.0.1:2380"),
            (one, "2379", "no firewall blocks it"),
        ]:
            machine.shell(firewall.format(ports))
            refuses(two, join, advice)
            machine.shell("nft flush ruleset")

        # An agent's token yields neither of the cluster's keys, and its use is revoked by itself.
        token = one.json("setup --invite --roles agent,lb --uses 1")["token"]
        join = "holdfast setup --join 10.0.0.1 --token-file -"
        two.shell("cat >token", token)
        refuses(two, f"{join} --roles controller <token", "does not allow the role controller")
        two.shell(join, token)
        self.wait_healthy(one, ["one", "two"])
        self.assertEqual(two.shell("find /etc/holdfast /var/lib/holdfast* -name keyring -o -name ca.key"), "")
        self.assert_fails(self.three.boot(), f"holdfast setup --join 10.0.0.1 --token {token}", "used up")
        balancer = "set -a; . /etc/holdfast/lb.env; holdfast auth can-i"
        self.assertEqual(two.shell(f"{balancer} report services"), "yes")
        self.assert_fails(two, f"{balancer} apply services", "no")
        two.shell("holdfast doctor; systemctl stop holdfast-lb")
        self.assert_fails(two, "holdfast doctor", "the lb does not run")
        self.assert_fails(two, "holdfast setup --leave", "administrator's context")
        two.shell(
            "holdfast context import prod; holdfast setup --leave", one.shell("holdfast setup --admin bob")
        )
        self.assert_fails(two, f"{balancer} report services", "revoked")
        self.wait_healthy(one, ["one"])

        # An empty data directory must not become a second cluster with the same CA.
        one.shell("systemctl stop holdfast-controller; rm -r /var/lib/holdfast/*")
        self.assert_fails(one, new, "has lost the data")

    def test_instances_cannot_read_keys(self) -> None:
        one = self.one.boot()
        one.shell("holdfast setup --new --no-backups")

        def run_task(name: str, script: str, lines: str = "") -> str:
            text = f'name = "{name}"\ncommand = {json.dumps(["sh", "-c", script])}\n{lines}\n[task]\n'
            one.shell("holdfast service apply -", text)
            result = one.run(f"holdfast task run {name} --wait; holdfast task logs {name}")
            return result.stdout + result.stderr

        keys = one.shell(
            "ls /etc/holdfast/keyring /etc/holdfast/tls/*.key /var/lib/holdfast*/tls/*.key"
        ).split()
        self.assertEqual(len(keys), 5)
        read = f"id -un; for key in {' '.join(keys)}; do cat $key 2>/dev/null || echo denied; done"
        for user, line in [("holdfast-instance", ""), ("postgres", 'user = "postgres"')]:
            self.assertIn("\n".join([user, *["denied"] * 5]), run_task(user, read, line))
        one.shell("useradd --groups sudo operator1")
        for number, user in enumerate(["root", "0", "holdfast", "holdfast-lb", "postgres:root", "operator1"]):
            self.assertIn("privileged", run_task(f"user-{number}", read, f'user = "{user}"'))
        self.assertIn(
            "holdfast-instance", run_task("setup", "cat $HOLDFAST_SHARED/who", 'setup = "id -un >who"')
        )
        digest = one.shell("sha256sum /etc/holdfast/keyring").split()[0]
        artifact = f'artifacts = [{{ url = "file:///etc/holdfast/keyring", sha256 = "{digest}" }}]'
        self.assertIn("every user can read", run_task("artifact", "true", artifact))

    def test_cluster_is_restored_on_new_hosts(self) -> None:
        url = "file:///srv/shared/restored/repository"
        self.one.boot().shell(f"umask 077; holdfast setup --new --repository {url}")
        digest = self.one.shell("holdfast secret set key --generate --show | md5sum")
        task = 'name = "show"\ncommand = ["sh", "-c", "echo $KEY | md5sum"]\nsecrets.KEY = "key"\n[task]\n'
        self.one.shell("holdfast service apply -", task)
        applied_ms = time.time() * 1000
        until(
            "the archive has the task",
            lambda: any(
                interval["until_ms"] > applied_ms
                for interval in self.one.json("snapshot list")["restorable"]["intervals"]
            ),
        )
        keyring = self.one.shell("cat /etc/holdfast/keyring")
        self.one.erase()

        restore = f"holdfast setup --restore --repository {url} --keyring keyring"
        self.two.boot().shell("cat >keyring", keyring)
        self.assertGreater(self.install_with_interruptions(self.two, restore), 20)
        self.three.boot().shell(self.two.invite())
        self.one.boot().shell(self.two.invite("--name one"))
        self.wait_healthy(self.three, ["one", "two", "three"])
        self.assertIn(digest, self.one.shell("holdfast task run show --wait; holdfast task logs show"))

    def test_replaced_host_leaves_its_replacement_alone(self) -> None:
        self.one.boot().shell("holdfast setup --new --no-backups")
        for machine in [self.two, self.three]:
            machine.boot().shell(self.one.invite())
        self.wait_healthy(self.one, ["one", "two", "three"])
        self.three.cut_power()
        join = self.one.invite("--name three")
        self.four.boot()
        until("the cluster misses the host", lambda: self.four.shell(join))
        self.assert_fails(self.three.boot(), "holdfast doctor", "has replaced this one")
        self.three.shell("holdfast setup --leave")
        self.wait_healthy(self.four, ["one", "two", "three"])
        self.four.shell("holdfast doctor; ip address del 10.0.0.4/24 dev eth0")
        self.assert_fails(self.four, "holdfast doctor", "no longer has the address")

    def test_stopped_controller_is_explained(self) -> None:
        self.one.boot().shell("holdfast setup --new --no-backups")
        for machine in [self.two, self.three]:
            machine.boot().shell(self.one.invite())
        self.wait_healthy(self.one, ["one", "two", "three"])
        self.three.shell("systemctl stop holdfast-controller; echo 'typo = 1' >>/etc/holdfast/holdfast.toml")
        self.assert_fails(self.three, "holdfast doctor", "typo")
        self.assert_fails(self.three, "timeout 20 holdfast setup", "typo")
        remove = "holdfast node remove three --destroyed --yes; echo removed"
        until("the cluster misses the controller", lambda: self.one.shell(remove))
        self.assert_fails(self.three, "holdfast doctor", "was removed from the cluster")

    def test_joined_host_and_imported_context(self) -> None:
        one, two = self.one.boot(), self.two.boot()
        one.shell("holdfast setup --new --repository file:///srv/shared/joined")
        laptop = "HOLDFAST_CONTEXTS=/srv/laptop/contexts.toml holdfast"
        one.shell(f"holdfast setup --admin ann | {laptop} context import prod")
        join = one.invite()
        two.shell("mount -t tmpfs none /srv/shared")
        before = two.shell(FINGERPRINT)
        self.assert_fails(two, join, "lacks the cluster's repository")
        self.assertEqual(two.shell(FINGERPRINT), before)
        two.shell(f"umount /srv/shared; {join}")
        self.assertIn("10.0.0.2:2379", one.shell(f"{laptop} node list >/dev/null; {laptop} context show"))

        two.shell("echo 'ARGS=\"--listen 127.0.0.1:8080\"' >/etc/holdfast/lb-web.env")
        service = 'name = "web"\ncommand = ["sleep", "infinity"]\nports = { http = 0 }'
        one.shell("cat >web.toml; holdfast service apply web.toml", service)
        two.shell("systemctl start holdfast-lb@web")
        cache = "test -s /var/lib/holdfast-lb/web/endpoints"
        until("a controller accepts it", lambda: two.run(cache).returncode == 0)
        one.shell("holdfast service delete web --yes")
        two.shell("holdfast setup --leave")
        self.assertNotEqual(two.run("systemctl is-active holdfast-lb@web").returncode, 0)

    def test_rejected_agent_is_no_success(self) -> None:
        self.one.boot().shell("holdfast setup --new --no-backups")
        self.two.boot().shell(self.one.invite("--roles agent"))
        join = self.one.invite("--roles agent --name two")
        self.assert_fails(self.three.boot(), f"timeout 20 {join}", "waiting for the agent")
        self.two.cut_power()
        self.three.shell(f"{join}; holdfast doctor")
        self.two.boot()
        until("doctor objects", lambda: "no controller accepts" in self.two.run("holdfast doctor").stdout)

    def test_without_systemd_it_prints_the_commands(self) -> None:
        one = self.one.boot(NO_SYSTEMD)
        commands = one.json("setup --new --no-backups --zone a --port 12379")["start_commands"]
        self.assertEqual(len(commands), 3)
        one.shell("".join(f"{command} &>>log &\n" for command in commands))
        join = until("setup finishes", lambda: one.json("setup")["join"])["command"]
        self.two.boot().shell(f"{join} --zone b")
        self.wait_healthy(one, ["one", "two"])
        self.assertEqual([node["zone"] for node in one.json("node list")["nodes"]], ["a", "b"])
