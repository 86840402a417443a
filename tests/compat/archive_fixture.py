"""Writes the cluster of release a3f745fc, which has a log archive, moved namespaces and invocations.

    plain set, round 1, move team-a, time "moved", restart, encrypted set,
    round 2, move team-b, split, merge, invocations, time "suspended", a deletion, SIGKILL

A restore to either time replays moves. The restart flushes the first move; the others are only in the log.
"""

import datetime

from tests.compat import applications, cluster_fixture, fixture
from tests.compat.applications import Hosts
from tests.compat.cluster_fixture import NODES, encoded, etcd
from tests.compat.harness import GOLDEN, until
from tests.compat.invocations import Shop
from tests.compat.surface import parallel

ARCHIVE = GOLDEN / "a3f745fc/fixture.tar.xz"
NETWORK = "127.14.0"
SETTINGS = ["--set", "snapshots.archive=true", "--set", "snapshots.archive_interval_ms=1000"]
# The writes of a round cannot be repeated, so a busy machine must not cause an election.
PATIENT = ["--set", "raft.election_min_ms=5000", "--set", "raft.election_max_ms=6000"]
SHOPS = ["rust", "python"]

# At most this much is left of the long sleeps in the archive, which bounds the time for which a test waits.
SLEEP_LEFT_SECONDS = 14


def shops(sandbox, sdk):
    """Returns both applications. The one in Python runs with this SDK."""
    rust = [applications.built_program("released-durable")]
    python = applications.python_program("durable", sdk, sandbox.binary)
    return [Shop(sandbox, service, program) for service, program in zip(SHOPS, [rust, python])]


def contents(sandbox, history):
    found = cluster_fixture.common_contents(sandbox, history)
    names = [service["current"]["name"] for service in found["services"]]
    found["entities"] = {name: Shop(sandbox, name).contents() for name in SHOPS if name in names}
    return found


def moves(sandbox):
    keys = ["id", "source", "target", "slots", "namespaces", "state"]
    return [{key: move[key] for key in keys} for move in sandbox.json("partition", "moves")["moves"]]


def utc(milliseconds):
    time = datetime.datetime(1970, 1, 1) + datetime.timedelta(milliseconds=milliseconds)
    return time.isoformat(timespec="milliseconds")


def now(sandbox):
    return sandbox.json("status")["time_ms"]


def await_archive(sandbox):
    """Returns the present time, as `restore --to` takes it, once the log archive has passed it."""
    time = now(sandbox)

    def is_archived():
        intervals = sandbox.json("snapshot", "list")["restorable"]["intervals"]
        return any(interval["from_ms"] <= time < interval["until_ms"] for interval in intervals)

    until("the log is archived", is_archived)
    return utc(time)


def await_base_set(sandbox):
    until("the cluster has taken a set", lambda: sandbox.json("snapshot", "list")["restorable"]["intervals"])


def write_round(sandbox, round_):
    fixture.write_keys(sandbox, round_)
    # Encrypted copies do not compress, so the largest value is left out.
    cluster_fixture.write_large_values(sandbox, round_, cluster_fixture.VALUE_SIZES[:-1])
    return cluster_fixture.write_access(sandbox, round_)


def partition_of(sandbox, namespace):
    listed = sandbox.json("namespace", "list")["namespaces"]
    return next(each["partition"] for each in listed if each["name"] == namespace)


def move(sandbox, *command):
    sandbox.output(*command)
    sandbox.wait_replicated(len(sandbox.controllers))


def suspend_and_cut_power(sandbox, both):
    """Returns a time between the suspension and the deletion."""

    def sleep_left():
        return min(shop.sleep_left("sleeping") for shop in both)

    parallel(lambda shop: shop.suspend(f"{sandbox.network}.200"), both)
    until("the sleeps are about to end", lambda: sleep_left() < SLEEP_LEFT_SECONDS, period=0.2)
    time = await_archive(sandbox)
    etcd(sandbox, "team-a", "kv/deleterange", {"key": encoded("txn/"), "range_end": encoded("txn0")})
    await_archive(sandbox)
    assert sleep_left() > 0, "the machine is too slow"
    cluster_fixture.cut_power(sandbox)
    return time


def generate(directory):
    """Writes the archive, and returns its tokens, its times and its expected contents."""
    with Hosts(directory=directory) as sandbox:
        both = shops(sandbox, "a3f745fc")
        cluster_fixture.start_new_cluster(sandbox, NETWORK, len(NODES), *SETTINGS, *PATIENT)
        await_base_set(sandbox)
        cluster_fixture.create_namespaces(sandbox)
        tokens = {"admin": cluster_fixture.create_token(sandbox, "admin", "admin")}
        tokens["1"] = write_round(sandbox, 1)
        move(sandbox, "namespace", "move", "team-a")
        etcd(sandbox, "team-a", "kv/put", {"key": encoded("moved"), "value": encoded("after the move")})
        expected = {"moved": contents(sandbox, history=False)}
        times = {"moved": await_archive(sandbox)}

        cluster_fixture.restart_with_encryption(sandbox)
        sandbox.output("snapshot", "create", "--wait")
        tokens["2"] = write_round(sandbox, 2)
        move(sandbox, "namespace", "move", "team-b")
        move(sandbox, "partition", "split", partition_of(sandbox, "large"))
        move(
            sandbox,
            "partition",
            "merge",
            partition_of(sandbox, "large"),
            "--into",
            partition_of(sandbox, "team-b"),
        )
        for shop in both:
            shop.declare()
        expected["suspended"] = contents(sandbox, history=False)
        cluster_fixture.assert_consistent(sandbox)
        times["suspended"] = suspend_and_cut_power(sandbox, both)
        effects = [shop.effects_file.name for shop in both]
        fixture.pack(ARCHIVE, sandbox.dir, [*NODES, "repository", "keyring", *effects])

        # Reading the invocations earlier could have outlasted their sleeps.
        for controller in sandbox.controllers:
            controller.start()
        sandbox.wait_replicated(len(NODES))
        expected["directories"] = until("the contents are readable", lambda: contents(sandbox, history=True))
        expected["suspended"]["entities"] = expected["directories"]["entities"]
        sets = [each["id"] for each in sandbox.json("snapshot", "list")["sets"]]
        return {"tokens": tokens, "times": times, "sets": sets, "moves": moves(sandbox), **expected}
