"""Runs each promise of the guides on processes, containers and Pods.

A promise that does not hold for a driver is marked with `differs`. It must then fail there, and the table in
docs/guides/containers.md must have that text.
"""

from __future__ import annotations

import functools
import hashlib
import os
import pty
import re
import signal
import subprocess
import termios
import threading
import time
import unittest
from pathlib import Path

from tests.compat.harness import checked, free_address, http_get, run, until
from tests.integration.drivers import hosts
from tests.integration.drivers.hosts import Network, ServiceTest
from tests.integration.kubernetes.clusters import Machine
from tests.integration.kubernetes.image import IMAGE
from tests.suites import ROOT

IDLE = "while :; do sleep 1 & wait; done"
SERVER = """
    command = 'echo "$GREETING" >index.html && exec busybox httpd -f -p $PORT'
    ports.http = 0
    readiness = { http = "/", period = "200ms" }
"""
# The rows of the manual's table: the promise, and the exceptions by driver.
DIFFERENCES: dict[str, dict[str, str]] = {}


def differs(promise: str, **exceptions: str):
    DIFFERENCES[promise] = exceptions

    def decorate(test):
        @functools.wraps(test)
        def checked_test(self):
            if self.driver not in exceptions:
                return test(self)
            with self.assertRaises(AssertionError, msg=f"this now holds for the driver {self.driver}"):
                test(self)

        return checked_test

    return decorate


def script(text: str) -> str:
    return f"command = '''\n{text}\n'''\n"


@functools.cache
def kubernetes() -> Machine:
    """Also creates the router."""
    return Machine({"east": 1})


