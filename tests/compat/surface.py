"""Describes the static interfaces: protobuf definitions, command line, configuration and service files."""

import copy
import json
import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compat import fixture
from tests.compat.harness import GOLDEN, RELEASE, free_address
from tests.compat.wire import Message

PINNED = GOLDEN / RELEASE

SCALARS = (
    "- double float int64 uint64 int32 fixed64 fixed32 bool string group message bytes uint32 enum "
    "sfixed32 sfixed64 sint32 sint64"
)
REPEATED = 3

# The secrets that the released service files name.
SECRETS = [
    *[f"{name}-password" for name in ["app", "db", "mariadb", "postgres", "redis"]],
    *["tls-ca", "tls-certificate", "tls-key"],
]

POD_OPTIONS = ["service-account", "image-pull-secret", "toleration", "annotation", "priority-class"]

# Sample values by command and flag, by flag, or else by the placeholder in the released help.
# The default is a number.
DURATIONS = "500ms 10s 2m 1h 30d"
SIZES = "4096 512KiB 512MiB 1GiB"
SUBJECTS = "user:ann token:ci kubernetes:bob"
VALUES = {
    "auth token create --ttl": "10s 90d",
    "entity invocations --state": "running sleeping waiting parked finished succeeded failed cancelled",
    "guard override request --ttl": "10s 1h",
    "restore --to": "2026-03-01T12:30:14 2026-03-01T12:30:14.250 2026-03-01T12:30:14+02:00 latest",
    "service backup restore --time": "2026-03-01T12:30:14 latest",
    "setup --port": "2379",
    "setup --roles": "controller agent lb controller,agent,lb",
    "setup --ttl": "10s 1h 30d",
    "site add --capacity": "3",
    "tls token --ttl": "10s 1h 30d",
    "tls token KIND": "agent lb controller",
    "guard check --as": f"{SUBJECTS} anonymous autoscaler",
    "--subject": SUBJECTS,
    "--valid-for": "10s 365d",
    "--interval": f"0 {DURATIONS}",
    "--keep-for": f"0 {DURATIONS}",
    "--retain": DURATIONS,
    "--step-timeout": DURATIONS,
    "--timeout": DURATIONS,
    "--ttl": DURATIONS,
    "--quota": SIZES,
    "--cluster": "00000000000000ab",
    "--delay": DURATIONS,
    "--since": "1h 2026-03-01T12:30",
    "--threshold": "70",
    "--class": "person pipeline autoscaler infrastructure",
    "--scale": "3",
    "A": "3 latest",
    "ACTION": "update restart scale pause delete remove switchover drain rebalance evict",
    "B": "3 latest",
    "BYTES": SIZES,
    "cpu=N,mem=SIZE": "cpu=8,mem=16GiB cpu=0.5 mem=512MiB",
    "DURATION": DURATIONS,
    "ENTITY": "account/alice",
    "FIRST-LAST": "20000-29999",
    "FORMAT": "auto pretty json",
    "FROM-UNTIL": "22:30-6 any",
    "HEX": "00000000000000ab",
    "HOST:PORT": "127.0.0.1:1",
    "HOST:PORT,...": "127.0.0.1:1 127.0.0.1:1,127.0.0.1:2",
    "INDEX,...": "1200 5=1200 5=1200,6=7",
    "INSTANCES": "3 auto",
    "IP": "127.0.0.1",
    "KEY = VALUE": "instances=3",
    "KEY=VALUE": "raft.heartbeat_ms=200",
    "KIND": "controller agent user server",
    "KIND=COUNT": "gpu=2",
    "LEVEL": "error warn info debug trace",
    "MODE": "on off",
    "NAME=ADDRESS": "a=127.0.0.1:1 a=unix:driver.sock",
    "NAME=VALUE": "zone=a",
    "OUTPUT": "table json",
    "PERCENT": "10%",
    "RANGE,...": "5 0-63,70",
    "SERVICE": "web team-a/web",
    "SET": "3 latest",
    "SETTING": "on off",
    "SHELL": "bash elvish fish powershell zsh",
    "TIME": "2026-03-01T12:30",
    "URL": "backup file:///backup s3://bucket/prefix",
}
GLOBAL_FLAGS = [
    "--endpoints",
    "--output",
    "--timeout",
    "--context",
    "--cacert",
    "--cert",
    "--key",
    "--token-file",
]

