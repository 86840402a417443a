"""Writes the fixture of release 7c20a0b, and reads a cluster's contents for comparison.

The fixture is a cluster that has lost power. It is written in two rounds:

    round 1, a snapshot, a clean restart, an encrypted snapshot, round 2, SIGKILL

The restart flushes round 1 into the state's tables and blob files. Round 2 is only in the Raft log.
"""

import base64
import contextlib
import copy
import hashlib
import json
import signal
from unittest import mock

from tests.compat import applications, fixture
from tests.compat.applications import Hosts, http_post
from tests.compat.harness import GOLDEN, RELEASE, Controller, free_address, until

ARCHIVE = GOLDEN / "7c20a0b/fixture.tar.xz"
NODES = ["node-1", "node-2", "node-3"]
PARTITIONS = 2
SITES = {"host-a": "east", "host-b": "east", "host-c": "west"}
ETCD_USERS = {"root": "the password of root", "reader": "the password of reader"}
DAY = 86_400

# The directories remember addresses. These are not those of other tests, which a reopened cluster would dial.
NETWORK = "127.13.0"

# Values of 4 KiB or more are stored in blob files.
VALUE_SIZES = [4095, 4096, 70_000, 1_000_000]

# Each start records the version and the secrets that it was given.
KEEPER = """
name = "keeper"
command = '''
echo "$RELEASE $WORD $(cat "$WORD_FILE")" >> "$HOLDFAST_DATA/starts"
while [ -d "$HOLDFAST_DATA" ]; do sleep 0.2; done'''
instances = 2
environment = { RELEASE = "%s" }
secrets = { WORD = "word", WORD_FILE = { name = "word", file = true } }
sites = { east = { max = 1, ordinals = "0-9" }, west = { ordinals = "10-19" } }
volume = {}
placement = { host_grace = "1h" }
traffic = { drain = "100ms" }
update = { bake = "100ms", waves = ["site:west", "approve", "rest"] }
guard = { deletion_protection = true }
"""
POLICY = """
name = "round-%d"
namespaces = ["team-*"]
max_unavailable = "10%%"
deletion_protection = true
blast_radius = { instances = 200, per = "1h" }
freezes = [{ reason = "%s", from = "2020-01-01" }]
"""

# Each listing, with the keys that depend on the time, on the running processes or on the wording of a text.
LISTINGS = {
    "auth token list": [],
    "auth status": ["roles", "bindings"],
    "namespaces rate-limit": [],
    "secret list default": [],
    "site list": ["hosts", "instances", "state", "status_age_ms"],
    "guard policy list": [],
    "change list": ["reason", "state", "steps_done", "target"],
    "volume list": ["bytes"],
}
# The fixtures store each listing under the command that made it. These have another spelling now.
COMMANDS = {"secret list default": "secret list --namespace default"}
MEMBER_KEYS = ["id", "host", "component", "shard", "ordinal", "version", "pinned", "completed_hooks"]


def marker(round_, kind):
    """Returns a text that compression leaves intact, so that it can be found in files."""
    return base64.b32encode(hashlib.sha256(f"{round_} {kind}".encode()).digest()[:15]).decode()


