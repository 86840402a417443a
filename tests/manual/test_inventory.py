"""Every demo and example that the manual names, and every file in examples/, is run by a suite."""

import re
import unittest
from pathlib import Path

from tests.compat.harness import output
from tests.suites import SUITES

ROOT = Path(__file__).resolve().parents[2]
E2E = "tests/e2e/tests/e2e"
RECIPES = "tests/integration/recipes"
POSTGRES_FIXTURES = f"{RECIPES}/elected.py {RECIPES}/administration.py"
DEMOS = "tests/integration/demos/test_examples.py"
SHOP = "tests/integration/drivers/test_shop.py"
OPERATOR = "tests/integration/kubernetes/test_operator.py"
SDK = "clients/python/tests/test_entity.py"

# Each test that runs examples, as FILE::FUNCTION and the other files through which it reaches them. The
# examples' paths start after `examples/`.
RUNS = {
    "crates/agent/tests/it/drivers.rs::example_driver_conforms": ["driver.rs"],
    f"{SHOP}::test_a_release_and_a_rotation_fail_no_request_and_a_lost_host_loses_no_order": [
        "shop/Dockerfile",
        "shop/db.toml",
        "shop/shop.py",
        "shop/shop.yaml",
    ],
    f"{DEMOS}::test_artifacts": ["services/artifacts.toml"],
    f"{DEMOS}::test_cart": ["services/cart.toml"],
    f"{DEMOS}::test_entities": ["services/entities.toml", "entities/cart.py"],
    f"{DEMOS}::test_files_with_placeholders_are_accepted": [
        "services/components.toml",
        "services/every-field.toml",
        "services/worker.yaml",
    ],
    f"{DEMOS}::test_policy": ["policies/production.toml"],
    f"{DEMOS}::test_rust_client": ["cluster.rs"],
    f"{DEMOS}::test_web_in_toml": ["services/web.toml"],
    f"{DEMOS}::test_web_in_yaml": ["services/web.yaml"],
    f"{E2E}/canary.rs::canary_gets_its_share_until_it_is_promoted": ["hello.rs"],
    f"{E2E}/capacity.rs::example_adds_hosts_and_drains_them_before_it_removes_them": [
        "capacity/autoscale_hosts.py"
    ],
    f"{E2E}/demo.rs::demo_fails_no_request tests/e2e/src/demo.rs": ["services/hello.toml"],
    f"{E2E}/entity_commands.rs::scaling_and_updating_the_bank_fail_no_call": ["services/bank.toml"],
    f"{E2E}/entity_examples.rs::the_bank_loses_no_transfer_when_its_member_is_killed": ["entities/bank.rs"],
    f"{E2E}/entity_examples.rs::an_order_ships_only_if_it_is_approved_in_time": ["entities/order.rs"],
    f"{E2E}/entity_examples.rs::the_counter_keeps_its_state_across_a_graceful_stop": ["entities/counter.rs"],
    f"{E2E}/external.rs::external_controller_killed_at_each_step_acts_exactly_once": [
        "volumes.rs",
        "services/volumes.toml",
    ],
    f"{E2E}/services.rs::envoy_follows_endpoint_changes tests/e2e/src/daemon.rs": ["services/envoy.yaml"],
    f"{E2E}/site_commands.rs::example_is_updated_in_waves": ["services/sites.toml"],
    f"{OPERATOR}::test_a_tenant_stays_within_its_namespace_sites_and_allowances": [
        "services/pod-options.toml"
    ],
    f"{RECIPES}/test_mariadb.py::test_copies_have_large_rows_history_and_events": ["recipes/mariadb.toml"],
    f"{RECIPES}/test_postgres.py::test_diverged_primary_is_rewound {POSTGRES_FIXTURES}": [
        "recipes/postgres.toml"
    ],
    f"{RECIPES}/test_redis.py::test_shards_are_independent_and_backed_up_together": ["recipes/redis.toml"],
    f"{RECIPES}/test_redis_cluster.py::test_failover_planned_changes_and_backup": [
        "recipes/redis-cluster.toml"
    ],
    f"{RECIPES}/test_redis_sentinel.py::test_start_failover_and_backup": ["recipes/redis-sentinel.toml"],
    f"{SDK}::test_an_order_outlasts_its_member_and_is_undone_when_cancelled": ["entities/order.py"],
    f"{SDK}::test_no_call_fails_when_members_stop_or_die": ["entities/counter.py"],
}

