"""What runs on the test clusters: the released Redis recipe and the released entity programs."""

import atexit
import contextlib
import fcntl
import functools
import http.client
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.compat import fixture
from tests.compat.harness import (
    DEADLINE,
    GOLDEN,
    HERE,
    RELEASE,
    Process,
    Sandbox,
    binary,
    free_address,
    until,
)
from tests.compat.wire import Channel

ROOT = HERE.parents[1]
SDK_SOURCES = ["clients/python/generate.py", "clients/python/holdfast", "proto/holdfast/v1"]
PASSWORD = "the password of Redis"


def http_post(address, path, body, headers=None):
    connection = http.client.HTTPConnection(address, timeout=DEADLINE)
    try:
        connection.request("POST", path, json.dumps(body), headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


@contextlib.contextmanager
def exclusive(archive):
    """Serializes the runs of a fixture's agents. They find their processes by ids that all copies share."""
    with open(Path(tempfile.gettempdir(), f"holdfast-compat-{archive.name.split('.')[0]}.lock"), "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def free_port():
    return int(free_address().split(":")[1])


class Hosts(Sandbox):
    """A sandbox whose agents have their own loopback addresses, and whose instances end with it."""

    def __init__(self, program=None, directory=None):
        super().__init__(program, directory)
        self.network = f"127.{random.randrange(100, 255)}.{random.randrange(255)}"
        self.agents = []
        # Set by `SecuredHosts`: the variables of a client, and the TLS context for a load balancer.
        self.credentials = {}
        self.https = None

    def __exit__(self, *failure):
        for process in self.processes:
            process.stop(signal.SIGKILL)
        self.kill_instances()
        super().__exit__(*failure)

    def run(self, *arguments, **options):
        return super().run("--timeout", f"{DEADLINE - 10}s", *arguments, **options)

    def channel(self, controller):
        return Channel(controller.client)

    def start_balancer(self, name, *arguments):
        return self.spawn(name, "lb", "--data-dir", name, *arguments)

    def start_agent(self, name, *extra):
        address = f"{self.network}.{len(self.agents) + 1}"
        identity = ["--name", name, "--data-dir", name, "--address", address]
        self.agents.append(self.spawn(name, "agent", *identity, "--capacity", "cpu=4,mem=4GiB", *extra))
        return self.agents[-1]

    def wait_for_hosts(self):
        def attached():
            return sum(host["controllers"] > 0 for host in self.json("host", "list")["hosts"]) == len(
                self.agents
            )

        until("every agent is attached", attached)

    def instance_processes(self):
        """Returns {process id: command line} of the instances, hooks and probes."""
        found = {}
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if self.dir.resolve() in (entry / "cwd").readlink().parents:
                    found[int(entry.name)] = (entry / "cmdline").read_text(errors="replace")
        return found

    def kill_instances(self):
        def none_left():
            processes = self.instance_processes()
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not processes

        until("no instance is running", none_left)


class Program(Process):
    """A long-running program other than `holdfast`. Its arguments are those of `env`."""

    def start(self, _=None):
        super().start("env")


def redis_recipe(listener=None):
    """Returns 7c20a0b's recipe file with other ports, and timeouts that tolerate an overloaded machine."""
    text = (GOLDEN / "7c20a0b/services/redis.toml").read_text()
    for old, new in [
        ("{ redis = 0 }", f'{{ redis = {free_port()} }}\nupdate = {{ bake = "100ms" }}'),
        ('"127.0.0.1:6379"', f'"{listener or free_address()}"'),
        ('"127.0.0.1:6479"', f'"{free_address()}"'),
        ('anti_affinity = "host"', 'anti_affinity = "host", host_grace = "1h"'),
        ("acks = 1\n", 'acks = 1\nperiod = "500ms"\ntimeout = "30s"\nfailover_after = "1m"\n'),
    ]:
        assert old in text, f"the recipe lacks {old}"
        text = text.replace(old, new)
    return text


def built_in_redis_recipe(listener=None):
    """Like `redis_recipe`, for the built-in recipe. The agents assign its ports."""
    return f"""
        name = "cache"
        [components.redis]
        recipe = "redis"
        password = "redis-password"
        listeners = [
            {{ tcp = "{listener or free_address()}", role = "primary" }},
            {{ tcp = "{free_address()}", role = "replica" }},
        ]
        update = {{ bake = "100ms" }}
        placement = {{ host_grace = "1h" }}
        roles = {{ period = "500ms", timeout = "30s", failover_after = "1m" }}
        """


def start_redis(sandbox, listener=None, recipe=built_in_redis_recipe):
    """Runs a recipe as service `cache`, which needs three hosts and a keyring."""
    sandbox.output("secret", "set", "redis-password", "--file", sandbox.write("password", PASSWORD))
    sandbox.output("service", "apply", sandbox.write("redis.toml", recipe(listener)), "--wait")


def redis(address, *commands, password=PASSWORD, options=()):
    """Runs commands on one connection, and returns the lines of their responses."""
    host, port = address.split(":")
    result = subprocess.run(
        ["redis-cli", "-h", host, "-p", port, *options],
        input="\n".join(commands) + "\n",
        env={"PATH": os.environ["PATH"], "REDISCLI_AUTH": password},
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )
    return result.stdout.splitlines()


def redis_members(sandbox, service="cache"):
    (group,) = sandbox.json("service", "topology", service)["groups"]
    return [member["instance"] for member in group["members"]]


def redis_primary(sandbox, service="cache"):
    """Returns the address of the primary, once the replicas have caught up with it."""

    def settled():
        members = redis_members(sandbox, service)
        assert sorted(member["role"] for member in members) == ["primary", "replica", "replica"], members
        assert all(member["state"] == "ready" for member in members), members
        (address,) = [member["addresses"]["redis"] for member in members if member["role"] == "primary"]
        return redis(address, "ROLE")[:1] == ["master"] and address

    return until(f"{service} has a primary and two replicas", settled)


def grpc_python():
    """Returns the interpreter that has the dependencies of the Python SDK."""
    target = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast/target")
    python = target.parent / "tools/python-grpc/bin/python"
    assert python.exists(), f"{python} is missing: run scripts/install-deps.sh test"
    return python


def sources(release, *paths):
    """Returns a tar archive of files of a release."""
    return subprocess.check_output(["git", "archive", release, *paths], cwd=ROOT)


@functools.cache
def python_sdk(release):
    """Returns the directory from which to import the Python SDK of a release, or the `current` one."""
    directory = Path(tempfile.mkdtemp(prefix="holdfast-sdk-"))
    atexit.register(shutil.rmtree, directory)
    if release == "current":
        generated = shutil.ignore_patterns(".*", "build", "*_pb2*")
        for name in ["clients/python", "proto"]:
            shutil.copytree(ROOT / name, directory / name, ignore=generated)
    elif release == RELEASE:
        fixture.extract(GOLDEN / RELEASE / "python-sdk.tar.xz", directory)
    else:
        # Only the generators of older fixtures get here, so the tests need no git history.
        subprocess.run(["tar", "-x", "-C", directory], input=sources(release, *SDK_SOURCES), check=True)
    package = directory / "clients/python"
    subprocess.run([grpc_python(), package / "generate.py"], check=True, capture_output=True)
    return package


def python_program(name, sdk, bridge):
    """Returns the arguments of `env` that run a released program with an SDK and a `holdfast` binary."""
    variables = [f"PYTHONPATH={python_sdk(sdk)}", f"HOLDFAST_BIN={bridge}"]
    return [*variables, str(grpc_python()), str(HERE / f"released_{name}.py")]


def built_program(name):
    program = binary().with_name(name)
    assert program.exists(), f"{program} is missing: build it with --bin {name}"
    return str(program)


def entity_arguments(sandbox, program, service, mode):
    return [f"HOLDFAST_ENDPOINTS={sandbox.endpoints}", f"HOLDFAST_SERVICE={service}", *program, mode]


def declare_application(sandbox, service, settings="max_attempts = 1"):
    """Creates an entity application whose members the test starts."""
    text = f'name = "{service}"\nexternal = true\nentities = {{ shards = 8, {settings} }}\n'
    sandbox.output("service", "apply", sandbox.write(f"{service}.toml", text))


def start_member(sandbox, program, service, host="127.0.0.1"):
    port = free_port()
    address = [f"HOLDFAST_ADDRESS={host}", f"PORT_ENTITIES={port}"]
    arguments = address + entity_arguments(sandbox, program, service, "member")
    member = Program(sandbox, f"member-{port}", arguments)
    member.http = f"{host}:{port}"
    return member


def run_entities(sandbox, program, service, mode):
    command = ["env", *entity_arguments(sandbox, program, service, mode)]
    result = subprocess.run(
        command, env=sandbox.environment, capture_output=True, text=True, timeout=DEADLINE
    )
    assert result.returncode == 0, f"{command}: exit {result.returncode}: {result.stderr}"


def balance(sandbox, service, account):
    """Reads the stored state, which needs no member."""
    return sandbox.json("entity", "get", service, f"account/{account}")["state"]["balance"]
