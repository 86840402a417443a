"""The command line. Exit status 1 means that a promise was broken, or that the run could not finish."""

from __future__ import annotations

import argparse
import os
import random
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from tests.integration.databases import DATABASES
from tests.integration.failover import bench, chaos
from tests.integration.failover.hosts import Network, log


def parse_arguments() -> argparse.Namespace:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--holdfast", type=Path, required=True, help="the binary under test")
    common.add_argument("--keep", action="store_true", help="keep the history and logs after a success too")
    parser = argparse.ArgumentParser(prog="jepsen/run-failover")
    commands = parser.add_subparsers(dest="command", required=True)
    test = commands.add_parser("chaos", parents=[common], help="inject faults and look for lost writes")
    test.add_argument("recipe", choices=DATABASES)
    test.add_argument("--failovers", type=int, default=100, help="run until this many (default: 100)")
    test.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="selects the faults")
    test.add_argument("--fault", action="append", choices=chaos.SCENARIOS, help="only this one; repeatable")
    measure = commands.add_parser("bench", parents=[common], help="print benchmark samples as JSON")
    measure.add_argument("--rounds", type=int, default=3)
    measure.add_argument("--etcd", default="etcd", help="the store for Patroni")
    parts = (*bench.PARTS, *bench.DATABASE_PARTS, *bench.BACKUP_PARTS, bench.ENCRYPTION_PART)
    measure.add_argument("--only", action="append", choices=parts, help="only this part; repeatable")
    return parser.parse_args()


def main() -> int:
    options = parse_arguments()
    if os.getppid() != 1:
        sys.exit("start this program with jepsen/run-failover, which isolates it from the machine")
    directory = Path(tempfile.mkdtemp(prefix="holdfast-failover-"))
    # The databases run as other users, and the binary must not change during the run.
    directory.chmod(0o755)
    binary = Path(shutil.copy(options.holdfast, directory / "holdfast"))
    log(f"history and logs are in {directory}")
    try:
        with Network(directory) as network:
            if options.command == "bench":
                bench.run(network, binary, options.etcd, options.rounds, options.only or list(bench.PARTS))
            else:
                database = DATABASES[options.recipe]
                chaos.run(network, binary, database, options.failovers, options.seed, options.fault)
    except (Exception, KeyboardInterrupt):
        traceback.print_exc()
        log(f"FAILED; history and logs are kept in {directory}")
        return 1
    finally:
        binary.unlink()
    if not options.keep:
        shutil.rmtree(directory)
    return 0


sys.exit(main())