# Keys without a default, which `config default` does not print. `config_files` creates the files.
OPTIONAL_CONFIG = {
    "node.id": 7,
    "cluster.expect_id": "00000000000000ab",
    "advertise.client": "127.0.0.1:1",
    "advertise.peer": "127.0.0.1:2",
    "advertise.http": "127.0.0.1:3",
    "auth.keyring": "keyring",
    "tls.ca": "tls/ca.crt",
    "tls.cert": "tls/node.crt",
    "tls.key": "tls/node.key",
    "tls.client": "mutual",
    "tls.peer": "require",
    "tls.http": "allow",
    "tls.peer_names": ["node"],
    "tracing.endpoint": "http://127.0.0.1:4",
    "tls.ca_key": "tls/ca.key",
    "tls.lifetime_ms": 86_400_000,
    "tls.private_metrics": True,
}


def parallel(function, items):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(function, items))


def protobuf(root):
    """Returns a line for each RPC, message, field and enum value under `root`."""
    with tempfile.TemporaryDirectory() as scratch:
        output = Path(scratch, "descriptors")
        files = sorted(path.relative_to(root) for path in root.rglob("*.proto"))
        subprocess.run(["protoc", "-I.", f"-o{output}", *files], cwd=root, check=True)
        descriptors = Message(output.read_bytes())
    lines = []
    for file in descriptors.messages(1):
        package = file.text(2)
        lines += _types(package, file.messages(4), file.messages(5))
        for service in file.messages(6):
            for rpc in service.messages(2):
                request, response = ("stream " * rpc.number(n + 3) + rpc.text(n)[1:] for n in (2, 3))
                lines.append(f"rpc {package}.{service.text(1)}/{rpc.text(1)} ({request}) -> ({response})")
    return sorted(lines)


def _types(scope, messages, enums):
    for enum in enums:
        for value in enum.messages(2):
            yield f"enum {scope}.{enum.text(1)}.{value.text(1)} = {value.number(2)}"
    for message in messages:
        name = f"{scope}.{message.text(1)}"
        yield f"message {name}"
        yield from _types(name, message.messages(3), message.messages(4))
        for field in message.messages(2):
            kind = field.text(6)[1:] or SCALARS.split()[field.number(5)]
            if field.number(4) == REPEATED:
                kind = f"repeated {kind}"
            elif field.number(17):
                kind = f"optional {kind}"
            elif field.fields[9]:
                kind += f" in oneof {message.messages(8)[field.number(9)].text(1)}"
            yield f"field {name}.{field.text(1)} = {field.number(3)}: {kind}"


def metrics(page):
    """Returns a line for each metric in the text of docs/reference/metrics.md, and for each of its labels."""
    lines = []
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \|(.*?)\|", page, re.M):
        lines += [f"{name} {kind}", *(f"{name} label {label}" for label in re.findall(r"\w+", labels))]
    return lines


def parses(sandbox, line):
    """Arguments are validated from left to right, so a final --help checks them and runs nothing."""
    result = subprocess.run(
        [sandbox.binary, *line.split(), "--help"],
        cwd=sandbox.dir,
        env={"HOLDFAST_ENDPOINTS": sandbox.endpoints},
        stdin=subprocess.DEVNULL,
        capture_output=True,
    )
    return result.returncode == 0


def variables(help_text):
    return re.findall(r"\[env: (\w+)", help_text)


