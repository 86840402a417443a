"""Writes the cluster of release b7dd4a79: five voters in three zones, with tasks and waiting invocations.

    round 1, ended runs, time "flushed", restart, a second set,
    round 2, move team-a, open runs, invocations, time "suspended", a deletion, SIGKILL

The log archive is encrypted from its start. The restart flushes round 1.
"""

from tests.compat import applications, archive_fixture, cluster_fixture, fixture, tasks
from tests.compat.applications import Hosts
from tests.compat.harness import GOLDEN, until
from tests.compat.workflows import Office

ARCHIVE = GOLDEN / "b7dd4a79/fixture.tar.xz"
NETWORK = "127.16.0"
ZONES = {"node-1": "a", "node-2": "a", "node-3": "b", "node-4": "b", "node-5": "c"}
HOSTS = ["host-a", "host-b"]
SETTINGS = [*archive_fixture.SETTINGS, "--set", "snapshots.encrypt=true"]
LISTINGS = ["namespace host-names team-a", "namespace allow team-a"]


def programs(sandbox, sdk):
    """Returns the entity applications. Those in Python run with this SDK."""
    office = Office(sandbox, "office", applications.python_program("workflows", sdk, sandbox.binary))
    return [*archive_fixture.shops(sandbox, sdk), office]


def contents(sandbox, history):
    found = archive_fixture.contents(sandbox, history)
    found.update({command: sandbox.json(*command.split()) for command in LISTINGS})
    found["tasks"] = tasks.contents(sandbox)
    if "office" in [service["current"]["name"] for service in found["services"]]:
        found["entities"]["office"] = Office(sandbox, "office").contents()
    return found


def replication(sandbox):
    """Returns what a restored cluster does not inherit."""
    zones = {node["name"]: node["zone"] for node in sandbox.json("node", "list")["nodes"]}
    return {"zones": zones, "settings": sandbox.json("partition", "replication")}


def start_agents(sandbox):
    for name in HOSTS:
        sandbox.start_agent(name, "--no-cgroups")
    sandbox.wait_for_hosts()


def create_cluster(sandbox):
    settings = [*cluster_fixture.settings(sandbox), *SETTINGS, *archive_fixture.PATIENT]
    with cluster_fixture.own_network(sandbox, NETWORK):
        sandbox.output("init", "--data-dir", "node-1", "--partitions", cluster_fixture.PARTITIONS)
        for name, zone in ZONES.items():
            sandbox.serve(name, "--zone", zone, *settings)
    sandbox.output("partition", "replication", "--voters", len(ZONES), "--replace-after", "1h")
    sandbox.wait_replicated(len(ZONES))
    archive_fixture.await_base_set(sandbox)
    cluster_fixture.create_namespaces(sandbox)
    sandbox.output("namespace", "host-names", "team-a", "--allow", "*.example.com")
    sandbox.output(
        "namespace", "allow", "team-a", "--toleration", "dedicated", "--annotation", "example.com/*"
    )
    start_agents(sandbox)
    tasks.declare(sandbox)


def generate(directory):
    """Writes the archive, and returns its tokens, its times and its expected contents."""
    with Hosts(directory=directory) as sandbox:
        *shops, office = programs(sandbox, "b7dd4a79")
        create_cluster(sandbox)
        tokens = {"admin": cluster_fixture.create_token(sandbox, "admin", "admin")}
        tokens["1"] = archive_fixture.write_round(sandbox, 1)
        tasks.write_ended_runs(sandbox)
        expected = {"flushed": contents(sandbox, history=False)}
        times = {"flushed": archive_fixture.await_archive(sandbox)}

        cluster_fixture.restart_controllers(sandbox)
        sandbox.output("snapshot", "create", "--wait")
        tokens["2"] = archive_fixture.write_round(sandbox, 2)
        archive_fixture.move(sandbox, "namespace", "move", "team-a")
        tasks.write_open_runs(sandbox)
        for application in [*shops, office]:
            application.declare()
        office.suspend(f"{NETWORK}.200")
        expected["suspended"] = contents(sandbox, history=False)
        cluster_fixture.assert_consistent(sandbox)
        times["suspended"] = archive_fixture.suspend_and_cut_power(sandbox, shops)
        effects = [application.effects_file.name for application in [*shops, office]]
        fixture.pack(ARCHIVE, sandbox.dir, [*ZONES, *HOSTS, "repository", "keyring", "attempts", *effects])

        # Reading the invocations earlier could have outlasted their sleeps.
        for controller in sandbox.controllers:
            controller.start()
        sandbox.wait_replicated(len(ZONES))
        expected["directories"] = until("the contents are readable", lambda: contents(sandbox, history=True))
        expected["suspended"]["entities"] = expected["directories"]["entities"]
        sets = [each["id"] for each in sandbox.json("snapshot", "list")["sets"]]
        return {
            "tokens": tokens,
            "times": times,
            "sets": sets,
            "replication": replication(sandbox),
            **expected,
        }
