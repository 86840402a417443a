"""Leaves tasks with ended and open runs, and checks that a later build continues them.

Each attempt appends `TASK RUN` to the file `attempts` in the sandbox, which is part of a fixture.
"""

from tests.compat.cluster_fixture import stable
from tests.compat.harness import until

# An instance works in AGENT/instances/INSTANCE/data. `report` runs until the file `proceed` exists.
TASK = """
name = "%s"
command = '''
cd "$HOLDFAST_DATA/../../../.."
echo "$HOLDFAST_SERVICE $HOLDFAST_RUN" >> attempts
echo "the output of run $HOLDFAST_RUN"
%s'''
placement = { host_grace = "1h" }
task = { attempts = 2, timeout = "24h"%s }
"""
TASKS = {
    "migrate": ("true", ""),
    "broken": ("exit 7", ""),
    "report": ("until [ -e proceed ]; do sleep 0.2; done", ""),
    "nightly": ("true", ', schedule = "30 2 29 2 *", time_zone = "Europe/Paris"'),
}
# A service whose updates wait for a task.
APPLICATION = """
name = "app"
command = '''
echo "$RELEASE $SESSION_KEY" >> "$HOLDFAST_DATA/starts"
while [ -d "$HOLDFAST_DATA" ]; do sleep 0.2; done'''
environment = { RELEASE = "%s" }
secrets = { SESSION_KEY = "session-key" }
generate_secrets = ["session-key"]
before_update = "migrate"
volume = {}
placement = { host_grace = "1h" }
traffic = { drain = "100ms" }
update = { bake = "100ms" }
"""


def runs(sandbox, task):
    return sandbox.json("task", "history", task)["runs"]


def states(sandbox, task):
    return [run["state"] for run in runs(sandbox, task)]


def attempts(sandbox, task):
    """Returns the ID of the run of each attempt."""
    lines = [line.split() for line in (sandbox.dir / "attempts").read_text().splitlines()]
    return [int(run) for name, run in lines if name == task]


def contents(sandbox):
    return {task: stable(runs(sandbox, task), ["text"]) for task in TASKS}


def declare(sandbox):
    for name, (command, settings) in TASKS.items():
        sandbox.output("service", "apply", sandbox.write("task.toml", TASK % (name, command, settings)))
    # A schedule follows the wall clock, so a fixture would gain a run as it ages.
    sandbox.output("service", "pause", "nightly")


def release(sandbox, name):
    sandbox.output("service", "apply", sandbox.write("app.toml", APPLICATION % name), "--wait")


def write_ended_runs(sandbox):
    sandbox.output("task", "run", "migrate", "--token", "remembered", "--wait")
    release(sandbox, "one")
    assert sandbox.run("task", "run", "broken", "--wait").returncode == 7


def write_open_runs(sandbox):
    """Leaves `report` with a running, a cancelled and a waiting run."""
    for _ in range(3):
        sandbox.output("task", "run", "report")
    sandbox.output("task", "cancel", "report", 2)
    until("the first report has started", lambda: attempts(sandbox, "report"))
    until("only it runs", lambda: states(sandbox, "report") == ["running", "cancelled", "waiting"])


def assert_open_runs_finish(sandbox, attempted):
    """`attempted` has the run of each attempt that there must then have been."""
    (sandbox.dir / "proceed").touch()
    until("the reports end", lambda: states(sandbox, "report") == ["succeeded", "cancelled", "succeeded"])
    assert attempts(sandbox, "report") == attempted, attempts(sandbox, "report")


def assert_open_runs_are_not_repeated(sandbox):
    """In a copy, their outcome is unknown, because the original cluster may have continued them."""
    until("the reports end", lambda: states(sandbox, "report") == ["unknown", "cancelled", "unknown"])
    assert attempts(sandbox, "report") == [1], attempts(sandbox, "report")
    delete_application(sandbox)


def assert_tasks_continue(sandbox):
    assert sandbox.json("task", "run", "migrate", "--token", "remembered")["id"] == 1
    until("the log is served", lambda: "the output of run 1" in sandbox.output("task", "logs", "broken", 1))

    (starts,) = sandbox.dir.glob("host-*/instances/*/data/starts")
    key = starts.read_text().split()[1]
    until("the instance starts again", lambda: starts.read_text() == f"one {key}\n" * 2)
    release(sandbox, "two")
    until("the instance is updated", lambda: starts.read_text().endswith(f"two {key}\n"))
    assert attempts(sandbox, "migrate") == [1, 2, 3], attempts(sandbox, "migrate")

    sandbox.output("service", "resume", "nightly")
    until("the schedule has a next time", lambda: sandbox.json("task", "history", "nightly")["next_wall_ms"])
    delete_application(sandbox)


def delete_application(sandbox):
    """An agent keeps a copy of its instances' secrets outside its directory until they are removed."""
    sandbox.output("service", "delete", "app", "--yes", "--wait")