# A Python or Rust definition: its first line, then the lines that are indented further or continue it.
DEFINITION = re.compile(
    r"^(?=( *)(?:pub |async )*(?:def|fn|impl \w+ for) (\w+)(.*\n(?:\1[ )].*\n|\n)*))", re.MULTILINE
)
CONSTANT = re.compile(r"^const (\w+)([^;]*)", re.MULTILINE)
COMMENT = re.compile(r'^ *(//|#).*|(?s:""".*?""")', re.MULTILINE)


def read(path):
    return (ROOT / path).read_text()


def files(*patterns):
    listed = output("git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard", *patterns)
    return [path for path in listed.splitlines() if (ROOT / path).exists()]


def manual():
    """Returns the text of the manual, without its links to other sites."""
    pages = files("*.md", "examples", "clients")
    return re.sub(r"https?://\S+", "", "\n".join(map(read, pages)))


def reachable_code(test, paths):
    """Returns the code of a test, and of all definitions in these files that it uses, however indirectly."""
    definitions = {}
    for path in paths:
        source = COMMENT.sub("", read(path))
        for *_, name, code in DEFINITION.findall(source) + CONSTANT.findall(source):
            definitions[name] = definitions.get(name, "") + code
    reached, pending = "", [test, "setUp"]
    while pending:
        code = definitions.pop(pending.pop(), "")
        reached += code
        pending += re.findall(r"\w+", code)
    return reached


def is_in_a_suite(path, test):
    file = Path(path)
    if file.suffix == ".rs":
        is_test = re.search(rf"#\[(tokio::)?test\b.*\n(async )?fn {test}\(", read(file))
        return is_test and f"\nmod {file.stem};" in read(file.with_name("main.rs"))
    if f"def {test}(" not in read(file) or not test.startswith("test_"):
        return False
    if path == SDK:
        return f'"{file.name}"' in reachable_code("python_client_works", [f"{E2E}/clients.rs"])
    module = ".".join(file.with_suffix("").parts)
    return any(module in suite.modules() for suite in SUITES.values())


def spellings(example):
    """Returns the ways in which a test names an example: as a file, a built program or a recipe."""
    path = Path(example)
    if path.suffix == ".rs":
        return [f'example-{path.stem}"', f'examples/{path.stem}"']
    return [f'built_in("{path.stem}"'] if path.parent.name == "recipes" else [f'{path.name}"']


class InventoryTest(unittest.TestCase):
    def test_every_demo_is_in_the_suite(self):
        makefile = read("Makefile")
        targets = set(re.findall(r"^(demo[\w-]*):", makefile, re.MULTILINE))
        named = set(re.findall(r"\bmake (demo[\w-]*)", manual()))
        self.assertEqual(named - targets, set(), "the manual names these, but the Makefile lacks them")
        suite = SUITES["demos"].command.split()
        self.assertEqual(targets - set(suite), set(), "add these to the suite `demos` in tests/suites.py")

    def test_every_example_has_a_test(self):
        text = manual()
        named = set(re.findall(r"\bexamples/([\w/-]+\.\w+)", text))
        named |= {f"{name}.rs" for name in re.findall(r"--example[ =]([\w-]+)", text)}
        present = {path.partition("examples/")[2] for path in files("examples", "*/examples/*")}
        self.assertEqual(named - present, set(), "the manual names these, but they do not exist")
        named |= {path.removeprefix("examples/") for path in files("examples", ":!examples/Cargo.toml")}
        listed = {example for examples in RUNS.values() for example in examples}
        self.assertEqual(named - listed, set(), f"run these in {DEMOS}, and add them to RUNS")

    def test_each_test_is_in_a_suite_and_uses_its_examples(self):
        for entry, examples in RUNS.items():
            with self.subTest(entry):
                path, test, *other_paths = entry.replace("::", " ").split()
                self.assertTrue(is_in_a_suite(path, test), "no suite has this test")
                code = reachable_code(test, [path, *other_paths])
                unused = [name for name in examples if not any(text in code for text in spellings(name))]
                self.assertEqual(unused, [], "the test does not use these")
