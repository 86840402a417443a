"""PEP 517 backend: generates `holdfast.v1` from the repository's `proto/`, then runs setuptools.

Generated code needs a runtime at least as new as its generator, so the dependency bounds are read from the
generated files. An sdist ships both, and installs without `proto/` or a generator.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from setuptools import build_meta

PROJECT = Path(__file__).resolve().parent
STUBS = PROJECT / "holdfast" / "v1"
IS_SDIST = (PROJECT / "PKG-INFO").exists()

# An old generator gives wide runtime bounds, but has no wheels for newer Pythons.
GENERATOR = ["grpcio-tools==1.62.3; python_version < '3.13'", "grpcio-tools; python_version >= '3.13'"]
MIN_GRPCIO = "1.60"


def runtime_requirements() -> str:
    """Returns the requirements, one per line. All but msgspec are those of the generated code."""
    protobuf = re.search(r"Protobuf Python Version: ([\d.]+)", (STUBS / "cluster_pb2.py").read_text())
    if protobuf is None:
        raise RuntimeError(f"cannot find the protobuf version in {STUBS}; upgrade grpcio-tools")
    # Only grpcio-tools 1.63 and later emit a minimum grpcio version.
    grpcio = re.search(r"GRPC_GENERATED_VERSION = '(.+)'", (STUBS / "cluster_pb2_grpc.py").read_text())
    return f"grpcio>={grpcio[1] if grpcio else MIN_GRPCIO}\nprotobuf>={protobuf[1]}\nmsgspec>=0.19\n"


def _generate() -> None:
    if IS_SDIST:
        return
    import generate

    generate.generate()
    (STUBS / "requirements.txt").write_text(runtime_requirements())


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    return [] if IS_SDIST else GENERATOR


get_requires_for_build_sdist = get_requires_for_build_editable = get_requires_for_build_wheel


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    _generate()
    return build_meta.build_sdist(sdist_directory, config_settings)


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    _generate()
    return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)


def build_editable(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    _generate()
    return build_meta.build_editable(wheel_directory, config_settings, metadata_directory)
