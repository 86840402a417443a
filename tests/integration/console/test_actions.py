"""Runs every action twice, by its button and by the command that it shows, and checks its effect."""

from __future__ import annotations

from tests.compat.harness import until
from tests.integration.console.browser import ENTER, TAB
from tests.integration.console.console import ConsoleTest
from tests.integration.console.scene import OPEN, redis, sleeper
from tests.integration.recipes.deployment import edit, members

WAVES = 'update.waves = ["1 instance", "approve", "rest"]'
MAX_TAB_STOPS = 40


class Actions:
    """The tests. A subclass decides how a confirmation is carried out."""

    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(3, 2, *OPEN)
        cls.cluster.output("namespaces", "create", "shop")
        for site in ["east", "west"]:
            cls.cluster.output("site", "add", site)
            cls.cluster.add_host(f"{site}-1", f"--site={site}")

    def deploy(self, name: str, *lines: str) -> str:
        """Starts a service outside the default namespace, so that a command has to name its namespace."""
        text = sleeper(name, 'namespace = "shop"', 'environment.RELEASE = "one"', *lines)
        self.cluster.apply(text, "--wait")
        self.addCleanup(self.cluster.output, "service", "delete", f"shop/{name}", "--yes", "--wait")
        return text

    def open_plan(self, name: str) -> None:
        self.cluster.apply(edit(self.deploy(name, WAVES), "one", "two"))
        self.cluster.await_approval(f"shop/{name}")
        self.open("/changes")
        self.browser.follow(f"a[href='/console/changes/shop/{name}/1']")

    def await_plans(self, name: str, *states: str) -> None:
        def has_states() -> bool:
            self.assertEqual(tuple(plan["state"] for plan in self.cluster.plans(f"shop/{name}")), states)
            return True

        until(f"the plans are {states}", has_states, 60)

    def releases(self, name: str) -> list[str]:
        """The release of each running instance."""
        self.cluster.settle(f"shop/{name}")
        versions = self.cluster.json("service", "history", f"shop/{name}")["versions"]
        releases = {one["number"]: one["spec"]["launch"]["environment"]["RELEASE"] for one in versions}
        return [releases[instance["version"]] for instance in self.cluster.ready(f"shop/{name}")]

    def run_action(self, label: str, selector: str = "a.action") -> None:
        self.browser.follow(selector, label)
        self.confirm()

    def confirm(self) -> None:
        """Cancels the open confirmation, which must change nothing, and then carries it out."""
        url, audited = self.browser.url, self.cluster.json("audit")["entries"]
        self.check_page()
        self.browser.follow("#cancel")
        self.assertEqual((self.browser.status, self.browser.select("#done, #confirm")), (200, []))
        self.assertEqual(self.cluster.json("audit")["entries"], audited)
        self.browser.open(url)
        self.carry_out()
        until("the action is audited", lambda: self.cluster.json("audit")["entries"] != audited, 30)

    def test_take_a_snapshot(self) -> None:
        self.open("/snapshots")
        self.run_action("Take a snapshot")
        sets = until("a set is published", lambda: self.cluster.json("snapshot", "list")["sets"])
        self.assertEqual(len(sets), 1)
        self.open(f"/snapshots/sets/{sets[0]['id']}")
        self.browser.follow("a.action", "Verify")
        self.assertRegex(self.carry_out(), "3 of 3 partitions (passed|opened and compared)")

    def test_split_move_and_merge(self) -> None:
        def move(form: str, **fields: object) -> dict:
            known = self.cluster.json("partition", "moves")["moves"]
            self.open("/cluster/moves")
            for name, value in fields.items():
                self.browser.fill(f"#{form} [name={name}]", str(value))
            self.run_action("", f"#{form} button")

            def ended() -> dict:
                [entry] = self.cluster.json("partition", "moves")["moves"][len(known) :]
                self.assertEqual(entry["state"], "done")
                return entry

            return until("the move is done", ended, 60)

        added = move("split", partition=1)["target"]
        self.cluster.output("namespace", "create", "moved")
        alone = move("namespace", name="moved")["target"]
        move("merge", partition=alone, into=2)
        move("merge", partition=added, into=1)
        # The other tests expect the original partitions.
        until(
            "two partitions are removed",
            lambda: len(self.cluster.json("partition", "list")["partitions"]) == 3,
            60,
        )

    def test_turn_automatic_splits_and_merges_on_and_off(self) -> None:
        for setting in ["on", "off"]:
            self.open("/cluster/moves")
            self.run_action(f"Turn {setting}")
            self.assertEqual(self.cluster.json("partition", "auto")["enabled"], setting == "on")

    def test_scale(self) -> None:
        self.deploy("scaled")
        self.open("/services/shop/scaled")
        self.browser.follow("a.action", "Scale")
        self.browser.fill("[name=instances]", "3")
        self.run_action("Continue", "button")
        until("three instances are ready", lambda: len(self.cluster.ready("shop/scaled")) == 3)
        self.open("/services/shop/scaled/scale")
        self.run_action("Remove the override", "a")
        until("two instances are ready", lambda: len(self.cluster.ready("shop/scaled")) == 2)

    def test_restart_pause_and_resume(self) -> None:
        self.deploy("cycled")

        def starts() -> set[tuple[int, int]]:
            return {
                (instance["id"], instance["incarnation"]) for instance in self.cluster.ready("shop/cycled")
            }

        before = starts()
        self.open("/services/shop/cycled")
        self.run_action("Restart")
        until("both instances have restarted", lambda: len(starts() - before) == 2)
        self.cluster.settle("shop/cycled")
        for label, ready in [("Pause", 0), ("Resume", 2)]:
            self.open("/services/shop/cycled")
            self.run_action(label)
            until(f"{ready} instances are ready", lambda ready=ready: len(starts()) == ready)

    def test_roll_back(self) -> None:
        self.cluster.apply(edit(self.deploy("reverted"), "one", "two"), "--wait")
        self.assertEqual(self.releases("reverted"), ["two", "two"])
        self.open("/services/shop/reverted/versions")
        self.run_action("Roll back")
        until("the first release runs", lambda: self.releases("reverted") == ["one", "one"])

    def test_switch_over_and_add_a_shard(self) -> None:
        self.require("redis-server", "redis-cli")
        self.cluster.apply(redis("cache", 1, 2, 'namespace = "shop"'), "--wait")
        self.addCleanup(self.cluster.output, "service", "delete", "shop/cache", "--yes", "--wait")

        def groups() -> list[dict]:
            return self.cluster.json("service", "topology", "shop/cache")["groups"]

        def with_role(role: str) -> list[int]:
            return [member.id for member in members(groups()[0]) if member.role == role]

        replicas = until("there is a replica", lambda: with_role("replica"))
        self.open("/services/shop/cache")
        self.run_action("Switch over")
        until("the replica is the primary", lambda: with_role("primary") == replicas)
        self.open("/services/shop/cache/scale")
        self.browser.fill("[name=shards]", "2")
        self.run_action("Continue", "button")
        until("there are two shards", lambda: [len(group["members"]) for group in groups()] == [2, 2])

    def test_pause_resume_and_approve(self) -> None:
        self.open_plan("approved")
        for label, state in [("Pause", "paused"), ("Resume", "blocked"), ("Approve", "done")]:
            self.open("/changes/shop/approved/1")
            self.run_action(label)
            self.await_plans("approved", state)
        self.assertEqual(self.releases("approved"), ["two", "two"])

    def test_abort(self) -> None:
        self.open_plan("aborted")
        self.run_action("Abort")
        self.await_plans("aborted", "aborted", "done")
        self.assertEqual(self.releases("aborted"), ["one", "one"])

    def check_drain(self, kind: str, name: str) -> None:
        self.deploy(f"{kind}-drained")
        self.addCleanup(self.cluster.output, kind, "undrain", name)

        def instances() -> dict[str, int]:
            return {host["name"]: host["instances"] for host in self.cluster.json("host", "list")["hosts"]}

        until("both hosts have an instance", lambda: instances() == {"east-1": 1, "west-1": 1})
        self.open("/hosts")
        self.browser.follow("a[href*='/sites/']" if kind == "site" else "td a", name)
        self.run_action("Drain")
        until("the instance has moved", lambda: instances() == {"east-1": 2, "west-1": 0})

    def test_drain_a_host(self) -> None:
        self.check_drain("host", "west-1")

    def test_drain_a_site(self) -> None:
        self.check_drain("site", "west")

    def test_drain_a_node(self) -> None:
        self.open("/cluster")
        self.addCleanup(self.cluster.wait_replicated, 3)
        self.addCleanup(self.cluster.output, "nodes", "undrain", 3)
        self.run_action("Drain", "a.action[href*='/nodes/3/']")
        states = [node["state"] for node in self.cluster.json("nodes", "list")["nodes"]]
        self.assertEqual([state == "active" for state in states], [True, True, False], states)
        self.open("/cluster")
        self.browser.follow(".node-name a", "node-1")
        self.expect(self.cluster.controllers[0].peer, "partitions that it stores")


