"""What a node of the recipe `redis-cluster` concludes from the output of CLUSTER NODES."""

import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "recipes/redis-cluster/majority.sh"


def decide(shards, own, down):
    """`shards` has the hosts of each primary and its replicas, as in "ab".

    A node is named by its shard and its host, as in "0a".
    """
    nodes, hosts = [], []
    for shard, members in enumerate(shards):
        for host in members:
            name, address = f"{shard}{host}", f"127.0.0.1:{7000 + len(nodes)}"
            is_primary = host == members[0]
            flags = ["myself"] * (name == own) + ["master" if is_primary else "slave"]
            flags += ["fail?"] * (host in down)
            upstream, slots = ("-", f" {shard}") if is_primary else (f"{shard}{members[0]}", "")
            nodes.append(f"{name} {address}@1 {','.join(flags)} {upstream} 0 0 1 connected{slots}\n")
            hosts.append(f"{address} {host}\n")
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(hosts)
        file.flush()
        command = ["sh", "-c", '. "$0" && decide_majority "$1"', SCRIPT, file.name]
        result = subprocess.run(command, input="".join(nodes), capture_output=True, text=True, check=True)
    return result.stdout.strip()


class MajorityTest(unittest.TestCase):
    def test_replica_takes_over_only_if_redis_cannot_elect_it(self):
        self.assertEqual(decide(["ab", "ac", "bc"], "0b", down="a"), "orphaned")
        self.assertEqual(decide(["ab", "ca", "bc"], "0b", down="a"), "")

    def test_side_with_most_primaries_stops_if_it_has_few_hosts(self):
        self.assertEqual(decide(["ab", "ac", "bc"], "0a", down="bc"), "isolated")
        self.assertEqual(decide(["ab", "ac", "bc"], "0a", down="b"), "")

    def test_replica_that_is_cut_off_does_not_take_over(self):
        self.assertEqual(decide(["ab", "ac", "bc"], "0b", down="ac"), "")

    def test_neither_half_acts(self):
        self.assertEqual(decide(["ab", "ab", "ba"], "0b", down="a"), "")
        self.assertEqual(decide(["ab", "ab", "ba"], "0a", down="b"), "")

    def test_primary_without_a_replica_has_no_rival(self):
        self.assertEqual(decide(["a", "b", "c"], "0a", down="bc"), "")
