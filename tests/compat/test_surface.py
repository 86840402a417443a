"""Every released name still exists. Additions are allowed, and text meant for people is not compared."""

import json
import re
import unittest

from tests.compat import surface
from tests.compat.applications import Hosts
from tests.compat.feature_tour import UNSAMPLED_METRICS, FeatureTour
from tests.compat.harness import GOLDEN, HERE, Sandbox, binary, differences, golden
from tests.compat.operations_tour import OperationsTour
from tests.compat.surface import RELEASES
from tests.compat.tour import RARE_METRICS, Tour


def golden_lines(name, prefixes=""):
    """Returns the lines of all releases that have the file."""
    text = "".join(path.read_text() for path in GOLDEN.glob(f"*/{name}"))
    lines = sorted({line for line in text.splitlines() if line.startswith(prefixes)})
    assert lines, f"{name} has no {prefixes} lines"
    return lines


def golden_commands():
    return [item for release in RELEASES for item in golden(f"{release}/command-line.json").items()]


def with_member_defaults(stored):
    """A new entity application has a longer `stop_grace`, and is ready only once it listens."""
    for service in stored.values():
        spec = service.get("spec", {})
        if spec.get("entities") and not spec["external"]:
            launch = spec["launch"]
            launch["stop_grace_ms"] = {10_000: 40_000}.get(launch["stop_grace_ms"], launch["stop_grace_ms"])
            launch["probe"] = launch["probe"] or {"ask": {"tcp": "entities"}}
    return stored


def stored_services(release):
    """Returns what a release stored for its files, but with today's default of no limit on restarts."""
    stored = with_member_defaults(golden(f"{release}/services.json"))
    for name, service in stored.items():
        if "spec" not in service:
            continue
        text = (GOLDEN / release / "services" / name).read_text()
        if not re.search(r"\bmax *[=:] *5\b", text[text.find("restart") :]):
            for spec in [service["spec"], *(part["spec"] for part in service["spec"].get("components", []))]:
                if spec["restarts"]["max"] == 5:
                    spec["restarts"]["max"] = 2**32 - 1
    return stored


class StaticTest(unittest.TestCase):
    maxDiff = None

    def test_protobuf_definitions(self):
        current = set(surface.protobuf(HERE.parents[1] / "proto"))
        self.assertEqual([line for line in golden_lines("protobuf.txt") if line not in current], [])

    def test_commands_flags_and_values_parse(self):
        lines = {"--version", "-V"}
        for command, released in golden_commands():
            lines.update(surface.invocations(command, released["arguments"]))
        lines = sorted(lines)
        with Sandbox() as sandbox:
            for invalid in ["unknown", "status --unknown", "status -o unknown", "snapshot show unknown"]:
                self.assertFalse(surface.parses(sandbox, invalid), "--help no longer validates arguments")
            results = surface.parallel(lambda line: surface.parses(sandbox, line), lines)
        self.assertEqual([line for line, parsed in zip(lines, results) if not parsed], [])

    def test_flag_variables(self):
        missing = []
        with Sandbox() as sandbox:
            for command, released in golden_commands():
                if not command:
                    inherited = released["variables"]
                if not command or released["variables"] != inherited:
                    current = surface.variables(sandbox.output(*command.split(), "--help"))
                    missing += [(command, name) for name in released["variables"] if name not in current]
        self.assertEqual(missing, [])

    def test_config_keys_and_their_variables(self):
        with Sandbox() as sandbox:
            surface.config_files(sandbox)
            settings = {}
            for release in RELEASES:
                released = golden(f"{release}/config.json")
                file = sandbox.write("holdfast.toml", surface.config_file(released))
                self.assertTrue(sandbox.json("config", "check", "--config", file)["valid"], release)
                settings.update(released)
            # An unknown variable is ignored, so these prove that they are read by being invalid.
            environment = {
                "HOLDFAST_" + key.upper().replace(".", "_"): json.dumps(value)
                for key, value in settings.items()
                if isinstance(value, (bool, int, float))
            }
            self.assertEqual(sandbox.run("config", "check", environment=environment).returncode, 0)
            results = surface.parallel(
                lambda name: sandbox.run("config", "check", environment={name: "word"}), environment
            )
            self.assertEqual(
                [name for name, result in zip(environment, results) if result.returncode != 2], []
            )

    def test_service_files_of_3b18888_mean_the_same(self):
        expected = stored_services("3b18888")
        # An intended change: a drain now ends once the instance is idle, so its default limit is longer.
        for name, service in expected.items():
            if not re.search(
                r"^ *drain *[=:]", (GOLDEN / "3b18888/services" / name).read_text(), re.MULTILINE
            ):
                self.assertEqual(service["spec"]["traffic"]["drain_ms"], 10_000)
                service["spec"]["traffic"]["drain_ms"] = 300_000
        with Sandbox() as sandbox:
            self.assertEqual(differences(expected, surface.service_files(sandbox, "3b18888")), [])

    def test_recipes_and_other_files_of_7c20a0b_mean_the_same(self):
        with Sandbox() as sandbox:
            actual = surface.service_files(sandbox, "7c20a0b")
        self.assertEqual(differences(stored_services("7c20a0b"), actual), [])

    def test_recipes_and_other_files_of_a3f745fc_mean_the_same(self):
        expected = with_member_defaults(golden("a3f745fc/services.json"))
        with Sandbox() as sandbox:
            built_in = surface.service_files(sandbox, "a3f745fc")
            exported = surface.exported_recipes(sandbox, "a3f745fc")
        with self.subTest("built in"):
            self.assertEqual(differences(surface.with_newer_recipes(expected, built_in), built_in), [])
        with self.subTest("exported"):
            self.assertIn("postgres.toml", exported)
            specs = {name: {"spec": expected[name]["spec"]} for name in exported}
            self.assertEqual(differences(specs, exported), [])

    def test_rare_metric_names(self):
        program = binary().read_bytes()
        names = RARE_METRICS + UNSAMPLED_METRICS
        self.assertEqual([name for name in names if name.encode() not in program], [])


class LiveTest(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        rpcs = [line.split()[1] for line in golden_lines("tour.txt", "served")]
        with Hosts() as sandbox:
            cls.observed = Tour(sandbox, golden_lines("tour.txt")).run(rpcs)

    def assert_observed(self, *prefixes):
        self.assertEqual(
            [line for line in golden_lines("tour.txt", prefixes) if line not in self.observed], []
        )

    def test_json_keys(self):
        self.assert_observed("json")

    def test_metrics(self):
        self.assert_observed("metric", "series")

    def test_http_routes(self):
        self.assert_observed("http")

    def test_rpcs_are_served(self):
        self.assert_observed("served")

    def test_instance_variables(self):
        self.assert_observed("instance")


class FeatureTest(unittest.TestCase):
    maxDiff = None

    def assert_tour(self, tour, file):
        expected = golden_lines(file)
        with Hosts() as sandbox:
            observed = tour(sandbox, expected).run()
        self.assertEqual([line for line in expected if line not in observed], [])

    def test_json_keys_metrics_routes_and_variables_of_7c20a0b(self):
        self.assert_tour(FeatureTour, "feature-tour.txt")

    def test_json_keys_metrics_routes_and_variables_of_a3f745fc(self):
        self.assert_tour(OperationsTour, "operations-tour.txt")
