#!/usr/bin/env python3
"""Runs this directory's tests in namespaces of their own: run.py [MODULE[.CLASS[.TEST]]...]"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent / name) for name in [".", "kubernetes", "recipes", "../compat"]]
import clusters  # noqa: E402
import hosts  # noqa: E402
import isolation  # noqa: E402

if "HOLDFAST_TEST_ISOLATED" in os.environ:
    sys.exit(subprocess.call([sys.executable, "-m", "unittest", "--verbose", *sys.argv[1:]]))
os.environ.setdefault("HOLDFAST_TEST_DEADLINE", "240")
runs = [names.split(",") for names in sys.argv[1:]]
programs = clusters.PROGRAMS + hosts.PROGRAMS
sys.exit(isolation.run_suite(Path(__file__).resolve(), runs, programs, "kubernetes docker"))
