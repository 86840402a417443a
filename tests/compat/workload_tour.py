"""A tour of tasks, signals, zones and the permissions of namespaces. `tour.py` describes the result."""

import re

from tests.compat import applications, tasks
from tests.compat.applications import http_post
from tests.compat.harness import RELEASE, http_get, until
from tests.compat.surface import POD_OPTIONS
from tests.compat.tour import Tour
from tests.compat.workflows import Office

VARIABLES = """
name = "variables"
command = "env"
task = {}
"""


class WorkloadTour(Tour):
    def run(self):
        self.start()
        self.namespaces()
        self.tasks()
        self.signals()
        self.await_metrics([controller.http for controller in self.sandbox.controllers])
        self.destroyed_node()
        return self.lines

    def start(self):
        sandbox = self.sandbox
        sandbox.output("tls", "keygen", "keyring")
        sandbox.output("init", "--data-dir", "node-1", "--partitions", 1)
        for number, zone in enumerate("abc", 1):
            sandbox.serve(f"node-{number}", "--zone", zone, "--set", "auth.keyring=keyring")
        sandbox.wait_replicated(3)
        self.record("partition replication", "--voters", 3, "--replace-after", "1h")
        sandbox.start_agent("host-a")
        sandbox.wait_for_hosts()
        for command in ["status", "node list"]:
            self.observe(command)

    def namespaces(self):
        self.record("namespace host-names", "default", "--allow", "*.example.com")
        self.sandbox.output("namespace", "create", "team-a")
        self.record("namespace allow", "team-a", *(f"--{kind}=name" for kind in [*POD_OPTIONS, "site"]))

    def tasks(self):
        sandbox = self.sandbox
        tasks.declare(sandbox)
        sandbox.output("service", "resume", "nightly")
        tasks.write_ended_runs(sandbox)
        self.record("task run", "migrate")
        tasks.write_open_runs(sandbox)
        self.record("task cancel", "report", 3)
        for task in ["broken", "report"]:
            self.record("task history", task, values=True)
        self.record("task list")
        self.record("task logs", "broken")
        status = sandbox.run("instance", "exec", "app", "--", "sh", "-c", "exit 9").returncode
        self.lines.add(f"exit status of instance exec: {status}")
        sandbox.output("service", "apply", sandbox.write("variables.toml", VARIABLES))
        names = re.findall(r"^HOLDFAST_\w*", sandbox.output("task", "run", "variables", "--wait"), re.M)
        self.lines.update(f"instance variable of a task {name}" for name in names)
        tasks.delete_application(sandbox)

    def signals(self):
        sandbox = self.sandbox
        office = Office(sandbox, "office", applications.python_program("workflows", RELEASE, sandbox.binary))
        office.declare()
        office.suspend()
        for state in ["waiting", "parked", "finished"]:
            self.record("entity invocations", "office", "--state", state, "--journal")
        for expense in ["signalled", "early", "parked"]:
            self.record("entity get", "office", f"expense/{expense}")
        result = sandbox.run("-o", "json", *office.command("result", "waiting", "claim"))
        self.parse("entity result", result.stdout)
        self.record("entity signal", "office", "expense/waiting", "note")
        office.start_member()
        address, entity = sandbox.controllers[0].client, "/v1/entities/default/office/expense/waiting"

        def responded():
            status, body = http_get(address, f"{entity}/requests/claim")
            assert status < 500, body
            self.lines.add(f"http client port GET {entity}/requests/claim {status}")
            self.parse("GET /v1/entities/requests", body)
            for path in [f"{entity}/signals/note", f"{entity}/requests/claim/signals/note"]:
                status, body = http_post(address, path, True)
                assert status < 500, body
                self.lines.add(f"http client port POST {path} {status}")
            return True

        until("the HTTP routes respond", responded)

    def destroyed_node(self):
        self.sandbox.controllers.pop().stop()
        until("it is removed", lambda: self.record("node remove", "node-3", "--destroyed", "--yes"))
