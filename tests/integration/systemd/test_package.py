"""The Debian package under systemd and cgroup v2, set up as in deploy/README.md.

The tests share one guest with a controller, an agent, and the service `web` behind a load balancer. Each test
leaves them running.
"""

from __future__ import annotations

import os
import platform
import sys
import unittest
from typing import Any

from tests.compat.harness import require, skip, until
from tests.integration.systemd.guest import QEMU, Guest

CONTROLLER, AGENT, BALANCER = "holdfast-controller", "holdfast-agent", "holdfast-lb@web"
UNITS = [CONTROLLER, AGENT, BALANCER]
ALL = " ".join(UNITS)
AGENT_CGROUP = "/system.slice/holdfast-agent.service"
SUBGROUP = "DelegateSubgroup=holdfast-agent"
CAP_NET_BIND_SERVICE = 1 << 10
MIB = 1 << 20

# Responds with its process id.
WEB = r"""
command = ["perl", "-MIO::Socket::INET", "-e", '''
    my $server = IO::Socket::INET->new(LocalPort => $ENV{PORT}, Listen => 16, ReuseAddr => 1) or die;
    while (my $client = $server->accept) {
        while (<$client>) { last if /^\r$/ }
        print $client "HTTP/1.0 200 OK\r\n\r\n", $$;
    }''']
ports.http = 0
readiness = { http = "/", timeout = "30s" }
restart = { max = 100, backoff_max = "1s" }
"""
SLEEPER = 'command = ["sleep", "infinity"]'


class PackageTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        if os.geteuid() != 0 or platform.machine() != "x86_64":
            skip("machine", "test-systemd", "needs root on x86-64")
        for program in [QEMU, "mmdebstrap", "debugfs", "dpkg-shlibdeps"]:
            require("test-systemd", "systemd", program)
        cls.guest = Guest()
        cls.addClassCleanup(cls.guest.__exit__)
        cls.guest.prepare()
        cls.guest.boot()
        cls.guest.shell("dpkg --install /srv/holdfast.deb")
        cls.after_install = cls.guest.shell(f"systemctl show --value -p ActiveState,UnitFileState {ALL}")
        cls.guest.shell("runuser -u holdfast -- holdfast init --data-dir /var/lib/holdfast --partitions 1")
        cls.enable_units()
        cls.apply("web", WEB)
        cls.web_pid()

    @classmethod
    def enable_units(cls) -> None:
        cls.guest.put("/etc/holdfast/lb-web.env", 'ARGS="--listen 127.0.0.1:80"')
        cls.guest.shell(f"systemctl enable --now {ALL}")

    @classmethod
    def apply(cls, name: str, *lines: str) -> None:
        settings = [f'name = "{name}"', 'update.bake = "100ms"', 'traffic.drain = "100ms"']
        # On a busy machine an emulated agent can take longer than the default to restart.
        settings.append('placement.host_grace = "1h"')
        file = cls.guest.put("/srv/service.toml", "\n".join([*settings, *lines]))
        until(f"{name} is applied", lambda: cls.guest.output("service", "apply", file))

    @classmethod
    def web_pid(cls, host: str = "web") -> int:
        """Asks an instance of `WEB` through a load balancer."""

        def ask() -> int:
            request = rf"printf 'GET / HTTP/1.0\r\nHost: {host}\r\n\r\n' >&3; timeout 30 cat <&3"
            response = cls.guest.shell(f"exec 3<>/dev/tcp/127.0.0.1/80; {request}")
            assert response.split()[1:2] == ["200"], response
            return int(response.split()[-1])

        return until("web responds", ask)

    def run(self, result: Any = None) -> Any:
        problems = len(result.errors) + len(result.failures)
        super().run(result)
        if len(result.errors) + len(result.failures) > problems:
            print(self.guest.shell("journalctl --unit 'holdfast*' --lines 60"), file=sys.stderr)
        return result

    def show(self, unit: str, name: str) -> str:
        return self.guest.shell(f"systemctl show --value --property {name} {unit}")

    def main_pids(self) -> list[str]:
        return self.show(ALL, "MainPID").split()

    def fields(self, file: str) -> dict[str, str]:
        """Reads a file of /proc or of a cgroup that has a name and a value on each line."""
        lines = (line.split() for line in self.guest.shell(f"cat {file}").splitlines())
        return {words[0].rstrip(":"): words[1] for words in lines if len(words) > 1}

    def succeeds(self, script: str) -> bool:
        return self.guest.attempt(script).returncode == 0

    def cgroup(self, pid: object) -> str:
        return self.guest.shell(f"cat /proc/{pid}/cgroup").removeprefix("0::")

    def override_agent(self, *lines: str) -> None:
        """Does what `systemctl edit` does, until the end of the test."""
        file = f"/etc/systemd/system/{AGENT}.service.d/override.conf"
        self.guest.put(file, "\n".join(["[Service]", *lines]))
        self.addCleanup(self.restore_agent, file)
        self.guest.shell(f"systemctl daemon-reload; systemctl restart {AGENT}")

    def restore_agent(self, override: str) -> None:
        # Without a subgroup the agent cannot start in a cgroup with enabled controllers, so that must go.
        self.guest.shell(f"""
            systemctl stop {AGENT}
            systemctl kill --signal KILL {AGENT} || true
            rm {override}
            chown -R holdfast-agent: /var/lib/holdfast-agent
            chmod 0750 /var/lib/holdfast-agent
            systemctl daemon-reload
        """)
        until("the cgroup is removed", lambda: self.succeeds(f"[ ! -e /sys/fs/cgroup{AGENT_CGROUP} ]"))
        self.guest.shell(f"systemctl start {AGENT}")
        self.web_pid()

    def deploy(self, name: str, *lines: str) -> None:
        self.apply(name, *lines)
        self.addCleanup(self.guest.output, "service", "delete", name, "--yes", "--wait")

    def await_instance(self, service: str) -> dict[str, Any]:
        def ready() -> dict[str, Any]:
            instances = self.guest.json("instance", "list", service)["instances"]
            assert [instance["state"] for instance in instances] == ["ready"], instances
            return instances[0]

        return until(f"{service} is ready", ready)

    def await_report(self, service: str, text: str) -> None:
        def is_reported() -> bool:
            description = self.guest.output("service", "describe", service)
            assert text in description, description
            return True

        until(f"{service} reports {text!r}", is_reported)

    def await_process(self, command: str) -> int:
        script = f"pgrep --oldest --full --exact '{command}'"
        return int(until(f"{command} runs", lambda: self.guest.shell(script)))

    def await_exit(self, pid: int) -> None:
        until(f"process {pid} has ended", lambda: self.succeeds(f"[ ! -e /proc/{pid} ]"))

    def assert_adopted(self, pid: int) -> None:
        """The instance of `web` still serves, and the agent notices its death and restarts it."""
        # A new service shows that the agent has attached and taken its assignments.
        self.apply("later", SLEEPER)
        self.await_instance("later")
        self.guest.output("service", "delete", "later", "--yes", "--wait")
        before = self.await_instance("web")
        self.assertEqual(self.web_pid(), pid)
        self.assertEqual(self.guest.shell("pgrep --exact perl"), str(pid))
        self.guest.shell(f"kill -KILL {pid}")
        self.assertNotEqual(self.web_pid(), pid)
        after = self.await_instance("web")
        self.assertEqual((after["id"], after["incarnation"]), (before["id"], before["incarnation"] + 1))

    def test_installing_creates_users_and_starts_nothing(self) -> None:
        self.assertEqual(set(self.after_install.split()), {"inactive", "disabled"})
        for user in ["holdfast", "holdfast-agent"]:
            _, _, uid, _, _, home, shell = self.guest.shell(f"getent passwd {user}").split(":")
            self.assertIn(int(uid), range(1, 1000))
            self.assertEqual((home, shell), (f"/var/lib/{user}", "/usr/sbin/nologin"))
            self.assertEqual(self.guest.shell(f"stat -c %U:%G:%a {home}"), f"{user}:{user}:700")
        self.assertEqual(self.guest.shell("stat -c %U:%a /etc/holdfast/controller.env"), "root:600")
        files = "/usr/lib/systemd/system/holdfast-*.service"
        self.assertEqual(self.guest.shell(f"systemd-analyze verify --man=no {files} 2>&1"), "")

    def test_units_have_their_users_and_privileges(self) -> None:
        controller, agent, balancer = self.main_pids()
        for pid, user, capabilities, files in [
            (controller, "holdfast", 0, 524288),
            (agent, "holdfast-agent", 0, 65536),
            (balancer, "holdfast-lb", CAP_NET_BIND_SERVICE, 524288),
            (self.web_pid(), "holdfast-agent", 0, 65536),
        ]:
            with self.subTest(self.cgroup(pid)):
                status = self.fields(f"/proc/{pid}/status")
                self.assertEqual(status["Uid"], self.guest.shell(f"id -u {user}"))
                self.assertEqual(int(status["CapEff"], 16), capabilities)
                self.assertRegex(self.guest.shell(f"cat /proc/{pid}/limits"), rf"open files +{files} ")
                if pid in (controller, balancer):
                    self.assertEqual((int(status["CapBnd"], 16), status["NoNewPrivs"]), (capabilities, "1"))
        for private in ["/var/lib/holdfast/identity", "/etc/holdfast/controller.env"]:
            denied = self.guest.attempt(f"runuser -u holdfast-agent -- cat {private}")
            self.assertIn("Permission denied", denied.stderr)

    def test_controller_and_balancer_are_sandboxed(self) -> None:
        """Looks at their file systems as root, so that only the sandbox can be in the way."""
        controller, _, balancer = (f"/proc/{pid}/root" for pid in self.main_pids())
        self.guest.shell("touch /tmp/outside /home/outside")
        for root in [controller, balancer]:
            for path in ["/etc", "/usr", "/sys/fs/cgroup", "/proc/sys/kernel/hostname"]:
                self.assertTrue(self.succeeds(f"[ -w {path} ] && [ ! -w {root}{path} ]"), root + path)
            for path in ["/tmp/outside", "/home/outside", "/dev/nvme0n1"]:
                self.assertTrue(self.succeeds(f"[ -e {path} ] && [ ! -e {root}{path} ]"), root + path)
        self.guest.shell(f"[ -w {controller}/var/lib/holdfast ]; [ -w {controller}/srv ]")
        self.guest.shell(f"[ -w {balancer}/var/lib/holdfast-lb/web ]; [ ! -w {balancer}/srv ]")
        self.guest.shell(f"[ ! -e {balancer}/var/lib/holdfast/identity ]")

    def test_one_unit_balances_all_services_by_host_name(self) -> None:
        self.guest.output("namespace", "host-names", "default", "--allow", "shop.test")
        self.deploy("shop", 'traffic.host_names = ["shop.test"]', WEB)
        # Both kinds of unit listen on port 80.
        self.addCleanup(self.web_pid)
        self.addCleanup(self.guest.shell, f"systemctl stop holdfast-lb; systemctl start {BALANCER}")
        self.guest.shell(f"systemctl stop {BALANCER}; systemctl start holdfast-lb")
        self.assertIn(AGENT_CGROUP, self.cgroup(self.web_pid("shop.test")))
        status = self.fields(f"/proc/{self.show('holdfast-lb', 'MainPID')}/status")
        self.assertEqual(status["Uid"], self.guest.shell("id -u holdfast-lb"))

    def test_killed_units_are_restarted(self) -> None:
        instance = self.web_pid()
        self.guest.output("namespaces", "create", "acknowledged")
        for unit in UNITS:
            old = self.show(unit, "MainPID")
            self.guest.shell(f"kill -KILL {old}")
            until(f"{unit} runs again", lambda u=unit, o=old: self.show(u, "MainPID") not in ("0", o))
        self.assertIn("acknowledged", until("it serves", lambda: self.guest.output("namespaces", "list")))
        self.assert_adopted(instance)

    def test_stopping_is_clean_and_leaves_instances_running(self) -> None:
        instance = self.web_pid()
        self.guest.shell(f"systemctl stop {ALL}")
        self.assertEqual(self.show(ALL, "Result").split(), ["success"] * len(UNITS))
        self.guest.shell(f"systemctl start {ALL}")
        self.assert_adopted(instance)

    def test_invalid_settings_are_not_retried(self) -> None:
        self.guest.shell("cp -a /etc/holdfast /srv/saved")
        self.addCleanup(self.guest.shell, f"cp -a /srv/saved/. /etc/holdfast; systemctl restart {ALL}")
        self.guest.shell(f"""
            cd /etc/holdfast
            echo 'no_such_key = 1' >>holdfast.toml
            echo ARGS=--no-such-flag | tee -a agent.env >>lb-web.env
            systemctl restart {ALL}
        """)
        for unit in UNITS:
            until(f"{unit} has failed", lambda unit=unit: self.show(unit, "ActiveState") == "failed")
            self.assertEqual((self.show(unit, "ExecMainStatus"), self.show(unit, "NRestarts")), ("2", "0"))

    def test_restarted_agent_adopts_all_processes_of_an_instance(self) -> None:
        # Only its cgroup connects the daemon with the instance.
        self.apply("forking", "command = '(setsid env -i sleep 7001 &); exec sleep 7002'")
        daemon, main = self.await_process("sleep 7001"), self.await_process("sleep 7002")
        before, cgroup = self.await_instance("forking"), self.cgroup(main)
        self.assertRegex(cgroup, f"^{AGENT_CGROUP}/[^/]+$")
        self.assertEqual(self.cgroup(daemon), cgroup)
        instance = self.web_pid()
        self.guest.shell(f"systemctl restart {AGENT}")
        self.assert_adopted(instance)
        self.assertEqual(self.await_instance("forking")["incarnation"], before["incarnation"])
        self.guest.shell(f"kill -0 {daemon}; kill -0 {main}")
        self.guest.output("service", "delete", "forking", "--yes", "--wait")
        self.await_exit(daemon)
        until("its cgroup is removed", lambda: self.succeeds(f"[ ! -e /sys/fs/cgroup{cgroup} ]"))

    def test_limits_without_a_subgroup_fail_with_advice(self) -> None:
        self.deploy("refused", SLEEPER, 'limits.memory = "64MiB"')
        self.await_report("refused", f"the agent's unit needs {SUBGROUP}")

    def test_cpu_limit_throttles_all_processes_but_not_probes(self) -> None:
        self.override_agent(SUBGROUP)
        self.deploy(
            "busy",
            "command = 'yes one >/dev/null & exec yes two >/dev/null'",
            "limits.cpu = 0.1",
            "readiness = { exec = 'cat /proc/self/cgroup >>/tmp/probe-cgroup', timeout = '30s' }",
        )
        self.await_instance("busy")
        cgroup = self.cgroup(self.await_process("yes one"))
        self.assertEqual(self.cgroup(self.await_process("yes two")), cgroup)
        probe = until("a probe has run", lambda: self.guest.shell("head -1 /tmp/probe-cgroup"))
        self.assertEqual(probe, f"0::{AGENT_CGROUP}/holdfast-agent")
        self.assertEqual(self.guest.shell(f"cat /sys/fs/cgroup{cgroup}/cpu.max"), "10000 100000")

        def throttled() -> dict[str, str] | None:
            counters = self.fields(f"/sys/fs/cgroup{cgroup}/cpu.stat")
            return counters if int(counters["nr_throttled"]) >= 100 else None

        counters = until("the instance is throttled", throttled)
        self.assertLess(int(counters["usage_usec"]) / int(counters["nr_periods"]), 12_000, counters)

    def test_memory_limit_includes_swap_and_outlives_the_agent(self) -> None:
        self.guest.shell("fallocate -l 512M /swap; chmod 0600 /swap; mkswap /swap; swapon /swap")
        self.addCleanup(self.guest.shell, "swapoff /swap; rm /swap")
        web = self.web_pid()
        self.override_agent(SUBGROUP)
        self.guest.shell("mkfifo -m 0666 /tmp/allocate")
        allocate = "read size </tmp/allocate; dd if=/dev/zero of=/dev/null count=1 bs=$size"
        self.deploy("hungry", f"command = '({allocate}) & exec sleep 7003'", 'limits.memory = "64MiB"')
        main, before = self.await_process("sleep 7003"), self.await_instance("hungry")
        limits = f"cd /sys/fs/cgroup{self.cgroup(main)}; cat memory.max memory.swap.max"
        self.assertEqual(self.guest.shell(limits).split(), [str(64 * MIB), "0"])

        self.guest.shell(f"systemctl daemon-reload; systemctl restart {AGENT}")
        self.assert_adopted(web)
        self.assertEqual(self.guest.shell(limits).split(), [str(64 * MIB), "0"])

        others = (self.main_pids(), self.web_pid())
        self.guest.shell("timeout 30 sh -c 'echo 128M >/tmp/allocate'")
        self.await_exit(main)
        self.await_report("hungry", "out of memory (limit 64 MiB)")
        self.assertEqual(self.await_instance("hungry")["incarnation"], before["incarnation"] + 1)
        self.assertEqual((self.main_pids(), self.web_pid()), others)

    def test_limits_work_in_a_scope(self) -> None:
        agent = "holdfast agent --name scope --label unit=scope --data-dir /var/lib/scope"
        self.guest.shell(f"systemd-run --scope --unit agent -p Delegate=yes {agent} >/srv/scope.log 2>&1 &")
        self.addCleanup(self.guest.shell, "systemctl stop agent.scope")
        self.addCleanup(self.guest.output, "host", "drain", "scope")
        limits = 'limits = { cpu = 1.5, memory = "64MiB" }'
        self.deploy("scoped", 'command = ["sleep", "7004"]', limits, 'placement.labels.unit = "scope"')
        cgroup = self.cgroup(self.await_process("sleep 7004"))
        self.assertRegex(cgroup, "/agent.scope/[^/]+$")
        values = self.guest.shell(f"cd /sys/fs/cgroup{cgroup}; cat cpu.max memory.max")
        self.assertEqual(values.splitlines(), ["150000 100000", str(64 * MIB)])

    def test_root_agent_runs_instances_as_another_user(self) -> None:
        foreign = "find /var/lib/holdfast-agent/instances/*/data ! -user holdfast-agent"
        self.override_agent("User=root", "Group=root")
        self.assertEqual(self.guest.shell(foreign), "")
        self.deploy(
            "other", """command = 'touch "$HOLDFAST_DATA/file" && exec sleep 7005'""", 'user = "nobody"'
        )
        self.assertEqual(self.guest.shell(f"ps -o user= {self.await_process('sleep 7005')}"), "nobody")

    def test_upgrading_restarts_nothing(self) -> None:
        before = (self.main_pids(), self.web_pid())
        self.guest.shell("echo '# edited' >>/etc/holdfast/holdfast.toml; dpkg --install /srv/holdfast.deb")
        self.assertEqual((self.main_pids(), self.web_pid()), before)
        self.guest.shell("grep '# edited' /etc/holdfast/holdfast.toml")

    def test_purging_stops_and_disables_the_units_but_keeps_instances_and_data(self) -> None:
        instance = self.web_pid()
        self.guest.shell("dpkg --remove holdfast")
        self.assertEqual(self.guest.attempt("pgrep --list-full --exact holdfast").stdout, "")
        self.guest.shell("dpkg --purge holdfast")
        self.assertEqual(self.guest.shell("find /etc -name 'holdfast*.service' -o -name holdfast.toml"), "")
        self.guest.shell("dpkg --install /srv/holdfast.deb")
        self.enable_units()
        self.assert_adopted(instance)

    def test_units_and_instances_return_after_a_reboot(self) -> None:
        self.guest.shut_down()
        self.guest.boot()
        self.assertEqual(self.show(ALL, "ActiveState").split(), ["active"] * len(UNITS))
        self.web_pid()

    def test_shutdown_stops_instances_in_order_and_they_return_without_controllers(self) -> None:
        def component(name: str, seconds: int) -> str:
            # The controller must still be running.
            report = f"echo {name} $(pgrep --count --uid holdfast --full serve) >>/var/tmp/stops"
            return f"""
                [components.{name}]
                command = '''trap 'sleep {seconds}; {report}; exit' USR2; sleep 700{seconds}0 & wait'''
                stop_signal = "SIGUSR2"
                stop_grace = "20s"
            """

        text = f'name = "stack"\n{component("db", 0)}\n{component("app", 3)}\nafter = ["db"]'
        self.guest.output("service", "apply", self.guest.put("/srv/stack.toml", text))
        self.addCleanup(self.guest.output, "service", "delete", "stack", "--yes", "--wait")
        self.await_process("sleep 70030")
        self.web_pid()
        self.guest.shell(f"systemctl disable {CONTROLLER}")
        self.addCleanup(self.guest.shell, f"systemctl enable --now {CONTROLLER}")
        self.guest.shut_down()
        self.guest.boot()
        self.assertEqual(self.guest.shell("cat /var/tmp/stops").splitlines(), ["app 1", "db 1"])
        self.assertEqual(self.show(CONTROLLER, "ActiveState"), "inactive")
        self.await_process("sleep 70000")
        self.await_process("sleep 70030")