class Promises:
    driver: str

    def restart_agent(self, *flags: str) -> None:
        self.kill_agent()
        self.start_agent_again(*flags)

    def start_agent_again(self, *flags: str) -> None:
        usual = self.agent.arguments
        self.agent.arguments = [*usual, *flags]
        self.agent.start()
        self.agent.arguments = usual

    def test_an_instance_that_exits_is_restarted_and_its_status_is_shown(self):
        self.attempt(
            "exits",
            script(f'echo "start $HOLDFAST_INCARNATION"; [ $HOLDFAST_INCARNATION = 2 ] || exit 7\n{IDLE}'),
        )
        self.await_ready("exits", incarnation=2)
        self.assertIn("start 1", self.await_log("exits", "start 2"))
        self.await_text("exit status: 7", "service", "describe", "exits")

    def test_variables_and_secrets_arrive_and_are_masked(self):
        self.network.set_secret("token", "sesame-1234")
        text = script(f'echo "$HOLDFAST_SERVICE $GREETING $TOKEN $(cat $FILE | wc -c)"\n{IDLE}')
        secrets = 'secrets = { TOKEN = "token", FILE = { name = "token", file = true } }'
        self.apply("variables", f'{text}environment.GREETING = "from ${{HOLDFAST_ORDINAL}}"\n{secrets}')
        log = self.await_log("variables", "variables from 0")
        self.assertRegex(log, r" 11\n")
        self.assertNotIn("sesame", log)
        self.network.set_secret("token", "sesame-5678")
        until("the new value has arrived", lambda: self.run_in("variables", "cat $FILE") == "sesame-5678")

    def starts_after_a_restart(self, name: str, keys: str) -> list[str]:
        self.apply(name, script(f"echo $HOLDFAST_INCARNATION >>$HOLDFAST_DATA/starts\n{IDLE}") + keys)
        until("the start is recorded", lambda: self.run_in(name, "cat $HOLDFAST_DATA/starts"))
        self.network.output("service", "restart", name, "--wait")

        def starts() -> list[str]:
            found = self.run_in(name, "cat $HOLDFAST_DATA/starts").split()
            return found if "2" in found else []

        return until("the second start is recorded", starts)

    def test_a_volume_survives_a_restart_and_a_replacement(self):
        self.assertEqual(
            self.starts_after_a_restart("stateful", 'volume = {}\nupdate.bake = "1s"'), ["1", "2"]
        )
        self.assertIn("only copy", self.network.run("instance", "replace", "stateful", 1).stderr)
        self.network.output("instance", "replace", "stateful", 1, "--force")
        self.await_ready("stateful", id=2)
        self.await_text("retained", "volume", "list", "stateful")
        self.network.output("volume", "attach", "stateful", "1-1")
        self.await_ready("stateful", id=3)
        self.assertEqual(self.run_in("stateful", "cat $HOLDFAST_DATA/starts").split()[:2], ["1", "2"])

    @differs("Without `volume`, the data directory survives a restart", pod="It is empty at each start")
    def test_data_without_a_volume_survives_a_restart(self):
        self.assertEqual(self.starts_after_a_restart("stateless", 'update.bake = "1s"'), ["1", "2"])

    def test_an_instance_outlives_its_agent(self):
        self.apply("steady", script(f"echo $$ $(date +%N) >$HOLDFAST_DATA/id\n{IDLE}"))
        before = until("it has started", lambda: self.run_in("steady", "cat $HOLDFAST_DATA/id"))
        self.restart_agent()
        self.assertEqual(
            until("it is adopted", lambda: self.run_in("steady", "cat $HOLDFAST_DATA/id")), before
        )
        self.await_ready("steady", incarnation=1)

    def test_the_stop_signal_is_sent_and_then_sigkill(self):
        text = script(f"trap 'echo interrupted' INT; echo started\n{IDLE}")
        self.apply("stubborn", text + 'stop_signal = "SIGINT"\nstop_grace = "3s"\nvolume = {}')
        self.await_log("stubborn", "started")
        self.network.output("instance", "offline", "stubborn", 1)
        until("it is offline", lambda: self.instances("stubborn")[0]["state"] == "offline")
        self.await_log("stubborn", "interrupted")

    def test_it_runs_as_its_user_who_owns_the_data(self):
        self.apply(
            "unprivileged", script(f"touch $HOLDFAST_DATA/x && echo as $(id -u)\n{IDLE}") + 'user = "999:999"'
        )
        self.await_log("unprivileged", "as 999")
        self.assertEqual(self.run_in("unprivileged", "id -u"), "999\n")

    def test_the_memory_limit_ends_it(self):
        hungry = "exec awk 'BEGIN { s = \"x\"; while (1) s = s s }'"
        checked(self.attempt("hungry", script(hungry) + 'limits.memory = "48MiB"'))
        self.await_text("out of memory", "service", "describe", "hungry")

    @differs(
        "The memory limit ends all its processes at once",
        container="The others keep running",
        pod="With cgroup v1, the others keep running",
    )
    def test_the_memory_limit_ends_it_for_a_child(self):
        if self.driver == "pod" and Path("/sys/fs/cgroup/cgroup.controllers").exists():
            self.skipTest("the kubelet kills all processes with cgroup v2")
        hungry = "awk 'BEGIN { s = \"x\"; while (1) s = s s }'; sleep 10; echo survived"
        self.attempt("parent", script(f"{hungry}\n{IDLE}") + 'limits.memory = "48MiB"\nrestart.max = 1')

        def outcome() -> list[str]:
            shown = self.network.output("service", "describe", "parent")
            shown += self.network.output("service", "logs", "parent")
            return re.findall("out of memory|survived$", shown, re.MULTILINE)[:1]

        self.assertEqual(until("it has ended or survived", outcome), ["out of memory"])

    def test_setup_fills_the_shared_directory(self):
        self.apply("prepared", script(f"cat $HOLDFAST_SHARED/made\n{IDLE}") + 'setup = "echo by setup >made"')
        self.await_log("prepared", "by setup")

    @differs("`setup` runs where the instance does", container="It runs on the host")
    def test_setup_sees_the_instances_file_system(self):
        look = "ls / | wc -l"
        self.apply("same", script(IDLE) + f'setup = "{look} >seen"')
        self.assertEqual(self.run_in("same", "cat $HOLDFAST_SHARED/seen"), self.run_in("same", look))

    @differs("`artifacts` are downloaded", pod="Rejected")
    def test_artifacts_are_in_the_shared_directory(self):
        source = self.network.dir / self.network.write("artifact", "fetched\n")
        artifact = f'url = "file://{source}", sha256 = "{hashlib.sha256(source.read_bytes()).hexdigest()}"'
        self.apply(
            "fetching", script(f"cat $HOLDFAST_SHARED/artifact\n{IDLE}") + f"artifacts = [{{ {artifact} }}]"
        )
        self.await_log("fetching", "fetched")

    @differs("`HOLDFAST_CACHE` is writable", container="It is read-only; `setup` fills it")
    def test_the_cache_is_writable(self):
        self.apply("caching", script(IDLE))
        self.run_in("caching", "touch $HOLDFAST_CACHE/entry")

    @differs("`on_disconnect` stops an instance that is cut off", container="Rejected", pod="Rejected")
    def test_on_disconnect_stops_it_without_an_agent(self):
        self.apply("leased", SERVER + 'on_disconnect.stop_after = "5s"')
        address = self.await_ready("leased")["addresses"]["http"]
        self.kill_agent()
        self.addCleanup(self.start_agent_again)
        until("it has stopped", lambda: run("curl", address).returncode == 7)

    def test_a_command_probe_runs_beside_the_program(self):
        flag = f"/tmp/{os.urandom(8).hex()}"
        probe = f'readiness = {{ exec = ["sh", "-c", "cat {flag}"], period = "500ms", timeout = "10s" }}'
        checked(self.attempt("probed", script(IDLE) + probe))
        self.await_text(f"{flag}: No such file", "service", "describe", "probed")
        self.run_in("probed", f"touch {flag}")
        self.await_ready("probed")
        self.run_in("probed", f"rm {flag}")
        until("it is not ready", lambda: self.instances("probed")[0]["state"] != "ready")

    def test_updates_and_a_rollback_fail_no_request(self):
        address = free_address()
        policy = f'instances = 2\nupdate.bake = "1s"\ntraffic.listen = ["{address}"]\n'
        self.apply("web", SERVER + policy + 'environment.GREETING = "one"')
        self.addCleanup(self.network.spawn("lb", "lb", "--service=web", "--data-dir=lb").stop)
        until("it serves", lambda: http_get(address, "/") == (200, "one\n"))
        responses, done = [], threading.Event()

        def load():
            while not done.wait(0.05):
                responses.append(http_get(address, "/"))

        client = threading.Thread(target=load)
        client.start()
        self.addCleanup(done.set)
        self.apply("web", SERVER + policy + 'environment.GREETING = "two"')
        broken = self.attempt("web", SERVER.replace("exec busybox", "exit 3;") + policy, "--wait")
        self.assertIn("rolled back", broken.stderr)
        self.assertTrue(client.is_alive(), "a request has failed")
        self.assertEqual(set(responses), {(200, "one\n"), (200, "two\n")})

    def test_exec_passes_streams_and_the_exit_status(self):
        self.apply("shell", script(IDLE) + 'environment.GREETING = "it\'s here"')
        command = self.command("instance", "exec", "shell", "-i", "--", "sh", "-c")
        result = run(*command, 'tr a-z A-Z; echo "$GREETING" >&2; [ -t 0 ] || exit 5', stdin="abc")
        self.assertEqual((result.returncode, result.stdout, result.stderr), (5, "ABC", "it's here\n"))
        data = os.urandom(3 << 20)
        self.assertTrue(subprocess.run([*command, "cat"], input=data, capture_output=True).stdout == data)
        self.assertNotEqual(self.network.run("instance", "exec", "shell", "--", "/missing").returncode, 0)

    def test_exec_has_a_terminal_that_follows_the_users(self):
        self.apply("terminal", script(IDLE))
        master, slave = pty.openpty()
        termios.tcsetwinsize(master, (30, 100))
        command = self.command("instance", "exec", "terminal", "-t", "--", "bash", "--norc")
        child = subprocess.Popen(["setsid", "--ctty", *command], stdin=slave, stdout=slave, stderr=slave)
        self.addCleanup(child.kill)
        os.set_blocking(master, False)
        screen = bytearray()

        def shows(keys: bytes, text: bytes) -> bool:
            os.write(master, keys)
            screen.extend(os.read(master, 65536))
            assert text in screen, screen
            return True

        until("the size has arrived", lambda: shows(b"busybox stty size\r", b"30 100"))
        termios.tcsetwinsize(master, (40, 120))
        until("the new size has arrived", lambda: shows(b"busybox stty size\r", b"40 120"))
        os.write(master, b"sh -c 'echo $((6 * 7))ing; exec sleep 1000'\r")
        until("a program runs", lambda: shows(b"", b"42ing"))
        os.write(master, b"\x03")
        until("Ctrl-C has ended it", lambda: shows(b"echo $((6 * 8))ed\r", b"48ed"))
        os.write(master, b"exit 4\r")
        self.assertEqual(child.wait(60), 4)
        self.assertTrue(termios.tcgetattr(slave)[3] & termios.ECHO, "the terminal is restored")

    def test_exec_ends_with_its_user_and_can_be_turned_off(self):
        self.apply("left", script(IDLE))
        command = self.command("instance", "exec", "left", "--", "sh", "-c", "echo $$; sleep 1000")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            pid = int(child.stdout.readline())
            child.kill()
        look = f"grep -s State /proc/{pid}/status; true"
        until("the command is killed", lambda: "sleeping" not in self.run_in("left", look))
        self.restart_agent("--no-exec")
        self.addCleanup(self.restart_agent)
        until(
            "it is refused",
            lambda: "--no-exec" in self.network.run("instance", "exec", "left", "--", "true").stderr,
        )

    def test_exec_whose_output_is_abandoned_blocks_no_other(self):
        self.apply("flood", script(IDLE))
        command = self.command("instance", "exec", "flood", "--", "sh", "-c", "echo $$; exec cat /dev/zero")
        with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
            look = f"grep -s State /proc/{int(child.stdout.readline())}/status; true"
            # Every buffer on the way fills up.
            time.sleep(3)
            child.kill()
        until("the command has ended", lambda: "sleeping" not in self.run_in("flood", look))

    def test_exec_does_not_end_the_input_of_a_user_who_has_left(self):
        self.apply("cut", script(IDLE))
        upload = "echo $$; cat >/dev/null && touch $HOLDFAST_DATA/committed"
        command = self.command("instance", "exec", "cut", "-i", "--", "sh", "-c", upload)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            look = f"grep -s State /proc/{int(child.stdout.readline())}/status; true"
            child.kill()
            child.wait()
        until("the command has ended", lambda: "sleeping" not in self.run_in("cut", look))
        self.assertNotIn("committed", self.run_in("cut", "ls $HOLDFAST_DATA"))

    def test_usage_is_measured(self):
        self.apply("busy", script("while :; do :; done") + "limits.cpu = 0.2")

        def is_plausible() -> bool:
            usage = self.network.json("instance", "describe", "busy", 1)["usage"]
            assert usage and 20 < usage["cpu_milli"] < 500 and 1 << 15 < usage["memory_bytes"] < 1 << 26, (
                usage
            )
            return True

        until("its usage is shown", is_plausible)

    def test_a_task_returns_its_output_and_exit_status(self):
        self.apply("succeeds", script("echo migrated") + "task = {}")
        self.assertEqual(self.network.output("task", "run", "succeeds", "--wait"), "migrated\n")
        self.assertEqual(self.network.output("task", "logs", "succeeds"), "migrated\n")
        self.apply("fails", script("echo attempt $HOLDFAST_INSTANCE; exit 9") + "task.attempts = 2")
        result = self.network.run("task", "run", "fails", "--wait")
        self.assertEqual((result.returncode, result.stdout), (9, "attempt 1\nattempt 2\n"))

    def test_a_task_times_out_and_its_runs_do_not_overlap(self):
        self.apply("slow", script("exec sleep 1000") + 'task.timeout = "10s"')
        for token in ["a", "b", "a"]:
            self.network.output("task", "run", "slow", "--token", token)
        until("one runs", lambda: [it["state"] for it in self.runs("slow")] == ["running", "waiting"])
        until("the next runs", lambda: [it["state"] for it in self.runs("slow")] == ["failed", "running"])
        self.assertIn("timed out", self.runs("slow")[0]["text"])
        self.network.output("task", "cancel", "slow", 2)
        until("it is cancelled", lambda: self.runs("slow")[1]["state"] == "cancelled")

    def test_a_run_outlives_its_agent_and_is_not_repeated(self):
        self.apply(
            "lasting",
            script("echo begun; until [ -e $HOLDFAST_DATA/go ]; do sleep 0.2; done; exit 6") + "task = {}",
        )
        self.network.output("task", "run", "lasting")
        self.await_text("begun", "task", "logs", "lasting")
        self.restart_agent()
        until(
            "it may end",
            lambda: self.run_in("lasting", "(sleep 1; touch $HOLDFAST_DATA/go) && echo sent") or True,
        )
        until("it has ended", lambda: self.runs("lasting")[0]["ended_wall_ms"])
        self.assertEqual([(it["exit_status"], it["attempts"]) for it in self.runs("lasting")], [(6, 1)])
        self.assertEqual(self.network.output("task", "logs", "lasting"), "begun\n")