def command_line(sandbox, command=""):
    """Returns {command: its variables and the sample values of its arguments}, from the released help."""
    text = sandbox.output(*command.split(), "-h").split("\nExamples:")[0]

    def samples(*names):
        return next((VALUES[name] for name in names if name in VALUES), "3").split()

    # A program follows `--`, after which --help has no effect.
    positional = re.findall(r"^  [<\[](?!PROGRAM|COMMAND)([A-Z_]+)[>\]]", text, re.M)
    arguments = [samples(f"{command} {name}", name) for name in positional]
    for short, long, value in re.findall(r"^  (?:(-\w), |    )(--[\w-]+)(?: <(.*?)>)?", text, re.M):
        is_inherited = command and long in GLOBAL_FLAGS
        if long != "--help" and (value or long != "--version") and not is_inherited:
            flags = filter(None, [long, short, long == "--endpoints" and "--controllers"])
            values = samples(f"{command} {long}", long, value) if value else [""]
            arguments.append([f"{flag} {each}".strip() for flag in flags for each in values])
    found = {command: {"variables": variables(text), "arguments": arguments}}
    listed = re.search(r"^Commands:\n(.*?)\n\n", text, re.M | re.S)
    for name in re.findall(r"^  (\S+)", listed[1], re.M) if listed else []:
        found.update(command_line(sandbox, f"{command} {name}".strip()))
        # The help does not list the plural aliases.
        if not command and parses(sandbox, f"{name}s"):
            found[f"{name}s"] = {"variables": [], "arguments": []}
    return found


def invocations(command, arguments):
    """Covers every sample of every argument with few invocations. Conflicts are checked after --help."""
    for row in range(max(map(len, arguments), default=1)):
        line = [command, *(samples[row % len(samples)] for samples in arguments)]
        yield " ".join([*line, "--endpoints 127.0.0.1:1 -o json --timeout 1s" if command else ""]).strip()


def config(sandbox):
    """Returns {key: a valid value}."""
    sections = sandbox.json("config", "default")
    defaults = {f"{name}.{key}": value for name in sections for key, value in sections[name].items()}
    return {**defaults, **OPTIONAL_CONFIG}


def config_files(sandbox):
    sandbox.output("tls", "keygen", "keyring")
    sandbox.output("tls", "init", "--dir", "tls")
    sandbox.output("tls", "issue", "controller", "node", "--host", "127.0.0.1", "--dir", "tls")


def config_file(settings):
    settings = {key: free_address() if key.startswith("listen.") else settings[key] for key in settings}
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())


def service_files(sandbox):
    """Returns {file name: the stored service}. The cluster has no agents, so nothing is started."""
    sandbox.output("tls", "keygen", "keyring")
    sandbox.cluster(1, 1, "--set", "auth.keyring=keyring")
    for secret in SECRETS:
        sandbox.output("secret", "set", secret, "--generate")
    sandbox.output("tls", "init")
    sandbox.output("tls", "issue", "server", "shop", "--host", "shop.example.com")
    pem = "".join((sandbox.dir / "tls" / name).read_text() for name in ["shop.crt", "shop.key"])
    sandbox.output("secret", "set", "shop-tls", "--file", sandbox.write("shop.pem", pem))
    sandbox.output("namespaces", "create", "pictures")
    for site in ["east", "west"]:
        sandbox.output("site", "add", site)
    sandbox.output("namespace", "host-names", "default", "--allow", "*")
    sandbox.output("namespace", "allow", "default", *(f"--{option}=*" for option in POD_OPTIONS))
    stored = {}
    for path in sorted(PINNED.glob("services/*")):
        stored[path.name] = _applied(sandbox, sandbox.write(path.name, _applicable(path, path.stem)))
    sandbox.output("guard", "policy", "set", "--file", PINNED / "policy.toml")
    stored["policy.toml"] = sandbox.json("guard", "policy", "get", "production")
    sandbox.output("auth", "role", "apply", "deployer", "--file", PINNED / "role.toml")
    stored["role.toml"] = sandbox.json("auth", "role", "show", "deployer")
    return stored


