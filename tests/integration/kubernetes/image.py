"""Builds a container image from this machine's programs, so that the tests need no registry."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

REPOSITORY, TAG = "localhost/holdfast", "test"
IMAGE = f"{REPOSITORY}:{TAG}"
SHELL_TOOLS = """
    sh bash awk sed grep tar base64 cat chmod cp cut date dd echo env false flock head id ls mkdir mkfifo
    mktemp mv printf rm rmdir seq sleep sort stat sync tail tee test timeout touch tr true wc
"""
# Like `pause`, it collects orphans and ends on SIGTERM.
SANDBOX = "trap exit TERM; sleep infinity & wait"
PROGRAMS = [*SHELL_TOOLS.split(), "redis-server", "redis-cli"]


def build(directory: Path, holdfast: Path | None) -> Path:
    """Returns an archive in the format of `docker save`. The image also serves as the Pods' sandbox."""
    root = directory / "root"
    for name in ["bin", "etc", "tmp"]:
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    programs = {name: Path(shutil.which(name) or name) for name in PROGRAMS}
    if holdfast:
        programs["holdfast"] = holdfast
    for name, path in programs.items():
        shutil.copy(path, root / "bin" / name)
    shutil.copy(Path(__file__).resolve().parents[3] / "docker/bootstrap.sh", root / "bin")
    if holdfast and shutil.which("strip"):
        subprocess.run(["strip", root / "bin/holdfast"], check=True)
    linked = subprocess.run(["ldd", *programs.values()], capture_output=True, text=True).stdout
    for library in {Path(path) for path in re.findall(r"(/\S+) \(0x", linked)}:
        copy = root / library.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)

    layer = directory / "layer.tar"
    subprocess.run(["tar", "--create", "--file", layer, "--directory", root, "."], check=True)
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["bash", "-c", SANDBOX]},
        "rootfs": {
            "type": "layers",
            "diff_ids": [f"sha256:{hashlib.sha256(layer.read_bytes()).hexdigest()}"],
        },
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": [layer.name]}]
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(directory / "image.tar", "w") as archive:
        for name in ["manifest.json", "config.json", layer.name]:
            archive.add(directory / name, name)
    return directory / "image.tar"
