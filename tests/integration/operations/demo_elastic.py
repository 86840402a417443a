"""`make demo-elastic`: a cluster under load grows and splits, and a deleted prefix is restored."""

import datetime
import http.client
import itertools
import os
import sys
import time

from tests.compat.harness import Sandbox, until
from tests.integration.load import Traffic
from tests.integration.operations.demonstration import Keys, encoded, say, show

TENANTS = [f"tenant-{number}" for number in range(16)]
ORDERS = 200
# The thresholds are lowered, so that a minute of load is enough.
SETTINGS = [
    "balancer.split_bytes=4000000",
    "balancer.split_after_ms=3000",
    "snapshots.archive=true",
    "snapshots.archive_interval_ms=1000",
]


def start_load(address):
    """Adds values of 4 KB to every tenant in turn."""
    keys, turns = Keys(address), enumerate(itertools.cycle(TENANTS))

    def put():
        number, tenant = next(turns)
        try:
            keys.call(tenant, "put", key=encoded(b"events/%d" % number), value=encoded(os.urandom(4000)))
        except (OSError, http.client.HTTPException):
            keys.connection.close()
            raise

    return Traffic(put, interval_s=0.003)


def wait_for_splits(sandbox, count):
    seen = set()

    def split():
        for move in sandbox.json("partition", "moves")["moves"]:
            if move["state"] == "done" and move["id"] not in seen:
                seen.add(move["id"])
                say(move["reason"])
        return len(seen) >= count

    until(f"{count} splits are done", split, deadline=600)


def delete_and_restore(sandbox, keys):
    tenant = TENANTS[0]
    for number in range(ORDERS):
        keys.call(tenant, "put", key=encoded(b"orders/%d" % number), value=encoded(os.urandom(16)))
    before = keys.orders(tenant)
    second = sandbox.json("status")["time_ms"] // 1000
    time.sleep(1)
    deleted = keys.on_orders(tenant, "deleterange")["deleted"]
    say(f"by mistake, {deleted} keys under orders/ of {tenant} are deleted")

    def is_archived():
        return (
            sandbox.json("snapshot", "list")["restorable"]["intervals"][-1]["until_ms"] >= (second + 1) * 1000
        )

    until("the archive has that second", is_archived)
    show(sandbox, "snapshot", "list")
    moment = datetime.datetime.fromtimestamp(second, datetime.timezone.utc).strftime("%FT%T")
    show(sandbox, "restore", "--namespace", tenant, "--as", "before", "--to", moment)
    for key, value in keys.orders("before").items():
        keys.call(tenant, "put", key=key, value=value)
    assert keys.orders(tenant) == before, "the restored orders differ"
    say(f"all {len(before)} orders are copied back, and the tenant's other writes are untouched")


def main():
    with Sandbox() as sandbox:
        settings = [
            f"--set={setting}" for setting in [*SETTINGS, f"snapshots.repository=file://{sandbox.dir}/backup"]
        ]
        say("starting one controller with " + ", ".join(SETTINGS))
        sandbox.output("init", "--data-dir", "node-1")
        first = sandbox.serve("node-1", *settings)
        for tenant in TENANTS:
            sandbox.output("namespace", "create", tenant)
        show(sandbox, "partition", "list")
        say(f"writing to {len(TENANTS)} tenants, and adding three controllers")
        load = start_load(first.client)
        for number in (2, 3, 4):
            sandbox.serve(f"node-{number}", *settings)
        wait_for_splits(sandbox, 3)
        show(sandbox, "partition", "auto")
        show(sandbox, "partition", "list")
        delete_and_restore(sandbox, Keys(first.client))
        load.stop()
        say(f"{load.served} puts succeeded and {len(load.failures)} failed")
        return "\n".join(failure.text for failure in load.failures[:5]) or 0


if __name__ == "__main__":
    sys.exit(main())
