"""Durable handlers under agents, through updates, kills, moves and restores. They are in payroll.py."""

import collections
import contextlib
import json
import os
import random
import signal
import sqlite3
import sys
import time
import unittest
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compat.harness import Sandbox, processes, until

PROGRAM = Path(__file__).with_name("payroll.py")
DAY = 86_400
DEADLINE = 240


class WorkflowTest(unittest.TestCase):
    def setUp(self):
        self.sandbox = sandbox = Sandbox()
        self.addCleanup(sandbox.__exit__)
        self.ledger = sandbox.dir / "ledger.db"
        self.query("CREATE TABLE attempts (key, what, who)")
        sandbox.cluster(1, 2, f"--set=snapshots.repository={(sandbox.dir / 'repository').as_uri()}")
        sandbox.add_host("a", "--capacity=cpu=4,mem=4GiB")

    def query(self, statement, *parameters):
        with contextlib.closing(sqlite3.connect(self.ledger, timeout=60)) as ledger:
            return ledger.execute(statement, parameters).fetchall()

    def effects(self, what):
        """How often the provider has acted for each name, after it has dropped the repetitions of a key."""
        rows = self.query("SELECT DISTINCT key, who FROM attempts WHERE what = ?", what)
        self.assertEqual(len(rows), len(dict(rows)), "a key has named different work")
        return collections.Counter(who for _, who in rows)

    def deploy(self, release, instances=2, check=""):
        text = f"""
            name = "pay"
            command = {json.dumps([sys.executable, str(PROGRAM)])}
            instances = {instances}
            environment.RELEASE = "{release}"
            environment.LEDGER = "{self.ledger}"
            environment.HOLDFAST_CHECK_REPLAY = "{check}"
            update = {{ bake = "2s", max_surge = 1 }}
            restart = {{ backoff_min = "200ms", backoff_max = "1s" }}
            [entities]
            """
        file = self.sandbox.write("pay.toml", text)
        return self.sandbox.run("service", "apply", file, "--wait")

    def must_deploy(self, release, **options):
        result = self.deploy(release, **options)
        self.assertEqual(result.returncode, 0, result.stderr)

    def http(self, path, body=None, key="", service="pay"):
        url = f"http://{self.sandbox.endpoints}/v1/entities/default/{service}/payroll/{path}"
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Idempotency-Key": key} if key else {})
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)

    def start(self, name, deadline=DAY, service="pay"):
        run = {"payees": [f"{name}-{payee}" for payee in ("ann", "bob", "eve")], "deadline": deadline}
        until("it is stored", lambda: self.http(f"{name}/pay?kind=send", run, name, service)[0] == 202)

    def wait_for(self, name, field, service="pay"):
        request = f"{name}/requests/{name}"
        return until(
            f"{name} has a {field}", lambda: self.http(request, service=service)[1].get(field), DEADLINE
        )

    def invocations(self, state):
        listed = self.sandbox.json("entity", "invocations", "pay", "--state", state)["invocations"]
        return sorted(invocation["entity"] for invocation in listed)

    def members(self):
        pids = processes(self.sandbox.instances_dir("a"))
        return sorted(pid for pid in pids if PROGRAM.name in Path(f"/proc/{pid}/cmdline").read_text())

    def test_a_request_is_followed_signaled_and_cancelled_over_http_and_the_cli(self):
        self.must_deploy(1, instances=1)
        for name in "abc":
            self.start(name)
            self.assertEqual(self.wait_for(name, "progress"), {"paid": 3})
        until("all wait", lambda: len(self.invocations("waiting")) == 3)
        self.assertEqual(self.invocations("sleeping"), [])
        self.assertIn("waits for approval", self.sandbox.output("entity", "invocations", "pay"))
        self.assertEqual(self.http("a/requests/a/signals/approval", b"{")[0], 400)
        self.assertEqual(self.http("a/requests/a/signals/approval", True, "once")[0], 202)
        self.sandbox.output("entity", "signal", "pay", "payroll/b", "approval", "true")
        self.assertEqual(self.http("c/requests/c/cancel", "")[0], 202)
        self.assertEqual([self.wait_for(name, "response") for name in "ab"], ["approved"] * 2)
        self.assertEqual(self.wait_for("c", "error")["kind"], "rejected")
        statuses = [self.http("a/requests/a/signals/approval", True, key)[0] for key in ("once", "late")]
        self.assertEqual(statuses, [202, 400])
        self.assertEqual(self.http("a/requests/unknown")[0], 404)
        self.assertEqual(self.invocations("cancelled"), ["payroll/c"])
        self.assertIn("payroll/a", self.invocations("succeeded"))

    def test_an_update_that_cannot_continue_fails_before_it_stops_a_member(self):
        self.must_deploy(1)
        self.start("old")
        self.wait_for("old", "progress")
        members = self.members()
        for release, reason in [(2, "cannot replay invocation"), (4, "rolled back")]:
            result = self.deploy(release)
            self.assertNotEqual(result.returncode, 0)
            self.assertIn(reason, result.stderr)
            until("the update is undone", lambda: self.members() == members)
        self.must_deploy(3)
        self.start("new")
        for name in ("old", "new"):
            self.assertEqual(self.http(f"{name}/signals/approval", True)[0], 202)
            self.assertEqual(self.wait_for(name, "response"), "approved")
        self.assertEqual(self.effects("audit"), {"new": 1})

    def test_an_update_lets_slow_steps_finish(self):
        self.must_deploy(1)
        names = [f"e{number}" for number in range(8)]
        for name in names:
            self.assertEqual(self.http(f"{name}/export?kind=send", 25, name)[0], 202)
        until("all have begun", lambda: len(self.effects("begin")) == len(names))
        self.must_deploy(3)
        until("all have ended", lambda: len(self.invocations("succeeded")) == len(names), DEADLINE)
        self.assertEqual(sorted(self.query("SELECT who FROM attempts")), [(name,) for name in names])

    def test_a_call_that_kills_its_members_fails_for_good(self):
        self.must_deploy(1)
        until("it has failed", lambda: self.http("x/crash", b"null", "x")[0] == 409, DEADLINE)
        self.assertIn("members have died", self.http("x/crash", b"null", "x")[1]["error"])
        self.sandbox.output("entity", "call", "pay", "payroll/x", "book")

    def test_parked_requests_block_their_entities_until_they_are_retried_in_bulk(self):
        self.must_deploy(1)
        for name in "ab":
            self.start(name)
            self.wait_for(name, "progress")
        self.must_deploy(2, check="0")
        for name in "ab":
            self.assertEqual(self.http(f"{name}/signals/approval", True)[0], 202)
        until("both are parked", lambda: len(self.invocations("parked")) == 2)
        self.assertIn("is blocked", self.sandbox.run("entity", "call", "pay", "payroll/a", "book").stderr)
        self.must_deploy(3)
        self.assertEqual(self.sandbox.json("entity", "parked", "retry", "pay", "--all")["entities"], 2)
        self.assertEqual([self.wait_for(name, "response") for name in "ab"], ["approved"] * 2)

    def test_every_payment_is_made_once_under_faults_and_a_restore(self):
        self.must_deploy(1)
        deadlines = {f"r{number}": random.uniform(1, 4) for number in range(200)}

        def race(name, service="pay"):
            self.start(name, deadlines[name], service)
            time.sleep(deadlines[name] + random.uniform(-0.5, 0.5))
            send = f"{name}/signals/approval"
            until("it is answered", lambda: self.http(send, True, f"yes-{name}", service)[0] in (202, 400))
            return self.wait_for(name, "response", service)

        def kill():
            os.kill(random.choice(self.members()), signal.SIGKILL)
            return True

        with ThreadPoolExecutor(12) as callers:
            outcomes = callers.map(race, deadlines)
            until("a member is killed", kill)
            self.must_deploy(3)
            self.sandbox.output("snapshot", "create", "--wait")
            self.sandbox.output("namespace", "move", "default/pay")
            for _ in range(4):
                time.sleep(random.uniform(1, 4))
                until("a member is killed", kill)
            outcomes = dict(zip(deadlines, outcomes))
        until("all are booked", lambda: not self.sandbox.json("entity", "shards", "pay")["messages"])
        until("all have ended", lambda: not self.invocations("running"))
        self.assertEqual(set(outcomes.values()), {"approved", "recalled"})
        approved = {f"{name}-books": 1 for name, outcome in outcomes.items() if outcome == "approved"}
        recalled = {name: 1 for name, outcome in outcomes.items() if outcome == "recalled"}
        self.assertEqual((self.effects("book"), self.effects("recall")), (approved, recalled))

        # The copy has forgotten most requests. Their callers repeat them in another order.
        self.sandbox.output("restore", "--namespace", "default/pay", "--as", "default/copy")
        with ThreadPoolExecutor(50) as callers:
            list(callers.map(lambda name: race(name, "copy"), reversed(deadlines)))
        payees = {f"{name}-{payee}": 1 for name in deadlines for payee in ("ann", "bob", "eve")}
        self.assertEqual(self.effects("pay"), payees)
        self.assertGreater(len(self.query("SELECT key FROM attempts WHERE what = 'pay'")), len(payees))
        self.assertEqual(set(self.effects("book").values()) | set(self.effects("audit").values()), {1})


if __name__ == "__main__":
    unittest.main()
