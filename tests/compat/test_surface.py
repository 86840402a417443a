"""Every name of the previous release still exists. Text meant for people is not compared."""

import json
import unittest

from tests.compat import surface
from tests.compat.applications import ROOT, Hosts
from tests.compat.feature_tour import UNSAMPLED_METRICS, FeatureTour
from tests.compat.harness import RELEASE, Sandbox, binary, differences, golden
from tests.compat.operations_tour import OperationsTour
from tests.compat.surface import PINNED
from tests.compat.tour import Tour
from tests.compat.workload_tour import WorkloadTour


def golden_lines(name, prefixes=""):
    lines = [line for line in (PINNED / name).read_text().splitlines() if line.startswith(prefixes)]
    assert lines, f"{name} has no {prefixes} lines"
    return lines


def golden_commands():
    return golden(f"{RELEASE}/command-line.json").items()


class StaticTest(unittest.TestCase):
    maxDiff = None

    def test_protobuf_definitions(self):
        current = set(surface.protobuf(ROOT / "proto"))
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
            settings = golden(f"{RELEASE}/config.json")
            file = sandbox.write("holdfast.toml", surface.config_file(settings))
            self.assertTrue(sandbox.json("config", "check", "--config", file)["valid"])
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

    def test_service_files_and_recipes_mean_the_same(self):
        expected = golden(f"{RELEASE}/services.json")
        with Sandbox() as sandbox:
            built_in = surface.service_files(sandbox)
            exported = surface.exported_recipes(sandbox)
        with self.subTest("built in"):
            self.assertEqual(differences(surface.with_newer_recipes(expected, built_in), built_in), [])
        with self.subTest("exported"):
            self.assertIn("postgres.toml", exported)
            specs = {name: {"spec": expected[name]["spec"]} for name in exported}
            self.assertEqual(differences(specs, exported), [])

    def test_documented_metrics(self):
        """`make check` compares this page with the code."""
        current = surface.metrics((ROOT / "docs/reference/metrics.md").read_text())
        self.assertEqual([line for line in golden_lines("metrics.txt") if line not in current], [])

    def test_unsampled_metric_names(self):
        program = binary().read_bytes()
        self.assertEqual([name for name in UNSAMPLED_METRICS if name.encode() not in program], [])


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


class ToursTest(unittest.TestCase):
    """The JSON keys, metrics, routes and variables of the other tours."""

    maxDiff = None

    def assert_tour(self, tour, file):
        expected = golden_lines(file)
        with Hosts() as sandbox:
            observed = tour(sandbox, expected).run()
        self.assertEqual([line for line in expected if line not in observed], [])

    def test_features(self):
        self.assert_tour(FeatureTour, "feature-tour.txt")

    def test_operations(self):
        self.assert_tour(OperationsTour, "operations-tour.txt")

    def test_workloads(self):
        self.assert_tour(WorkloadTour, "workload-tour.txt")
