"""Writes a PostgreSQL of a release's built-in recipe, with its base backup and its WAL archive.

    base backup, row 1, switchover, row 2, the recorded time, row 3, WAL switch, row 4, SIGKILL

A restore to that time therefore crosses timelines, and the last row is only in the members' own WAL.
"""

import os
import time
from pathlib import Path

from tests.compat import archive_fixture, cluster_fixture, fixture
from tests.compat.applications import Hosts
from tests.compat.harness import GOLDEN, checked, run, skip, until

NETWORK = "127.15.0"
HOSTS = ["host-a", "host-b"]
MAJOR_VERSION = 15
PROGRAMS = Path(f"/usr/lib/postgresql/{MAJOR_VERSION}/bin")
PASSWORDS = {"postgres": "the password of postgres", "app": "the password of app"}

# Small WAL segments keep the archive small, and the timeouts tolerate an overloaded machine.
SERVICE = f"""
name = "db"

[components.postgres]
recipe = "postgres"
bin = "{PROGRAMS}"
password = "postgres-password"
users = {{ app = "app-password" }}
initdb = ["--wal-segsize=1"]
settings = {{ shared_buffers = "16MB", wal_keep_size = 0, min_wal_size = "2MB" }}
archive = {{ retain = "365d" }}
instances = {len(HOSTS)}
listeners = []
update = {{ bake = "100ms" }}
placement = {{ host_grace = "1h" }}
roles = {{ period = "500ms", timeout = "30s", failover_after = "1m" }}
"""


def require_postgres(test):
    if os.geteuid() != 0:
        skip("machine", test, "needs root, to run the stored service as the user postgres")
    if not (PROGRAMS / "postgres").exists():
        installed = sorted(path.parts[-3] for path in PROGRAMS.parents[1].glob("*/bin/postgres"))
        if installed:
            skip("machine", test, f"the data is of PostgreSQL {MAJOR_VERSION}, but {installed} is installed")
        skip("program", test, "PostgreSQL is not installed; run scripts/install-deps.sh recipes")


def archive(release):
    return GOLDEN / release / "postgres.tar.xz"


def start_agents(sandbox):
    # The instances run as another user.
    sandbox.dir.chmod(0o755)
    for name in HOSTS:
        sandbox.start_agent(name, "--no-cgroups")
    sandbox.wait_for_hosts()


def sql(address, statement, user="app"):
    host, port = address.split(":")
    command = [PROGRAMS / "psql", "-XAtq", "-h", host, "-p", port, "-U", user, "-c", statement, "postgres"]
    return checked(run(*command, env={"PGPASSWORD": PASSWORDS[user]})).split()


def rows(address):
    return list(map(int, sql(address, "select id from shop.rows order by id")))


def members(sandbox, service):
    """Returns the addresses of the primary and the standby, once both are ready."""

    def settled():
        (group,) = sandbox.json("service", "topology", service)["groups"]
        instances = sorted((member["instance"] for member in group["members"]), key=lambda each: each["role"])
        states = [(each["role"], each["state"]) for each in instances]
        assert states == [("primary", "ready"), ("replica", "ready")], group
        primary, standby = (each["addresses"]["sql"] for each in instances)
        # The recipe creates the application's role a moment after the first promotion.
        return sql(primary, "select pg_is_in_recovery()") == ["f"] and (primary, standby)

    return until(f"{service} has a primary and a standby", settled)


def insert(address, row):
    sql(address, f"insert into shop.rows values ({row})")


def flush_archive(sandbox, primary):
    (name,) = sql(primary, "select pg_walfile_name(pg_switch_wal())", "postgres")
    until(f"{name} is archived", lambda: list(sandbox.dir.glob(f"repository/**/{name}-*")))


def backups(sandbox):
    return sandbox.json("service", "backup", "list", "db")["backups"]


def generate(release, directory):
    """Writes the archive, and returns its stored service, its backup and the time to restore to."""
    with Hosts(directory=directory) as sandbox:
        cluster_fixture.start_new_cluster(sandbox, NETWORK, 1)
        start_agents(sandbox)
        for user, password in PASSWORDS.items():
            sandbox.output("secret", "set", f"{user}-password", "--file", sandbox.write("password", password))
        sandbox.output("service", "apply", sandbox.write("db.toml", SERVICE), "--wait")
        primary, _ = members(sandbox, "db")
        (backup,) = until("the first base backup is complete", lambda: backups(sandbox))
        sql(primary, "create schema shop authorization app", "postgres")
        sql(primary, "create table shop.rows (id int primary key)")
        insert(primary, 1)
        sandbox.output("service", "switchover", "db")
        primary, _ = members(sandbox, "db")
        insert(primary, 2)
        second = int(time.time())
        until("the next second has begun", lambda: time.time() > second + 1)
        insert(primary, 3)
        flush_archive(sandbox, primary)
        service = sandbox.json("service", "get", "db")
        insert(primary, 4)
        cluster_fixture.cut_power(sandbox)
        fixture.pack(archive(release), sandbox.dir, ["node-1", *HOSTS, "repository", "keyring"])
        return {"service": service, "backup": backup, "time": archive_fixture.utc(second * 1000)[:-4]}
