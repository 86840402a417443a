"""What only containers have: an engine that fails, a registry, and an image's own settings."""

from __future__ import annotations

import signal
import subprocess
import tempfile
from pathlib import Path

from tests.compat.harness import checked, http_get, until
from tests.integration.drivers import hosts
from tests.integration.drivers.hosts import (
    REGISTRY,
    REGISTRY_LOGIN,
    Host,
    Network,
    ServiceTest,
    docker_config,
)
from tests.integration.isolation import create_router
from tests.integration.recipes.deployment import built_in

IDLE = 'command = ["sh", "-c", "while :; do sleep 1 & wait; done"]\n'
FAST = 'update.bake = "1s"\n'


class ContainersTest(ServiceTest):
    @classmethod
    def setUpClass(cls):
        create_router()
        cls.network = Network()
        cls.network.start_controllers()
        cls.network.start_registry()
        cls.allowed = cls.network.dir / "allowed"
        cls.allowed.mkdir()
        cls.hosts = [cls.network.add_machine(name) for name in ["a", "b"]]
        for host in cls.hosts:
            host.start_docker()
            host.import_image("shell", cls.network.shell_root(), "ENV PATH=/bin")
            host.start_agent(
                f"--docker={host.socket}", f"--allow-mount={cls.allowed}", f"--label=name={host.name}"
            )

    def host_of(self, instance) -> Host:
        return self.hosts[instance["host"] - 1]

    def publish(self, name: str, *changes: str) -> str:
        image = f"{REGISTRY}/{name}"
        self.hosts[0].import_image(image, self.network.shell_root(), "ENV PATH=/bin", *changes)
        self.hosts[0].push(image)
        return f'image = "{image}"\n'

    def check_outage(self, name: str, fail, recover) -> None:
        self.apply(name, f'image = "shell"\n{IDLE}placement.host_grace = "3s"')
        first = self.await_ready(name)
        host = self.host_of(first)
        fail(host)
        try:
            self.await_text("docker is down", "host", "list")
            self.assertIn("Docker Engine", self.network.host(host.name)["driver_errors"]["docker"])
            self.await_ready(name, host=3 - first["host"])
            self.apply(f"{name}-new", f'image = "shell"\n{IDLE}instances = 2')
            self.assertNotIn(host, map(self.host_of, self.instances(f"{name}-new")))
            # Its processes are unaffected.
            self.apply(f"{name}-process", f'{IDLE}placement.labels.name = "{host.name}"')
        finally:
            recover(host)
        until("the engine is healthy", lambda: not self.network.host(host.name)["driver_errors"])
        until("one container is left", lambda: sum(len(it.containers(name)) for it in self.hosts) == 1)

    def test_instances_leave_an_engine_that_has_stopped(self):
        self.check_outage("stopped", lambda host: hosts.stop(host.engine), lambda host: host.engine.start())

    def test_instances_leave_an_engine_that_hangs(self):
        def resume(host):
            hosts.send(host.engine, signal.SIGCONT)
            host.engine.child.send_signal(signal.SIGCONT)

        self.check_outage("hung", lambda host: hosts.send(host.engine, signal.SIGSTOP), resume)

    def test_a_restart_of_the_engine_keeps_the_data(self):
        self.apply("kept", f'image = "shell"\n{IDLE}volume = {{}}')
        self.run_in("kept", "echo note >$HOLDFAST_DATA/note")
        engine = self.host_of(self.await_ready("kept")).engine
        hosts.stop(engine)
        engine.start()
        until("it has restarted", lambda: self.await_ready("kept", id=1)["incarnation"] > 1)
        self.assertEqual(self.run_in("kept", "cat $HOLDFAST_DATA/note"), "note\n")

    def test_a_hanging_engine_blocks_the_next_run_of_a_task(self):
        self.apply("blocked", f'image = "shell"\n{IDLE}placement.host_grace = "3s"\ntask.attempts = 3')
        self.network.output("task", "run", "blocked")
        host = self.host_of(self.await_ready("blocked"))
        hosts.send(host.engine, signal.SIGSTOP)
        self.addCleanup(host.engine.child.send_signal, signal.SIGCONT)
        self.addCleanup(hosts.send, host.engine, signal.SIGCONT)
        metrics = self.network.controllers[0].http
        until(
            "it is reported",
            lambda: 'holdfast_task_blocked{name="default/blocked"} 1' in http_get(metrics, "/metrics")[1],
        )
        self.network.output("task", "run", "blocked")
        self.assertEqual([it["attempts"] for it in self.runs("blocked")], [1, 0])
        self.network.output("task", "cancel", "blocked", 1, "--confirm-stopped")
        self.await_ready("blocked", run=2)

    def test_a_private_image_is_pulled_again_after_a_prune(self):
        text = self.publish("private:1") + IDLE + FAST
        self.assertIn("cannot resolve image", self.attempt("private", text, "--dry-run").stderr)
        self.network.set_secret("registry", REGISTRY_LOGIN)
        self.apply("private", text + 'container.registry_secret = "registry"\nvolume = {}')
        self.assertNotIn("horse", self.run_in("private", "env"))
        host = self.host_of(self.await_ready("private"))
        self.network.output("service", "pause", "private", "--wait")
        host.docker("rmi", "--force", *set(host.docker("images", "--quiet", f"{REGISTRY}/private").split()))
        self.network.output("service", "resume", "private", "--wait")

        # Wrong credentials are found out before the instance stops.
        before = self.await_ready("private")
        self.network.set_secret("wrong", "builder:guess")
        update = self.publish("private:2", "ENV RELEASE=2") + IDLE + FAST + "volume = {}\n"
        result = self.attempt("private", update + 'container.registry_secret = "wrong"', "--wait")
        self.assertIn("unauthorized", result.stderr)
        self.await_ready("private", id=before["id"], incarnation=before["incarnation"])
        self.network.set_secret("config", docker_config())
        self.apply("private", update + 'container.registry_secret = "config"')
        self.assertEqual(self.run_in("private", "echo $RELEASE"), "2\n")

    def test_new_registry_credentials_restart_nothing(self):
        self.network.set_secret("rotated", REGISTRY_LOGIN)
        self.apply(
            "rotated", self.publish("rotated:1") + IDLE + FAST + 'container.registry_secret = "rotated"'
        )
        before = self.await_ready("rotated")
        self.network.set_secret("rotated", docker_config())
        self.await_ready("rotated", id=before["id"], incarnation=before["incarnation"], version=2)
        self.assertEqual(self.run_in("rotated", "echo $((6 * 7))"), "42\n")

    def test_what_the_engine_would_reject_stops_no_container(self):
        text = f'image = "shell"\n{IDLE}{FAST}volume = {{}}\n'
        self.apply("checked", text)
        before = self.await_ready("checked")
        mount = f'{{ host = "{self.allowed}", path = "%s" }}'
        for change, error in [
            ('user = "nobody-here"', "no user nobody-here"),
            ('limits.memory = "1MiB"', "Minimum memory limit"),
            ('container.entrypoint = ["/missing"]', "no program /missing"),
            (f'settings.data = "/data"\ncontainer.mounts = [{mount % "/data"}]', "Duplicate mount point"),
            (f"container.mounts = [{mount % '/bin/sh'}]", "not a directory"),
        ]:
            self.assertIn(error, self.attempt("checked", text + change, "--wait").stderr)
            self.await_ready("checked", id=before["id"], incarnation=before["incarnation"])

    def test_all_hosts_run_the_digest_that_a_tag_had(self):
        def releases() -> set[str]:
            containers = [it for host in self.hosts for it in host.containers("moving")]
            self.assertEqual(len(containers), 2)
            return {name for it in containers for name in it["Config"]["Env"] if name.startswith("RELEASE")}

        self.network.set_secret("registry", REGISTRY_LOGIN)
        text = (
            self.publish("moving", "ENV RELEASE=1") + IDLE + FAST + 'container.registry_secret = "registry"'
        )
        self.apply("moving", text)
        self.publish("moving", "ENV RELEASE=2")
        self.network.output("service", "scale", "moving", 2, "--wait")
        self.assertEqual(releases(), {"RELEASE=1"})
        self.assertIn("image_digest", checked(self.attempt("moving", text, "--wait")))
        self.assertEqual(releases(), {"RELEASE=2"})
        self.assertIn("unchanged", checked(self.attempt("moving", text)))
        self.network.output("service", "rollback", "moving", "--to", 1, "--wait")
        self.assertEqual(releases(), {"RELEASE=1"})

    def test_the_images_health_check_decides_on_readiness(self):
        with tempfile.TemporaryDirectory() as context:
            check = "HEALTHCHECK --interval=1s --retries=2 CMD cat /tmp/healthy"
            Path(context, "Dockerfile").write_text(f"FROM shell\n{check}\n")
            for host in self.hosts:
                host.docker("build", "--tag=checked", context)
        checked(self.attempt("checked", f'image = "checked"\n{IDLE}'))
        self.await_text("/tmp/healthy: No such file", "service", "describe", "checked")
        self.run_in("checked", "touch /tmp/healthy")
        self.await_ready("checked")
        self.run_in("checked", "rm /tmp/healthy")
        until("it is not ready", lambda: self.instances("checked")[0]["state"] != "ready")

    def test_a_new_volume_of_an_image_hides_no_data(self):
        keys = IDLE + FAST + 'volume = {}\nsettings.data = "/data"\ncontainer.registry_secret = "registry"'
        self.network.set_secret("registry", REGISTRY_LOGIN)
        self.apply("nested", self.publish("nested:1") + keys)
        self.run_in("nested", "mkdir /data/inner && echo note >/data/inner/note")
        self.apply("nested", self.publish("nested:2", "VOLUME /data/inner") + keys)
        self.assertEqual(self.run_in("nested", "cat /data/inner/note"), "note\n")

    def test_a_file_must_say_whether_an_images_volume_is_kept(self):
        keys = IDLE + FAST + 'container.registry_secret = "registry"\n'
        self.network.set_secret("registry", REGISTRY_LOGIN)
        self.apply("undecided", self.publish("undecided:1") + keys)
        (before,) = self.instances("undecided")
        text = self.publish("undecided:2", "VOLUME /data") + keys
        self.assertIn("has the VOLUME /data", self.attempt("undecided", text, "--wait").stderr)
        self.await_ready("undecided", id=before["id"], incarnation=before["incarnation"])
        self.apply("undecided", text + 'settings.volumes = "discard"')

    def test_exec_is_killed_in_an_image_with_busybox(self):
        self.apply("small", f'image = "shell"\n{IDLE}')
        self.run_in("small", "busybox ln -sf busybox /bin/grep")
        command = self.command("instance", "exec", "small", "--", "sh", "-c", "echo $$; exec sleep 1000")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            pid = int(child.stdout.readline())
            child.kill()
        until("it is killed", lambda: self.run_in("small", f"[ -e /proc/{pid} ] || echo gone") == "gone\n")

    def test_a_run_whose_container_was_pruned_unseen_is_unknown(self):
        self.apply("pruned", f'image = "shell"\n{IDLE}task.attempts = 1')
        self.network.output("task", "run", "pruned")
        host = self.host_of(self.await_ready("pruned"))
        hosts.stop(host.agent, signal.SIGKILL)
        host.docker("rm", "--force", host.containers("pruned")[0]["Id"])
        host.agent.start()
        until("its outcome is unknown", lambda: self.runs("pruned")[0]["state"] == "unknown")

    def test_options_names_and_labels(self):
        (self.allowed / "model").write_text("weights\n")
        (self.allowed / "escape").symlink_to("/etc")
        text = f"""
            image = "shell"
            command = ["from the command"]
            volume = {{}}
            [container]
            entrypoint = ["sh", "-c", 'echo "$0"; exec sleep 1000']
            shared_memory = "100MiB"
            mounts = [{{ host = "{self.allowed}", path = "/models" }}]
        """
        self.apply("options", text)
        self.await_log("options", "from the command")
        self.assertEqual(
            self.run_in("options", "cat /models/model; touch /models/x 2>&1 | grep -c Read-only"),
            "weights\n1\n",
        )
        self.assertIn("size=102400k", self.run_in("options", "grep /dev/shm /proc/mounts"))
        (container,) = self.host_of(self.await_ready("options")).containers("options")
        self.assertRegex(container["Name"], "^/holdfast-default-options-1-")
        self.assertEqual(container["Config"]["Labels"]["io.holdfast.namespace"], "default")
        for path in ["/etc", f"{self.allowed}/escape"]:
            refused = self.attempt("options", text.replace(str(self.allowed), path), "--wait")
            self.assertIn(f"cannot mount {path}", refused.stderr)
            self.await_ready("options", incarnation=1)

    def test_a_recipe_runs_from_an_image_and_is_backed_up(self):
        def redis(service: str, command: str, role: str = "primary") -> str:
            client = f'redis-cli -h "$HOLDFAST_ADDRESS" -p "$PORT" {command}'
            return self.network.output("instance", "exec", service, "--role", role, "--", "sh", "-c", client)

        self.network.set_secret("redis-password", "sesame-1234")
        text = built_in("redis", 'image = "shell"', "container = {}", 'user = "999:999"', FAST)
        text = text.replace("instances = 3", "instances = 2")
        self.addCleanup(self.network.run, "service", "delete", "cache", "--yes", "--wait")
        self.addCleanup(self.print_if_failed, "cache")
        self.network.output("service", "apply", self.network.write("cache.toml", text), "--wait")
        self.assertEqual(redis("cache", "set key value"), "OK\n")
        until("the replica has it", lambda: redis("cache", "get key", "replica") == "value\n")
        self.network.output("service", "switchover", "cache")
        self.assertEqual(redis("cache", "get key"), "value\n")
        self.network.output("service", "backup", "create", "cache", "--wait")
        backup = self.network.json("service", "backup", "list", "cache")["backups"][-1]
        self.addCleanup(self.network.run, "service", "delete", "copy", "--yes", "--wait")
        restore = ["restore", backup["name"], "--name", "copy", "--no-listeners", "--wait"]
        self.network.output("service", "backup", *restore)
        self.assertEqual(redis("copy", "get key"), "value\n")
