#!/usr/bin/env python3
"""Runs this directory's tests, or a command beside a Kubernetes cluster, in namespaces of their own.

    run.py [MODULE[.CLASS.TEST]...]            each argument, or each module, gets new namespaces
    run.py --with-cluster NODES COMMAND...     the command gets KUBECONFIG and HOLDFAST_TEST_IMAGE

HOLDFAST_BIN is added to the image. HOLDFAST_KEEP_LOGS names a directory for the logs.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent), str(HERE.parents[1] / "compat")]
import clusters  # noqa: E402
import image  # noqa: E402
import isolation  # noqa: E402


def run_isolated(arguments: list[str]) -> int:
    if arguments[0] != "--with-cluster":
        return subprocess.call([sys.executable, "-m", "unittest", "--verbose", *arguments])
    cluster = clusters.Machine({"east": int(arguments[1])}).clusters["east"]
    os.environ.update(KUBECONFIG=str(cluster.kubeconfig), HOLDFAST_TEST_IMAGE=image.IMAGE)
    return subprocess.call(arguments[2:])


def main(arguments: list[str]) -> int:
    if "HOLDFAST_TEST_ISOLATED" in os.environ:
        return run_isolated(arguments)
    runs = [arguments] if arguments[:1] == ["--with-cluster"] else [[name] for name in arguments]
    return isolation.run_suite(Path(__file__).resolve(), runs, clusters.PROGRAMS, "kubernetes")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
