"""Leaves invocations of released_workflows.py waiting or parked, and checks that a later build resumes them.

Each expense is audited, waits for the signal `approval`, and is paid. Its effects outside Holdfast are lines
`ENTITY IDEMPOTENCY-KEY EFFECT` in a file.
"""

import json

from tests.compat.harness import until
from tests.compat.invocations import Application

# The argument of each expense, named after the state in which `Office.suspend` leaves it.
CLAIMS = {
    "done": {},
    "expired": {"deadline": 1},
    "waiting": {},
    "signalled": {},
    "parked": {"fault": "fail"},
    "interrupted": {"fault": "hang"},
    "early": {},
}


class Office(Application):
    """An application of released_workflows.py."""

    def command(self, command, expense, *arguments):
        return ["entity", *command.split(), self.service, f"expense/{expense}", *arguments]

    def submit(self, expense):
        arguments = ["submit", json.dumps(CLAIMS[expense]), "--request-id", "claim", "--send"]
        self.sandbox.output(*self.command("call", expense, *arguments))

    def approval(self, expense, approver):
        return self.command("signal", expense, "approval", json.dumps(approver), "--request-id", "claim")

    def approve(self, expense):
        self.sandbox.output(*self.approval(expense, f"{expense}'s manager"), "--signal-id", "first")

    def invocations(self, state):
        return self.sandbox.json("entity", "invocations", self.service, "--state", state)

    def contents(self):
        return {**super().contents(), "history": self.invocations("finished")}

    def suspend(self, host="127.0.0.1"):
        """Takes each expense of a new application to its state, and kills the member."""
        member = self.start_member("SHOP_FAULTS=1", host=host)
        for expense in CLAIMS:
            if expense != "early":
                self.submit(expense)
        for expense in ["done", "parked", "interrupted"]:
            self.approve(expense)
        for expense in ["done", "expired"]:
            self.result(f"expense/{expense}", "claim")
        until(f"the expenses of {self.service} are suspended", self.is_suspended)
        # The parked invocation blocks this message.
        self.sandbox.output(*self.command("call", "parked", "archive", "--send"))
        self.kill_member(member)
        self.submit("early")
        for expense in ["signalled", "early"]:
            self.approve(expense)

    def is_suspended(self):
        waiting = sorted(each["entity"] for each in self.invocations("waiting")["invocations"])
        assert waiting == ["expense/signalled", "expense/waiting"], f"{waiting} wait"
        return self.get("expense/parked")["parked"] and "hang" in [effect for *_, effect in self.effects()]

    def resume(self):
        """Starts a member without faults, and does what an operator and an approver would."""
        reused = self.sandbox.run(*self.approval("early", "an impostor"), "--signal-id", "first")
        assert reused.returncode == 1, f"the ID of a signal has been forgotten: {reused}"
        self.start_member()
        self.result("expense/signalled", "claim")
        progress = self.sandbox.run("entity", "invocations", self.service, "expense/waiting", "--journal")
        assert "awaiting approval" in progress.stdout, progress
        self.sandbox.output(*self.command("parked retry", "parked"))
        self.approve("waiting")

    def assert_finished_once(self):
        """Waits for all expenses after `resume`."""
        for expense in CLAIMS:
            entity = f"expense/{expense}"
            response = self.result(entity, "claim").get("response")
            expected = "expired" if expense == "expired" else f"approved by {expense}'s manager"
            assert response == expected, f"{entity} has returned {response}"
            self.assert_effects(expense)
        archived_as = until(
            "the message runs", lambda: self.get("expense/parked")["state"].get("archived_as")
        )
        assert archived_as == "approved by parked's manager", "a message has overtaken a parked invocation"

    def assert_effects(self, expense):
        lines = [(effect, key) for entity, key, effect in self.effects() if entity == f"expense/{expense}"]
        expected = {"expired": ["audit"], "interrupted": ["audit", "hang", "pay"]}
        effects = [effect for effect, _ in lines]
        assert effects == expected.get(expense, ["audit", "pay"]), f"{expense} has had the effects {lines}"
        keys = dict(lines)
        if "hang" in keys:
            assert keys["hang"] == keys["pay"], f"the idempotency key has changed: {lines}"