def exported_recipes(sandbox):
    """Like `service_files`, which must have run, but with the release's copy of each built-in recipe."""
    fixture.extract(PINNED / "recipes.tar.xz", sandbox.dir)
    stored = {}
    for path in sorted(PINNED.glob("services/*")):
        text = _applicable(path, f"exported-{path.stem}")
        text, count = re.subn(r'^recipe = "(?=\w)', 'recipe = "./recipes/', text, flags=re.M)
        if count:
            spec = _applied(sandbox, sandbox.write(path.name, text))["spec"]
            for component in spec["components"]:
                origin = component["spec"]["launch"]["origin"]
                origin["recipe"] = origin["recipe"].removeprefix("./")
            stored[path.name] = {"spec": spec}
    return stored


def with_newer_recipes(expected, actual):
    """Returns `expected` with the version and the scripts of each built-in recipe whose version has risen.

    Its parameters must keep their values, and its hooks may call other functions of those scripts. It may add
    ports after those that it had, options to its command, and values to the files that its scripts read.
    It may archive its log by default, as CHANGELOG.md says.
    """
    expected = copy.deepcopy(expected)
    for name, service in expected.items():
        components = [
            found.get("spec", {}).get("components", []) for found in [service, actual.get(name, {})]
        ]
        for old, new in zip(*components):
            origin, newer = (part["spec"]["launch"]["origin"] for part in [old, new])
            if origin and newer and "/" not in origin["recipe"] and newer["version"] > origin["version"]:
                origin["version"] = newer["version"]
                old["spec"]["archive"] = old["spec"]["archive"] or new["spec"]["archive"]
                _expect_password_rotation(origin["recipe"], old)
                ports = old["spec"]["launch"]["ports"]
                ports += new["spec"]["launch"]["ports"][len(ports) :]
                command, newer_command = (part["spec"]["launch"]["command"] for part in [old, new])
                if [word for word in newer_command if word in command] == command:
                    command[:] = newer_command
                for file, script in old["spec"]["files"].items():
                    text = new["spec"]["files"][file]["template"]
                    has_all_lines = set(script["template"].splitlines()) <= set(text.splitlines())
                    is_script = file.endswith(".sh") and (file != "parameters.sh" or has_all_lines)
                    has_all_values = _expressions(script["template"]) <= _expressions(text)
                    if is_script or ("." not in file and has_all_values):
                        script["template"] = text
                for hook, call in old["spec"]["hooks"].items():
                    call["command"][2:] = new["spec"]["hooks"][hook]["command"][2:]
    return expected


def _expect_password_rotation(recipe, component):
    """As CHANGELOG.md says, these two recipes now change the administrator's password without a restart."""
    if recipe not in ["redis-sentinel", "redis-cluster"]:
        return
    if component["name"] == "proxy":
        # Like the servers, it drops the password's final line break.
        config = component["spec"]["files"]["nutcracker.yml"]
        config["template"] = config["template"].replace("AUTH | ", "AUTH | replace('\\n', '') | ")
        return
    for secret in component["spec"]["launch"]["secrets"]:
        if secret["variable"] == "REDISCLI_AUTH":
            secret["reload"] = True
    if recipe == "redis-sentinel":
        component["discover"].append("proxy")


def _expressions(template):
    return set(re.findall(r"\{\{.*?\}\}", template))


def _applicable(path, name):
    """Several files have the same name, one names a backup that does not exist, and one a directory."""
    text = re.sub(r'^name = ".*?"', f'name = "{name}"', path.read_text(), count=1, flags=re.M)
    text = re.sub(r"^restore_(from|to) = .*", "", text, flags=re.M)
    return text.replace('recipe = "../', f'recipe = "{path.parents[1]}/')


def _applied(sandbox, path):
    applied = sandbox.json("service", "apply", path)
    return sandbox.json("service", "get", f"{applied['namespace']}/{applied['name']}")
