"""Leaves invocations of the released durable handlers unfinished, and checks that a later build resumes them.

Each order takes stock, is charged and labelled, sleeps, and ships. Its effects outside Holdfast are lines
`ENTITY REQUEST-ID EFFECT` in a file, so a repeated effect and a changed idempotency key both show.
"""

import json
import signal

from tests.compat import applications
from tests.compat.cluster_fixture import DAY, stable
from tests.compat.harness import differences, until

# In seconds. The partition clock stops while a cluster is down, so these sleeps do not age in a fixture.
SHORT_SLEEP = 15
LONG_SLEEP = 45
ENDLESS_SLEEP = 3650 * DAY

# The method and the argument of each order, named after the state in which `Shop.suspend` leaves it.
ORDERS = {
    "done": ("place", {}),
    "parked": ("place", {"fault": "fail"}),
    "endless": ("place", {"seconds": ENDLESS_SLEEP}),
    "cancelled": ("place", {"seconds": ENDLESS_SLEEP}),
    "sleeping": ("place", {"seconds": LONG_SLEEP}),
    "called": ("place", {"seconds": LONG_SLEEP}),
    "retried": ("place", {"seconds": LONG_SLEEP, "fault": "flaky"}),
    "plain": ("place_plain", {"seconds": LONG_SLEEP}),
    "waiting": ("delegate", {"seconds": LONG_SLEEP}),
    "interrupted": ("place", {"fault": "hang"}),
    "overdue": ("place", {"seconds": SHORT_SLEEP}),
    "pending": ("place", {}),
}
# The numbers that `entity result` prints for a request that has ended, and for a rejection.
REQUEST_DONE = 3
ERROR_REJECTED = 2
CANCELLED = ["endless", "cancelled"]
EFFECTS_OF_FAULTS = {"retried": ["timeout"], "interrupted": ["hang"]}


def performer(order):
    """Returns the ID of the entity that makes an order's steps."""
    return f"{order}-part" if ORDERS[order][0] == "delegate" else order


class Application:
    """An entity application whose members the test starts, and whose effects are lines in a file."""

    def __init__(self, sandbox, service, program=None):
        self.sandbox, self.service, self.program = sandbox, service, program
        self.effects_file = sandbox.dir / f"{service}.effects"

    def declare(self):
        applications.declare_application(
            self.sandbox, self.service, 'max_attempts = 2, request_retention = "7d"'
        )

    def start_member(self, *variables, host="127.0.0.1"):
        program = [f"SHOP_EFFECTS={self.effects_file}", *variables, *self.program]
        return applications.start_member(self.sandbox, program, self.service, host)

    def kill_member(self, member):
        member.stop(signal.SIGKILL)
        shards = ["entity", "shards", self.service]
        until("the member has left", lambda: not self.sandbox.json(*shards)["members"])

    def get(self, entity):
        return self.sandbox.json("entity", "get", self.service, entity)

    def effects(self):
        """Returns [entity, key, effect] for each line."""
        return [line.split() for line in self.effects_file.read_text().splitlines()]

    def contents(self):
        """Returns each entity's state, messages and journals, without what changes by itself."""
        listed = self.sandbox.json("entity", "list", self.service)["entities"]
        ignored = ["age_ms", "delay_ms", "shard"]
        return {each["entity"]: stable(self.get(each["entity"]), ignored) for each in listed}

    def result(self, entity, request_id):
        def ended():
            command = ["entity", "result", self.service, entity, request_id]
            result = json.loads(self.sandbox.run("-o", "json", *command).stdout or "{}")
            assert result.get("state") == REQUEST_DONE, (result, self.get(entity))
            return result

        return until(f"the request of {entity} of {self.service} has ended", ended)


