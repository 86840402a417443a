"""Programs written against the released client libraries still run."""

import subprocess
import unittest

from tests.compat import applications
from tests.compat.applications import built_program, python_program, run_entities
from tests.compat.harness import DEADLINE, HERE, RELEASE, Sandbox, binary, until
from tests.compat.invocations import Shop
from tests.compat.workflows import Office


def programs_with_each_sdk(name):
    """Returns the commands of a released program in Rust, and in Python with the released SDK and today's."""
    python = {f"python-{sdk}": python_program(name, sdk, binary()) for sdk in [RELEASE, "current"]}
    return {"rust": [built_program(f"released-{name}")], **python}


class ReleasedClientTest(unittest.TestCase):
    def test_program_runs(self):
        program = built_program("released-client")
        with Sandbox() as sandbox:
            sandbox.cluster(1, 2)
            result = subprocess.run(
                [program, sandbox.endpoints], capture_output=True, text=True, timeout=DEADLINE
            )
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(sandbox.json("job", "show", "team-a/queue", 1)["state"], "done")


class ReleasedEntitiesTest(unittest.TestCase):
    maxDiff = None

    def test_python_sdk_keeps_its_names_and_parameters(self):
        def api(sdk):
            command = [applications.grpc_python(), HERE / "python_api.py"]
            environment = {"PYTHONPATH": applications.python_sdk(sdk)}
            return set(subprocess.check_output(command, env=environment, text=True).splitlines())

        released = api(RELEASE)
        self.assertIn("holdfast.entity.Context.set_timer takes delay at position 2", released)
        self.assertIn("holdfast.entity.Context.sleep takes seconds at position 1", released)
        self.assertEqual(sorted(released - api("current")), [])

    def test_programs_call_each_other(self):
        programs = programs_with_each_sdk("entities")
        names = list(programs)
        with Sandbox() as sandbox:
            sandbox.cluster(1, 1)
            for name in names:
                applications.declare_application(sandbox, name)
            members = [applications.start_member(sandbox, programs[name], name) for name in names]
            for member, caller in zip(names, names[1:] + names[:1]):
                run_entities(sandbox, programs[caller], member, "test")
                run_entities(sandbox, programs[caller], member, "call")
            for name in names:
                self.assert_effects(sandbox, name)
            self.assertEqual([member.stop() for member in members], [0] * len(members))

    def assert_effects(self, sandbox, service):
        def get(entity):
            return sandbox.json("entity", "get", service, entity)

        def delivered():
            listed = sandbox.json("entity", "list", service)["entities"]
            pending = {entity["entity"]: entity["pending"] for entity in listed if entity["pending"]}
            assert pending == {"account/carol": 2}, pending
            return True

        until(f"only the distant messages of {service} are pending", delivered)
        expected = {"alice": 70, "bob": 30, "carol": 10, "dave": 6, "erin": 1}
        self.assertEqual({name: applications.balance(sandbox, service, name) for name in expected}, expected)
        self.assertEqual([message["timer"] for message in get("account/carol")["messages"]], ["", "late"])
        self.assertEqual(
            get("branch/singleton")["state"],
            {"failed": ["account/erin"], "terminated": ["account/erin", "account/frank"]},
        )


class ReleasedDurableTest(unittest.TestCase):
    def test_programs_call_each_other(self):
        programs = programs_with_each_sdk("durable")
        names = list(programs)
        with Sandbox() as sandbox:
            sandbox.cluster(1, 1)
            for name in names:
                Shop(sandbox, name, programs[name]).declare()
            members = [Shop(sandbox, name, programs[name]).start_member() for name in names]
            for member, caller in zip(names, names[1:] + names[:1]):
                effects = f"SHOP_EFFECTS={sandbox.dir}/test-kit.effects"
                run_entities(sandbox, [effects, *programs[caller]], member, "test")
                run_entities(sandbox, programs[caller], member, "call")
            self.assertEqual([member.stop() for member in members], [0] * len(members))


class ReleasedWorkflowsTest(unittest.TestCase):
    def test_current_sdk_takes_over_from_the_released_one(self):
        released, current = (python_program("workflows", sdk, binary()) for sdk in [RELEASE, "current"])
        with Sandbox() as sandbox:
            sandbox.cluster(1, 1)
            for program in [released, current]:
                run_entities(sandbox, [f"SHOP_EFFECTS={sandbox.dir}/test-kit.effects", *program], "", "test")
            office = Office(sandbox, "office", released)
            office.declare()
            office.suspend()
            office.program = current
            office.resume()
            office.assert_finished_once()
