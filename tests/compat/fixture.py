"""Writes the fixture of release 3b18888, and reads a cluster's contents for comparison."""

import hashlib
import lzma
import os
import signal
import tarfile

from tests.compat.harness import GOLDEN, Sandbox, until
from tests.compat.wire import Channel

ARCHIVE = GOLDEN / "3b18888/fixture.tar.xz"
NAMESPACE_SETTINGS = ["id", "name", "partition", "quota_bytes", "retain_ms", "retain_revisions"]
LONGEST_TEXT = 200
# A cluster with a lower version is raised to this one before it serves clients.
OLDEST_LIVE_VERSION = 15

# Leases and retention run on the state machine's clock, which stops while the cluster is down, so the
# fixture does not age.
LEASE_TTL = 1_000_000

# The instance exits by itself when its data directory is deleted.
KEEPER = """
name = "keeper"
command = ["sh", "-c", '''
echo $GREETING >> "$HOLDFAST_DATA/starts"
while [ -d "$HOLDFAST_DATA" ]; do sleep 0.2; done''']
environment = { GREETING = "hello" }
placement = { host_grace = "1h" }
update = { bake = "100ms" }
"""
QUEUE = 'name = "queue"\nnamespace = "team-a"\ndriver = "queue"\nexternal = true\ninstances = {}\n'


def abridged(text):
    """Replaces a long text by its length and hash."""
    if len(text) <= LONGEST_TEXT:
        return text
    return f"{len(text)} characters, SHA-256 {hashlib.sha256(text.encode()).hexdigest()}"


def key_values(channel, namespace, revision=0):
    """Returns each key as [key, value, create revision, mod revision, version, lease]."""
    response = channel.call("etcdserverpb.KV/Range", {1: b"\0", 2: b"\0", 4: revision}, namespace)
    return [
        [kv.text(1), abridged(kv.text(5)), kv.number(2), kv.number(3), kv.number(4), kv.number(6)]
        for kv in response.messages(2)
    ]


def leases(channel, namespace):
    """Returns each lease as [id, granted TTL, keys]."""
    found = []
    for lease in channel.call("etcdserverpb.Lease/LeaseLeases", {}, namespace).messages(2):
        status = channel.call("etcdserverpb.Lease/LeaseTimeToLive", {1: lease.number(1), 2: 1}, namespace)
        assert LEASE_TTL - 3600 < status.number(3) <= status.number(4), "the remaining TTL is wrong"
        found.append([lease.number(1), status.number(4), sorted(key.decode() for key in status.fields[5])])
    return sorted(found)


def contents(sandbox, history):
    """Reads namespaces, services, jobs and hosts. With `history`, also every retained revision."""
    namespaces = []
    with Channel(sandbox.controllers[0].client) as channel:
        for listed in sandbox.json("namespaces", "list")["namespaces"]:
            name = listed["name"]
            namespace = {setting: listed[setting] for setting in NAMESPACE_SETTINGS}
            namespace.update(keys=key_values(channel, name), leases=leases(channel, name))
            if history:
                revisions = range(max(listed["compact_revision"], 1), listed["revision"] + 1)
                namespace.update(
                    revision=listed["revision"],
                    compact_revision=listed["compact_revision"],
                    history=[key_values(channel, name, revision) for revision in revisions],
                )
            namespaces.append(namespace)
    services = []
    for listed in sandbox.json("service", "list")["services"]:
        name = f"{listed['namespace']}/{listed['name']}"
        view = sandbox.json("service", "describe", name)
        jobs = sandbox.json("job", "list", name)["jobs"]
        services.append(
            {
                "current": sandbox.json("service", "get", name),
                "versions": view["versions"],
                "instances": [instance["id"] for instance in view["instances"]],
                "jobs": [{key: job[key] for key in job if key != "text"} for job in jobs],
            }
        )
    hosts = [[host["id"], host["name"], host["labels"]] for host in sandbox.json("host", "list")["hosts"]]
    return {"namespaces": namespaces, "services": services, "hosts": hosts}