class OnHost(Promises):
    @classmethod
    def start(cls, *flags: object) -> None:
        cls.host.start_agent(*flags)
        cls.agent = cls.host.agent

    @classmethod
    def setUpClass(cls):
        kubernetes()
        cls.network = Network()
        cls.network.start_controllers()
        cls.host = cls.network.add_machine(cls.driver)

    def kill_agent(self):
        hosts.stop(self.agent, signal.SIGKILL)


class ProcessTest(OnHost, ServiceTest):
    driver = "process"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.start()


class ContainerTest(OnHost, ServiceTest):
    driver = "container"
    common = 'image = "shell"\ncontainer = {}'

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.host.start_docker()
        cls.host.import_image("shell", cls.network.shell_root(), "ENV PATH=/bin")
        cls.start(f"--docker={cls.host.socket}")


class PodTest(Promises, ServiceTest):
    driver = "pod"
    common = f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never" }}'

    @classmethod
    def setUpClass(cls):
        flags = ["--kubernetes", "--kubeconfig", kubernetes().clusters["east"].kubeconfig]
        cls.network = Network()
        cls.network.start_controllers()
        cls.agent = cls.network.spawn("agent", "agent", "--name", "east", "--data-dir", "agent", *flags)
        until("the agent has attached", lambda: cls.network.host("east"))

    def kill_agent(self):
        self.agent.stop(signal.SIGKILL)


class ManualTest(unittest.TestCase):
    def test_the_manual_has_the_differences(self):
        rows = [
            f"| {promise} | {exceptions.get('container', 'Yes')} | {exceptions.get('pod', 'Yes')} |\n"
            for promise, exceptions in DIFFERENCES.items()
        ]
        page = (ROOT / "docs/guides/containers.md").read_text()
        table = re.search(r"^\| For a process \|.*\n.*\n((?:\|.*\n)*)", page, re.MULTILINE)
        self.assertEqual(table and table[1], "".join(rows))