class Shop(Application):
    """An application of released_durable.py or of its Rust twin."""

    def command(self, command, order, *arguments):
        return ["entity", *command.split(), self.service, f"order/{order}", *arguments]

    def call(self, order):
        method, purchase = ORDERS[order]
        return self.command("call", order, method, json.dumps(purchase), "--request-id", f"place-{order}")

    def cancel(self, order):
        self.sandbox.output(*self.command("cancel", order, "--request-id", f"place-{order}"))

    def sleep_left(self, order):
        """Returns seconds."""
        return self.get(f"order/{order}")["running"]["delay_ms"] / 1000

    def suspend(self, host="127.0.0.1"):
        """Takes each order of a new application to its state, and kills the member."""
        sandbox = self.sandbox
        member = self.start_member("SHOP_FAULTS=1", host=host)
        sandbox.output(*self.call("done"))
        caller = sandbox.spawn(f"{self.service}-caller", *self.call("called"))
        for order in ORDERS:
            if order not in ["done", "called", "pending"]:
                sandbox.output(*self.call(order), "--send")
        until(f"the orders of {self.service} are suspended", self.is_suspended)
        caller.stop(signal.SIGKILL)
        self.kill_member(member)
        assert self.get("order/overdue")["running"], "the machine is too slow"
        self.cancel("cancelled")
        sandbox.output(*self.call("pending"), "--send")

    def is_suspended(self):
        running = self.sandbox.json("entity", "invocations", self.service)["invocations"]
        asleep = {each["entity"] for each in running if each["delay_ms"] > 1000}
        expected = {f"order/{performer(order)}" for order in ORDERS if "seconds" in ORDERS[order][1]}
        assert expected <= asleep, f"{sorted(expected - asleep)} do not sleep"
        assert any(each["invocation"]["waiting"] for each in running), "no order waits for another"
        return self.get("order/parked")["parked"] and "hang" in [effect for *_, effect in self.effects()]

    def resume(self):
        """Starts a member without faults, and does what an operator would."""
        assert self.sleep_left("endless") > ENDLESS_SLEEP - DAY, "a sleep has been shortened"
        self.start_member()
        self.sandbox.output(*self.command("parked retry", "parked"))

    def outcome(self, order):
        return self.result(f"order/{order}", f"place-{order}")

    def assert_finished_once(self):
        """Waits for all orders after `resume`."""
        receipts = {order: self.outcome(order).get("response") for order in ORDERS if order not in CANCELLED}
        assert self.sleep_left("endless") > ENDLESS_SLEEP - DAY, "a sleep has ended early"
        self.cancel("endless")
        for order in CANCELLED:
            assert self.outcome(order)["error"]["kind"] == ERROR_REJECTED, order
        for order in ["done", "called"]:
            repeated = self.sandbox.json(*self.call(order))["response"]
            assert repeated == receipts[order], f"a repeated request has the response {repeated}"
        for order in ORDERS:
            self.assert_effects(order, receipts.get(order))
            self.assert_state(order)

    def assert_effects(self, order, receipt):
        entity = f"order/{performer(order)}"
        own = {number: line for number, line in enumerate(self.effects(), 1) if line[0] == entity}
        last = "refund" if order in CANCELLED else "ship"
        expected = sorted([*EFFECTS_OF_FAULTS.get(order, []), "charge", "label", last])
        assert sorted(effect for *_, effect in own.values()) == expected, (
            f"{entity} has had the effects {own}"
        )
        assert len({key for _, key, _ in own.values()}) == 1, f"the idempotency key has changed: {own}"
        if order not in CANCELLED:
            lines = {effect: number for number, (*_, effect) in own.items()}
            recorded = {"taken_before": 0, **{step: lines[step] for step in ["charge", "label", "ship"]}}
            assert receipt == recorded, f"{entity} has returned {receipt} instead of {recorded}"

    def assert_state(self, order):
        stock = f"stock/{performer(order)}"
        until(f"{stock} has its messages", lambda: not self.get(stock)["pending"])
        expected = {"taken": 1, "returned" if order in CANCELLED else "confirmed": 1}
        counts = {name: count for name, count in self.get(stock)["state"].items() if count}
        assert counts == expected, f"{stock} has {counts}"
        if order not in CANCELLED:
            expected = {"state": {"shipped": 1}, "running": None, "parked": []}
            found = differences(expected, self.get(f"order/{performer(order)}"))
            assert not found, f"{order}: {found}"