class ByCommand(Actions, ConsoleTest):
    def carry_out(self) -> str:
        [command] = self.commands("form pre.command")
        return self.cluster.output(*command)


class ByButton(Actions, ConsoleTest):
    def carry_out(self) -> str:
        self.browser.follow("#confirm")
        self.assertEqual(self.browser.status, 200, self.browser.text())
        return self.browser.text()

    def test_a_denial_by_the_guard_is_shown(self) -> None:
        self.deploy("frozen")
        self.cluster.output("guard", "freeze", "shop/frozen", "--reason=stocktaking")
        self.addCleanup(self.cluster.output, "guard", "unfreeze", "shop/frozen")
        self.open("/services/shop/frozen/scale?instances=1")
        self.browser.follow("#confirm")
        self.expect("The cluster refused the request", "denied by the guard", "stocktaking")
        self.assertEqual(self.cluster.status("shop/frozen")["instances"], 2)

    def tab_to(self, text: str) -> None:
        for _ in range(MAX_TAB_STOPS):
            self.browser.press(TAB)
            if self.browser.select(":focus:is(a, button)") == [text]:
                self.assertEqual(self.browser.select(":focus", "getComputedStyle(e).outlineStyle"), ["solid"])
                return
        self.fail(f"Tab does not reach {text!r} on {self.browser.url}")

    def activate(self, text: str) -> None:
        self.tab_to(text)
        with self.browser.navigation():
            self.browser.press(ENTER)

    def test_the_keyboard_is_enough(self) -> None:
        self.deploy("typed")
        self.open()
        self.activate("Services")
        self.activate("typed")
        self.activate("Scale")
        self.tab_to("Skip to content")
        # Tab selects the field's text, so the digit replaces it.
        with self.browser.navigation():
            self.browser.press(ENTER + TAB + "3" + ENTER)
        self.expect("Scale shop/typed to 3 instances?")
        self.activate("Scale")
        self.expect("The cluster accepted the request.", within="#done")
        until("three instances are ready", lambda: len(self.cluster.ready("shop/typed")) == 3)
