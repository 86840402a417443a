"""Builds a container image from this machine's programs, so that the tests need no registry."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from pathlib import Path

REPOSITORY, TAG = "localhost/holdfast", "test"
IMAGE = f"{REPOSITORY}:{TAG}"
SHELL_TOOLS = """
    sh bash awk sed grep tar base64 cat chmod cp cut date dd echo env false flock head id ls mkdir mkfifo
    mktemp mv paste printf rm rmdir seq sleep sort stat sync tail tee test timeout touch tr true wc
"""
POSTGRES_TOOLS = (
    "basename cksum cmp df dirname du find gzip ln nproc od printenv readlink setsid truncate xargs"
)
MARIADB_PROGRAMS = (
    "mariadb mariadb-admin mariadb-backup mariadb-binlog mariadb-check mariadb-dump mariadb-install-db"
    " mariadb-upgrade"
)
MARIADB_OTHERS = [
    "/usr/bin/mbstream",
    "/usr/bin/my_print_defaults",
    "/usr/bin/resolveip",
    "/usr/sbin/mariadbd",
]
# Like `pause`, it collects orphans and ends on SIGTERM.
SANDBOX = "trap exit TERM; sleep infinity & wait"
PROGRAMS = [*SHELL_TOOLS.split(), "busybox", "redis-server", "redis-cli", "nutcracker"]


def copy_files(root: Path, programs: Sequence[str | Path], trees: Sequence[Path] = ()) -> None:
    """Copies programs to an image's `/bin`, directories to their own paths, and the libraries of both."""
    for name in ["bin", "etc", "tmp"]:
        (root / name).mkdir(parents=True, exist_ok=True)
    (root / "tmp").chmod(0o1777)
    linked = [Path(shutil.which(program) or program) for program in programs]
    for path in linked:
        shutil.copy(path, root / "bin")
    for tree in trees:
        ignored = shutil.ignore_patterns("*.a", "bitcode", "llvmjit*")
        copy = root / tree.relative_to("/")
        shutil.copytree(tree, copy, ignore=ignored, ignore_dangling_symlinks=True, dirs_exist_ok=True)
        linked += [*copy.rglob("*.so"), *copy.rglob("bin/*")]
    listed = subprocess.run(["ldd", *linked], capture_output=True, text=True).stdout
    for library in {Path(path) for path in re.findall(r"(/\S+) \(0x", listed)}:
        copy = root / library.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)


def copy_postgres(root: Path) -> Path:
    """Adds Debian's newest PostgreSQL as in the stock image, and returns the directory that has its `bin`."""
    programs = max(Path("/usr/lib/postgresql").iterdir())
    data = [
        Path("/usr/share/postgresql", programs.name),
        Path("/usr/share/zoneinfo"),
        Path("/usr/lib/locale"),
    ]
    copy_files(root, [*SHELL_TOOLS.split(), *POSTGRES_TOOLS.split()], [programs, *data])
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n")
    (root / "var/lib/postgresql/data").mkdir(parents=True)
    return programs


def copy_mariadb(root: Path) -> None:
    """Adds Debian's MariaDB. Its user has the ID that it has in the stock image."""
    clients = sorted(Path("/usr/bin").glob("mariadb*"))
    programs = [path for path in clients if path.name in MARIADB_PROGRAMS.split()]
    tools = [
        *SHELL_TOOLS.split(),
        *POSTGRES_TOOLS.split(),
        "expr",
        "hostname",
        "split",
        "uname",
        "chown",
        "getconf",
    ]
    copy_files(root, tools, [Path("/usr/share/mysql"), Path("/usr/lib/mysql")])
    for path in [*programs, *map(Path, MARIADB_OTHERS)]:
        copy_files(root, [path])
        (root / path.parent.relative_to("/")).mkdir(parents=True, exist_ok=True)
        (root / path.relative_to("/")).symlink_to(f"/bin/{path.name}")
    with (root / "etc/passwd").open("a") as passwd:
        passwd.write("mysql:x:999:999::/tmp:/bin/sh\n")


def build(directory: Path, holdfast: Path | None, databases: Sequence[str] = (), name: str = IMAGE) -> Path:
    """Returns an archive in the format of `docker save`. The image also serves as the Pods' sandbox."""
    root = directory / "root"
    copy_files(root, PROGRAMS)
    if "postgres" in databases:
        copy_postgres(root)
    if "mariadb" in databases:
        copy_mariadb(root)
    shutil.copy(Path(__file__).resolve().parents[3] / "docker/bootstrap.sh", root / "bin")
    if holdfast:
        (root / "etc/ssl/certs").mkdir(parents=True)
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/ssl/certs")
        copy_files(root, [holdfast])
        (root / "bin" / holdfast.name).rename(root / "bin/holdfast")
        if "entities" in databases:
            copy_files(root, [holdfast.with_name("example-counter")])
        if shutil.which("strip"):
            subprocess.run(["strip", root / "bin/holdfast"], check=True)

    layer = directory / "layer.tar"
    subprocess.run(["tar", "--create", "--file", layer, "--directory", root, "."], check=True)
    volumes = {"/var/lib/postgresql/data": {}} if "postgres" in databases else {}
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["bash", "-c", SANDBOX], "Volumes": volumes},
        "rootfs": {
            "type": "layers",
            "diff_ids": [f"sha256:{hashlib.sha256(layer.read_bytes()).hexdigest()}"],
        },
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}]
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(directory / "image.tar", "w") as archive:
        for member in ["manifest.json", "config.json", layer.name]:
            archive.add(directory / member, member)
    return directory / "image.tar"
