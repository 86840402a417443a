#!/usr/bin/env python3
"""Runs this directory's tests in namespaces of their own: run.py [MODULE[.CLASS[.TEST]]...]"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent / name) for name in [".", "../compat"]]
import isolation  # noqa: E402

PROGRAMS = ["mmdebstrap", "dpkg-shlibdeps", "ip", "setpriv"]

if "HOLDFAST_TEST_ISOLATED" in os.environ:
    sys.exit(subprocess.call([sys.executable, "-m", "unittest", "--verbose", *sys.argv[1:]]))
if not isolation.obstacle(PROGRAMS, "systemd"):
    os.environ["HOLDFAST_TEST_ROOT"] = subprocess.check_output([HERE / "build-root.sh"], text=True).strip()
os.environ.setdefault("HOLDFAST_TEST_DEADLINE", "240")
runs = [names.split(",") for names in sys.argv[1:]]
sys.exit(isolation.run_suite(Path(__file__).resolve(), runs, PROGRAMS, "systemd"))