def write_keys(sandbox, round_):
    with Channel(sandbox.controllers[0].client) as channel:
        for namespace in ["default", "team-a", "team-b"]:

            def call(method, request, namespace=namespace):
                return channel.call(f"etcdserverpb.{method}", request, namespace)

            for version in range(3):
                call("KV/Put", {1: "config", 2: f"{namespace} {round_}.{version}"})
            call("KV/Put", {1: b"binary\0\xff", 2: bytes([0, round_, 0xFE])})
            call("KV/Put", {1: "deleted", 2: "temporary"})
            call("KV/DeleteRange", {1: "deleted"})
            call("KV/Txn", {2: [{2: {1: "txn/a", 2: ""}}, {2: {1: "txn/b", 2: str(round_)}}]})
            for lease in [round_ * 10, round_ * 10 + 1]:
                call("Lease/LeaseGrant", {1: LEASE_TTL, 2: lease})
                call("KV/Put", {1: f"leased/{lease}", 2: "held", 3: lease})
            call("Lease/LeaseRevoke", {1: round_ * 10 + 1})
        if round_ == 1:
            channel.call("etcdserverpb.KV/Compact", {1: 4}, "team-b")


def write_services(sandbox):
    sandbox.output("service", "apply", sandbox.write("keeper.toml", KEEPER), "--wait")
    for instances in [1, 2]:
        sandbox.output("service", "apply", sandbox.write("queue.toml", QUEUE.format(instances)))
    for token in ["done", "failed", "cancelled", "waiting"]:
        sandbox.output("job", "submit", "team-a/queue", f"data of {token}", "--token", token)
    for program in ["cat", "false"]:
        sandbox.run("job", "work", "team-a/queue", "--name", "worker", "--once", "--", program)
    sandbox.output("job", "cancel", "team-a/queue", 3)


def extract(path, directory, keep_owners=False):
    """Without `keep_owners`, the modes of directories are not restored either."""
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter" if keep_owners else "data_filter", None)
        archive.extractall(directory)


def extract_volumes(path, directory):
    """The tar file has no times, but databases expire files by them, and gzip rejects time 0."""
    extract(path, directory, keep_owners=True)
    for file in directory.rglob("*"):
        os.utime(file, follow_symlinks=False)


def anonymous(member):
    """Keeps only the names of the databases' users."""
    member.uid = member.gid = member.mtime = 0
    if member.uname == "root":
        member.uname = member.gname = ""
    return member


def pack(path, directory, names):
    """The dictionary is large, so that the files that replicas share are stored once."""
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 6, "dict_size": 128 << 20}]
    with lzma.open(path, "w", filters=filters) as file, tarfile.open(fileobj=file, mode="w") as archive:
        for name in names:
            archive.add(directory / name, name, filter=anonymous)


def generate(directory):
    """Writes the archive and returns the expected contents of its snapshot and of its data directory."""
    with Sandbox(directory=directory) as sandbox:
        sandbox.environment["PATH"] = "/usr/bin:/bin"
        sandbox.cluster(1, 2)
        controller, agent = sandbox.controllers[0], sandbox.agent("host-a", "a")
        sandbox.output("namespaces", "create", "team-a", "--quota", "64MiB", "--retain", "30d")
        sandbox.output("namespaces", "create", "team-b", "--retain-revisions", 5000)
        write_keys(sandbox, 1)
        write_services(sandbox)
        sandbox.output("snapshot", "create", "--wait", "--label", "purpose=fixture")
        expected = {"snapshot": contents(sandbox, history=False)}

        # The restart flushes the state. What follows exists only in the Raft log and must be replayed.
        controller.stop()
        controller.start(sandbox.binary)
        controller.wait_ready()
        write_keys(sandbox, 2)
        sandbox.output("job", "submit", "team-a/queue", "after the snapshot", "--token", "late")
        expected["data_directory"] = until("the contents are readable", lambda: contents(sandbox, True))
        controller.stop(signal.SIGKILL)
        agent.stop()

        pack(ARCHIVE, sandbox.dir, ["node-1", "host-a"])
        return expected