def files_with(directory, text):
    return [path for path in directory.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


def assert_last_round_is_only_in_the_log(directory):
    for node in NODES:
        state, log = directory / node / "partitions", directory / node / "log"
        assert any(state.rglob("*.blob")), f"{node} has no blob file"
        for kind in ["key", "large value", "policy", "job", "entity"]:
            assert files_with(state, marker(1, kind)), f"the state of {node} lacks the first {kind}"
            assert not files_with(state, marker(2, kind)), f"the state of {node} has the last {kind}"
            assert files_with(log, marker(2, kind)), f"the log of {node} lacks the last {kind}"


def assert_consistent(sandbox):
    def compared():
        report = json.loads(sandbox.run("-o", "json", "partitions", "check").stdout or "{}")
        partitions = report.get("partitions", [])
        hashes = [[replica["hash"] for replica in partition["replicas"]] for partition in partitions]
        return all(len(each) == len(sandbox.controllers) and all(each) for each in hashes) and hashes

    hashes = until("every replica reports a hash", compared)
    count = len(sandbox.json("partitions", "list")["partitions"])
    assert [len(set(each)) for each in hashes] == [1] * count, f"the replicas differ: {hashes}"
    assert not any(sandbox.dir.glob("*/quarantine")), "a replica has diverged"


def settings(sandbox):
    repository = f"snapshots.repository=file://{sandbox.dir}/repository"
    return ["--set", repository, "--set", "auth.keyring=keyring"]


@contextlib.contextmanager
def own_network(sandbox, network):
    """The directories that are created within hold neither this machine's PATH nor other tests' addresses."""
    sandbox.network = network
    sandbox.environment["PATH"] = "/usr/bin:/bin:/usr/sbin"
    sandbox.output("tls", "keygen", "keyring")
    with mock.patch("tests.compat.harness.free_address", lambda: free_address().replace("127.0.0", network)):
        yield


def start_new_cluster(sandbox, network, nodes, *extra):
    with own_network(sandbox, network):
        sandbox.cluster(nodes, PARTITIONS, *settings(sandbox), *extra)


def reopen_controllers(sandbox, *extra, nodes=NODES, zones=None):
    """All are at new addresses, so the others introduce themselves to the first."""
    for name in nodes:
        join = ["--join", sandbox.controllers[0].peer] if sandbox.controllers else []
        zone = ["--zone", zones[name]] if zones else []
        sandbox.controllers.append(Controller(sandbox, name, *join, *zone, *settings(sandbox), *extra))
    for controller in sandbox.controllers:
        controller.wait_ready()


def restart_controllers(sandbox, *extra):
    """The clean restart flushes the state."""
    for controller in sandbox.controllers:
        assert controller.stop() == 0
        controller.arguments += extra
        controller.start(sandbox.binary)
        controller.wait_ready()
        sandbox.wait_replicated(len(sandbox.controllers))


def restart_with_encryption(sandbox):
    restart_controllers(sandbox, "--set", "snapshots.encrypt=true")


def assert_writable(sandbox):
    """Writes to every namespace, and to the meta partition."""
    pair = {"key": encoded("reopened"), "value": encoded("written")}
    for name in [namespace["name"] for namespace in sandbox.json("namespace", "list")["namespaces"]]:
        until(f"{name} takes a write", lambda name=name: etcd(sandbox, name, "kv/put", pair))
        stored = until("it is read", lambda name=name: etcd(sandbox, name, "kv/range", {"key": pair["key"]}))
        assert [kv["value"] for kv in stored["kvs"]] == [pair["value"]], stored
    sandbox.output("namespace", "create", "reopened")


def cut_power(sandbox):
    for process in sandbox.processes:
        process.stop(signal.SIGKILL)
    sandbox.kill_instances()


def start_agents(sandbox):
    for name, site in SITES.items():
        sandbox.start_agent(name, "--site", site, "--no-cgroups")
    sandbox.wait_for_hosts()


def etcd(sandbox, namespace, route, request, token=None):
    """Calls etcd's JSON gateway, which unlike `wire.Channel` takes large requests."""
    headers = {"holdfast-namespace": namespace, **({"authorization": token} if token else {})}
    status, body = http_post(sandbox.controllers[0].client, f"/v3/{route}", request, headers)
    assert status == 200, f"{route}: {status} {body}"
    return json.loads(body)


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def stable(value, ignored):
    if isinstance(value, dict):
        return {key: stable(item, ignored) for key, item in value.items() if key not in ignored}
    if isinstance(value, list):
        return [stable(item, ignored) for item in value]
    return fixture.abridged(value) if isinstance(value, str) else value


def entities(sandbox, service="bank"):
    """Returns each entity's state, mailbox and supervision."""
    found = {}
    for listed in sandbox.json("entity", "list", service)["entities"]:
        entity = sandbox.json("entity", "get", service, listed["entity"])
        for message in entity["messages"]:
            message["delay_days"] = round(message.pop("delay_ms") / 1000 / DAY)
        entity["stopped"] = bool(entity["stopped"])
        found[listed["entity"]] = stable(entity, ["error"])
    return found


def common_contents(sandbox, history):
    """Reads what does not depend on which services run."""
    found = stable(fixture.contents(sandbox, history), [])
    for command, ignored in LISTINGS.items():
        found[command] = stable(sandbox.json(*COMMANDS.get(command, command).split()), ignored)
    for key, command in [("roles", "auth role list"), ("bindings", "auth bindings")]:
        found[key] = [item for item in sandbox.json(*command.split())[key] if not item["builtin"]]
    return found


def without_revisions(expected):
    """Returns the contents that a restored or recovered cluster has."""
    expected = copy.deepcopy(expected)
    for namespace in expected["namespaces"]:
        for key in ["revision", "compact_revision", "history"]:
            namespace.pop(key, None)
    return expected


def contents(sandbox, history):
    found = common_contents(sandbox, history)
    (group,) = sandbox.json("service", "topology", "cache")["groups"]
    found["database"] = {
        "first primary": stable(group["changes"][0], ["reason"]),
        "members": [{key: member["instance"][key] for key in MEMBER_KEYS} for member in group["members"]],
    }
    found["entities"] = entities(sandbox)
    found["etcd users"] = {
        user: etcd(sandbox, "team-b", "auth/user/get", {"name": user})["roles"] for user in ETCD_USERS
    }
    found["etcd role"] = etcd(sandbox, "team-b", "auth/role/get", {"role": "config"})["perm"]
    audit = sandbox.json("audit", "--limit", 1000)["entries"]
    found["audit"] = {str(entry["id"]): stable(entry, ["message", "target"]) for entry in audit}
    return found


def write_large_values(sandbox, round_, sizes=VALUE_SIZES):
    def put(key, size):
        value = (marker(round_, "large value") + f"{key} " * size)[:size]
        etcd(sandbox, "large", "kv/put", {"key": encoded(key), "value": encoded(value)})

    for size in sizes:
        put(f"round-{round_}/{size}", size)
    put("overwritten", 20_000)
    put("shrunk", 20_000 if round_ == 1 else 30)
    put(f"deleted-in-round-{round_ + 1}", 20_000)
    etcd(sandbox, "large", "kv/deleterange", {"key": encoded(f"deleted-in-round-{round_}")})
    etcd(sandbox, "team-a", "kv/put", {"key": encoded("marker"), "value": encoded(marker(round_, "key"))})


def write_access(sandbox, round_):
    """Returns a token that may deploy `web-*` in team-a, and a revoked one."""
    role = f"deployer-{round_}"
    sandbox.output("auth", "role", "apply", role, "--file", GOLDEN / RELEASE / "role.toml")
    sandbox.output("auth", "bind", f"group:team-{round_}", role, "--namespace", "team-a")
    sandbox.output("auth", "revoke", f"user:former-{round_}")
    tokens = {name: create_token(sandbox, f"{name}-{round_}", role) for name in ["valid", "revoked"]}
    sandbox.output("auth", "token", "revoke", f"revoked-{round_}")
    sandbox.output("namespaces", "rate-limit", "team-b", 1000 * round_, "--burst", 5000)
    sandbox.output("secret", "set", f"unused-{round_}", "--generate")
    sandbox.output("site", "add", f"empty-{round_}", "--label", "region=eu", "--weight", 2, "--capacity", 9)
    policy = sandbox.write("policy.toml", POLICY % (round_, marker(round_, "policy")))
    sandbox.output("guard", "policy", "set", "--file", policy)
    return tokens


def create_token(sandbox, name, role):
    return sandbox.output("auth", "token", "create", name, "--role", role, "--ttl", "3650d").strip()


def assert_tokens_work(sandbox, tokens):
    """Enables authorization, and checks the tokens of both rounds of `write_access`."""

    def may_apply(token, service):
        question = ["auth", "can-i", "apply", "services", service, "--namespace", "team-a"]
        return sandbox.run(*question, environment={"HOLDFAST_TOKEN": token}).returncode == 0

    sandbox.environment["HOLDFAST_TOKEN"] = tokens["admin"]
    sandbox.output("auth", "enable")
    for round_ in [tokens["1"], tokens["2"]]:
        until("the token is allowed", lambda round_=round_: may_apply(round_["valid"], "web-1"))
        until("its role is enforced", lambda round_=round_: not may_apply(round_["valid"], "db"))
        assert not may_apply(round_["revoked"], "web-1"), "a revoked token is allowed"


def write_etcd_users(sandbox):
    permission = {"permType": "READ", "key": encoded("config")}
    etcd(sandbox, "team-b", "auth/role/add", {"name": "config"})
    etcd(sandbox, "team-b", "auth/role/grant", {"name": "config", "perm": permission})
    for (user, password), role in zip(ETCD_USERS.items(), ["root", "config"]):
        etcd(sandbox, "team-b", "auth/user/add", {"name": user, "password": password})
        etcd(sandbox, "team-b", "auth/user/grant", {"user": user, "role": role})


def write_entities(sandbox, program, round_):
    """Leaves entities named KIND-ROUND. The member is killed before it delivers the messages of `due`."""
    member = applications.start_member(sandbox, program, "bank", f"{NETWORK}.200")

    def call(entity, method, argument=None, *options):
        entity = entity if "/" in entity else f"account/{entity}-{round_}"
        return sandbox.run("entity", "call", "bank", entity, method, json.dumps(argument), *options)

    def succeed(*arguments):
        result = call(*arguments)
        assert result.returncode == 0, result.stderr

    succeed("plain", "deposit", 100, "--request-id", "remembered")
    succeed("plain", "annotate", marker(round_, "entity"))
    succeed("large", "annotate", "a large state " * 7000)
    succeed("later", "schedule", {"name": "timer", "seconds": 30 * DAY, "amount": 1})
    succeed("later", "deposit", 2, "--send", "--delay", "60d")
    succeed("parked", "fail", None, "--send")
    succeed("branch/singleton", "open", f"account/stopped-{round_}")
    succeed("stopped", "deposit", 1)
    assert call("stopped", "fail").returncode != 0
    succeed("stopped", "deposit", 20, "--send")

    def settled():
        found = entities(sandbox)
        notified = [len(names) for names in found["branch/singleton"]["state"].values()] == [round_] * 2
        return notified and found[f"account/parked-{round_}"]["parked"]

    until("the message is parked and the parent is notified", settled)
    if round_ == 2:
        until("the first round is delivered", lambda: applications.balance(sandbox, "bank", "due-1") == 7)
    succeed("due", "schedule", {"name": "timer", "seconds": 2, "amount": 3})
    succeed("due", "deposit", 4, "--send", "--delay", "2s")
    member.stop(signal.SIGKILL)
    until("the member has left", lambda: not sandbox.json("entity", "shards", "bank")["members"])
    assert entities(sandbox)[f"account/due-{round_}"]["pending"] == 2, "the machine is too slow"


def write_redis(sandbox, round_):
    address = applications.redis_primary(sandbox)
    assert applications.redis(address, f"SET round-{round_} written", "WAIT 2 30000") == ["OK", "2"]


def write_round(sandbox, program, round_):
    fixture.write_keys(sandbox, round_)
    write_large_values(sandbox, round_)
    sandbox.output("job", "submit", "team-a/queue", "data", "--token", marker(round_, "job"))
    write_redis(sandbox, round_)
    write_entities(sandbox, program, round_)
    return write_access(sandbox, round_)


def create_namespaces(sandbox):
    sandbox.output("namespaces", "create", "team-a", "--quota", "64MiB", "--retain", "30d")
    sandbox.output("namespaces", "create", "team-b", "--retain-revisions", 5000)
    sandbox.output("namespaces", "create", "large", "--retain", "30d")


def create_cluster(sandbox):
    start_new_cluster(sandbox, NETWORK, len(NODES))
    create_namespaces(sandbox)
    for site in sorted(set(SITES.values())):
        sandbox.output("site", "add", site, "--label", f"region={site}")
    start_agents(sandbox)
    applications.start_redis(sandbox, recipe=applications.redis_recipe)
    for word in ["superseded", "swordfish"]:
        sandbox.output("secret", "set", "word", "--file", sandbox.write("word", word))
    sandbox.output("service", "apply", sandbox.write("keeper.toml", KEEPER % "one"), "--wait")
    sandbox.output("service", "apply", sandbox.write("queue.toml", fixture.QUEUE.format(1)))
    applications.declare_application(sandbox, "bank")
    write_etcd_users(sandbox)


def start_update(sandbox):
    sandbox.output("service", "apply", sandbox.write("keeper.toml", KEEPER % "two"))
    wait_for_approval(sandbox)


def wait_for_approval(sandbox):
    def is_waiting():
        return "approval" in sandbox.json("change", "show", "keeper")["reason"]

    until("the update of keeper waits for an approval", is_waiting)


def state_files(sandbox):
    files = [path for node in NODES for path in (sandbox.dir / node / "partitions").rglob("*")]
    return {path: path.stat().st_size for path in files if path.suffix in [".sst", ".blob", ".log"]}


def generate(directory):
    """Writes the archive, and returns its tokens and its expected contents."""
    with Hosts(directory=directory) as sandbox:
        program = applications.python_program("entities", "7c20a0b", sandbox.binary)
        create_cluster(sandbox)
        tokens = {"admin": create_token(sandbox, "admin", "admin"), "1": write_round(sandbox, program, 1)}
        sandbox.output("service", "backup", "create", "cache", "--wait")
        expected = {"snapshot": contents(sandbox, history=False)}
        sets = {"plain": sandbox.json("snapshot", "create", "--wait", "--label", "purpose=fixture")["set"]}
        restart_with_encryption(sandbox)
        sets["encrypted"] = sandbox.json("snapshot", "create", "--wait")["set"]

        flushed = state_files(sandbox)
        start_update(sandbox)
        tokens["2"] = write_round(sandbox, program, 2)
        expected["directories"] = contents(sandbox, history=True)
        assert_consistent(sandbox)
        cut_power(sandbox)
        assert state_files(sandbox) == flushed, "a state was flushed during the last round"
        assert_last_round_is_only_in_the_log(sandbox.dir)

        fixture.pack(ARCHIVE, sandbox.dir, [*NODES, *SITES, "repository", "keyring"])
        return {"tokens": tokens, "sets": sets, **expected}
