"""The clients that only the recipes' tests need: one for Redis Cluster, and PostgreSQL's own."""

from __future__ import annotations

import binascii
import os
import select
import subprocess

from tests.integration import databases
from tests.integration.databases import TIMEOUT_S, DatabaseError, Redis


class RedisCluster:
    """Follows the cluster's redirections, starting at one node."""

    def __init__(self, seed: str) -> None:
        self.seed, self.nodes, self.owners = seed, {}, {}

    def close(self) -> None:
        for node in self.nodes.values():
            node.close()

    def call(self, command: str, key: int, *arguments: object):
        slot = binascii.crc_hqx(str(key).encode(), 0) % 16384
        address, redirection = self.owners.get(slot, self.seed), None
        for _ in range(5):
            if address not in self.nodes:
                self.nodes[address] = Redis(address)
            try:
                if redirection == "ASK":
                    self.nodes[address].call("ASKING")
                return self.nodes[address].call(command, key, *arguments)
            except DatabaseError as error:
                redirection, *_, address = str(error).split()
                if redirection == "MOVED":
                    self.owners[slot] = address
                elif redirection != "ASK":
                    raise
        raise DatabaseError(f"too many redirections for slot {slot}")

    def write(self, key: int) -> None:
        self.call("SET", key, key)

    def missing(self, keys: list[int]) -> list[int]:
        return [key for key in keys if self.call("GET", key) != str(key)]


class Postgres:
    """One session of `psql`, which exits at the first error."""

    timeout_s = TIMEOUT_S

    def __init__(self, psql: os.PathLike, address: str, login: str = "", database: str = "postgres") -> None:
        """`login` is USER:PASSWORD."""
        login = login or f"postgres:{databases.PASSWORD}"
        url = f"postgresql://{login}@{address}/{database}?gssencmode=disable"
        self.child = subprocess.Popen(
            [psql, "-XAtq", "-v", "ON_ERROR_STOP=1", url],
            env={"LC_ALL": "C"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
        )

    def close(self) -> None:
        # Not SIGINT: a cancelled commit stops waiting for the standby, and reports success.
        self.child.kill()
        self.child.communicate()

    def query(self, sql: str) -> list[str]:
        self.child.stdin.write(f"{sql};\n\\echo END\n".encode())
        output = b""
        while not output.endswith(b"END\n"):
            if not select.select([self.child.stdout], [], [], self.timeout_s)[0]:
                raise TimeoutError(f"no response to {sql}")
            if not (chunk := self.child.stdout.read(65536)):
                raise DatabaseError(output.decode())
            output += chunk
        return output.decode().splitlines()[:-1]

    def write(self, key: int) -> None:
        self.query(f"insert into writes values ({key})")

    def missing(self, keys: list[int]) -> list[int]:
        present = set(self.query("select * from writes"))
        return [key for key in keys if str(key) not in present]
