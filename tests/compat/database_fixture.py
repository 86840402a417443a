"""Writes the volumes and a backup of a built-in recipe of release b7dd4a79. PostgreSQL has its own module.

    round 1, backup, switchover, round 2, SIGKILL

Each round writes enough keys to reach every shard.
"""

import os
import re

from tests.compat import applications, cluster_fixture, fixture
from tests.compat.applications import Hosts
from tests.compat.harness import GOLDEN, checked, output, require, run, skip, until

HOSTS = ["host-a", "host-b", "host-c"]
KEYS_PER_ROUND = 20
# The Sentinel of Redis 7.0 writes it to its file without quotes, and could not read a space there.
PASSWORD = "the-password"

# The timeouts tolerate an overloaded machine.
SERVICE = """
name = "db"

[components.{component}]
recipe = "{recipe}"
password = "password"
users = {{ app = "password" }}
listeners = []
update = {{ bake = "100ms" }}
placement = {{ host_grace = "1h" }}
roles = {{ period = "1s", timeout = "30s", failover_after = "1m" }}
"""


def keys(*rounds):
    return sorted(f"key-{round_}-{number}" for round_ in rounds for number in range(KEYS_PER_ROUND))


def groups(sandbox, service):
    """Returns each group's component and instances, once all are ready and each shard has a primary."""

    def settled():
        described = sandbox.json("service", "describe", service)
        status = described["service"]["status"]
        assert (status["phase"], status["health"]) == ("running", "ready"), status
        specs = {component["name"]: component["spec"] for component in described["spec"]["components"]}
        found = []
        for group in sandbox.json("service", "topology", service)["groups"]:
            spec, members = specs[group["component"]], [member["instance"] for member in group["members"]]
            assert group["stage"] == "active" and not group["hook"], group
            assert [member["state"] for member in members] == ["ready"] * spec["scaling"]["min"], members
            assert not spec["roles"] or [member["role"] for member in members].count("primary") == 1, members
            found.append((group["component"], members))
        return found

    return until(f"{service} is ready", settled)


class Database:
    """A recipe, with a client that stores a set of keys."""

    def __init__(self, recipe, network, lines=""):
        self.recipe, self.network = recipe, network
        self.archive = GOLDEN / f"b7dd4a79/{recipe}.tar.xz"
        self.text = SERVICE.format(component=self.component, recipe=recipe) + lines

    def addresses(self, sandbox, service, role):
        members = [member for _, members in groups(sandbox, service) for member in members]
        return [member["addresses"][self.port] for member in members if member["role"] == role]

    def entry(self, sandbox, service):
        """Returns the address to which a client writes."""
        return self.addresses(sandbox, service, "primary")[0]

    def stored(self, sandbox, service, role):
        """Returns the keys of all members with a role. Each shard has one primary and one replica."""
        return sorted(key for address in self.addresses(sandbox, service, role) for key in self.read(address))

    def write_round(self, sandbox, service, rounds):
        """Writes the last of `rounds`, and waits until the replicas have them all."""
        until("the keys are written", lambda: self.write(self.entry(sandbox, service), keys(rounds[-1])))
        until("the replicas have them", lambda: self.stored(sandbox, service, "replica") == keys(*rounds))

    def extract(self, sandbox):
        """The hosts return at their addresses, which the databases remember."""
        sandbox.network = self.network
        fixture.extract_volumes(self.archive, sandbox.dir)

    def start_agents(self, sandbox):
        # The instances may run as another user.
        sandbox.dir.chmod(0o755)
        for name in HOSTS:
            sandbox.start_agent(name, "--no-cgroups")
        sandbox.wait_for_hosts()

    def generate(self, directory):
        """Writes the archive, and returns its stored service and its backup."""
        with Hosts(directory=directory) as sandbox:
            cluster_fixture.start_new_cluster(sandbox, self.network, 1)
            self.start_agents(sandbox)
            sandbox.output("secret", "set", "password", "--file", sandbox.write("password", PASSWORD))
            sandbox.output("service", "apply", sandbox.write("db.toml", self.text), "--wait")
            self.write_round(sandbox, "db", [1])
            sandbox.output("service", "backup", "create", "db", "--wait")
            sandbox.output("service", "switchover", "db", "--component", self.component, "--shard", 0)
            self.write_round(sandbox, "db", [1, 2])
            expected = stored_records(sandbox)
            cluster_fixture.cut_power(sandbox)
            fixture.pack(self.archive, sandbox.dir, ["node-1", *HOSTS, "repository", "keyring"])
            return expected


def stored_records(sandbox):
    return {
        "service": cluster_fixture.stable(sandbox.json("service", "get", "db"), []),
        "backups": sandbox.json("service", "backup", "list", "db")["backups"],
    }


class Redis(Database):
    component = port = "redis"

    def require(self, test):
        require(test, "recipes", "redis-server")

    def write(self, address, names):
        commands = [f"SET {name} 1" for name in names]
        lines = applications.redis(address, *commands, password=PASSWORD, options=["-c"])
        return lines.count("OK") == len(names)

    def read(self, address):
        return list(
            filter(None, applications.redis(address, "KEYS *", password=PASSWORD, options=["--user", "app"]))
        )


class RedisSentinel(Redis):
    def require(self, test):
        super().require(test)
        require(test, "recipes", "nutcracker")

    def extract(self, sandbox):
        """Sentinel also remembers the absolute path of its directory."""
        super().extract(sandbox)
        for path in sandbox.dir.glob("host-*/instances/*/data/sentinel.conf"):
            path.write_text(re.sub(r"(?m)^dir .*", f'dir "{path.parent}"', path.read_text()))

    def entry(self, sandbox, service):
        return dict(groups(sandbox, service))["proxy"][0]["addresses"]["redis"]


class MariaDb(Database):
    component = "mariadb"
    port = "sql"
    # After a crash, only the version that has written the redo log can read it.
    VERSION = "10.11"

    def require(self, test):
        if os.geteuid() != 0:
            skip("machine", test, "needs root, to run the stored service as the user mysql")
        installed = re.search(r"Ver (\d+\.\d+)", output(require(test, "databases", "mariadbd"), "--version"))[
            1
        ]
        if installed != self.VERSION:
            skip("machine", test, f"the data is of MariaDB {self.VERSION}, but {installed} is installed")

    def sql(self, address, statement):
        host, port = address.split(":")
        command = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "app", "-NB", "-e", statement]
        return checked(run(*command, "shop", env={"PATH": os.environ["PATH"], "MYSQL_PWD": PASSWORD})).split()

    def write(self, address, names):
        rows = ", ".join(f"('{name}')" for name in names)
        self.sql(address, "create table if not exists items (name varchar(20) primary key)")
        self.sql(address, f"replace into items values {rows}")
        return True

    def read(self, address):
        return self.sql(address, "select name from items")


SENTINEL_COMPONENTS = """
[components.sentinel]
update = { bake = "100ms" }
placement = { host_grace = "1h" }

[components.proxy]
instances = 1
listeners = []
update = { bake = "100ms" }
placement = { host_grace = "1h" }
"""
# The small redo log keeps the archive small.
MARIADB_LINES = """
instances = 2
databases = { shop = "app" }
settings = { innodb_log_file_size = "4M", innodb_buffer_pool_size = "16M" }
"""
DATABASES = {
    database.recipe: database
    for database in [
        MariaDb("mariadb", "127.18.0", MARIADB_LINES),
        Redis("redis", "127.19.0", "instances = 2\n"),
        RedisSentinel("redis-sentinel", "127.20.0", SENTINEL_COMPONENTS),
        Redis("redis-cluster", "127.21.0"),
    ]
}
