"""Every released name still exists. Additions are allowed, and text meant for people is not compared."""

import re
import unittest

import surface
from harness import GOLDEN, HERE, Sandbox, binary, differences, golden
from tour import RARE_METRICS, Tour


def golden_lines(name, prefixes=""):
    lines = [line for line in (GOLDEN / name).read_text().splitlines() if line.startswith(prefixes)]
    assert lines, f"{name} has no {prefixes} lines"
    return lines


class StaticTest(unittest.TestCase):
    maxDiff = None

    def test_protobuf_definitions(self):
        current = set(surface.protobuf(HERE.parents[1] / "proto"))
        self.assertEqual([line for line in golden_lines("protobuf.txt") if line not in current], [])

    def test_commands_flags_and_values_parse(self):
        commands = golden("command-line.json")
        lines = [line for name in commands for line in surface.invocations(name, commands[name]["arguments"])]
        lines += ["--version", "-V"]
        with Sandbox() as sandbox:
            for invalid in ["unknown", "status --unknown", "status -o unknown", "nodes drain unknown"]:
                self.assertFalse(surface.parses(sandbox, invalid), "--help no longer validates arguments")
            results = surface.parallel(lambda line: surface.parses(sandbox, line), lines)
        self.assertEqual([line for line, parsed in zip(lines, results) if not parsed], [])

    def test_flag_variables(self):
        missing = []
        with Sandbox() as sandbox:
            for command, released in golden("command-line.json").items():
                if not command or released["variables"] != ["HOLDFAST_ENDPOINTS"]:
                    current = surface.variables(sandbox.output(*command.split(), "--help"))
                    missing += [(command, name) for name in released["variables"] if name not in current]
        self.assertEqual(missing, [])

    def test_config_keys_and_their_variables(self):
        settings = golden("config.json")
        with Sandbox() as sandbox:
            file = sandbox.write("holdfast.toml", surface.config_file(settings))
            self.assertTrue(sandbox.json("config", "check", "--config", file)["valid"])
            # An unknown variable is ignored, so these prove that they are read by being invalid.
            numeric = [key for key, value in settings.items() if isinstance(value, int)]
            environment = {"HOLDFAST_" + key.upper().replace(".", "_"): str(settings[key]) for key in numeric}
            self.assertEqual(sandbox.run("config", "check", environment=environment).returncode, 0)
            results = surface.parallel(
                lambda name: sandbox.run("config", "check", environment={name: "word"}), environment
            )
            self.assertEqual(
                [name for name, result in zip(environment, results) if result.returncode != 2], []
            )

    def test_service_files_mean_the_same(self):
        expected = golden("services.json")
        # The one intended change: a drain now ends once the instance is idle, so its default limit is longer.
        for name, service in expected.items():
            if not re.search(r"^ *drain *[=:]", (GOLDEN / "services" / name).read_text(), re.MULTILINE):
                self.assertEqual(service["spec"]["traffic"]["drain_ms"], 10_000)
                service["spec"]["traffic"]["drain_ms"] = 300_000
        with Sandbox() as sandbox:
            self.assertEqual(differences(expected, surface.service_files(sandbox)), [])

    def test_rare_metric_names(self):
        program = binary().read_bytes()
        self.assertEqual([name for name in RARE_METRICS if name.encode() not in program], [])


class LiveTest(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        rpcs = [line.split()[1] for line in golden_lines("tour.txt", "served")]
        with Sandbox() as sandbox:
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
