"""Database clients with a common interface, and a load that remembers which writes were acknowledged."""

from __future__ import annotations

import binascii
import itertools
import os
import select
import socket
import subprocess
import threading
import time
from collections.abc import Callable

PASSWORD = "change-me"
TIMEOUT_S = 30


class DatabaseError(OSError):
    """An error response. After a write, it means that the outcome is unknown."""


class Redis:
    """One connection. A write counts as acknowledged once `replicas` replicas have it."""

    def __init__(self, address: str, replicas: int = 0) -> None:
        host, port = address.split(":")
        self.socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        self.stream, self.replicas = self.socket.makefile("rb"), replicas
        try:
            self.call("AUTH", PASSWORD)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self.stream.close()
        self.socket.close()

    def call(self, *arguments: object):
        words = [str(argument).encode() for argument in arguments]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
        return self.response()

    def response(self):
        line = self.stream.readline().decode()
        if not line.endswith("\r\n"):
            raise ConnectionError("the connection was closed")
        kind, rest = line[0], line[1:-2]
        if kind == "-":
            raise DatabaseError(rest)
        if kind == "+":
            return rest
        if kind == ":":
            return int(rest)
        if rest == "-1":
            return None
        if kind == "*":
            return [self.response() for _ in range(int(rest))]
        return self.stream.read(int(rest) + 2)[:-2].decode()

    def write(self, key: int) -> None:
        self.call("SET", key, key)
        if self.replicas and self.call("WAIT", self.replicas, 2000) < self.replicas:
            raise DatabaseError("no replica has confirmed the write")

    def missing(self, keys: list[int]) -> list[int]:
        batches = [keys[start : start + 500] for start in range(0, len(keys), 500)]
        values = [value for batch in batches for value in self.call("MGET", *batch)]
        return [key for key, value in zip(keys, values, strict=True) if value != str(key)]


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
        url = f"postgresql://{login or f'postgres:{PASSWORD}'}@{address}/{database}?gssencmode=disable"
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


class Load:
    """Writes distinct keys from one connection, and reconnects after each error."""

    keys = itertools.count()

    def __init__(self, connect: Callable, interval_s: float = 0.02) -> None:
        self.connect, self.interval_s = connect, interval_s
        self.acknowledged: list[int] = []
        self.longest_pause_s, self.last_error = 0.0, None
        self.start()

    def start(self) -> None:
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()

    def run(self) -> None:
        client, previous = None, None
        while not self.stopping.wait(self.interval_s):
            key = next(self.keys)
            try:
                client = client or self.connect()
                client.write(key)
            except OSError as error:
                self.last_error = error
                if client:
                    client.close()
                client = None
                continue
            now = time.monotonic()
            self.longest_pause_s = max(self.longest_pause_s, now - (previous or now))
            previous = now
            self.acknowledged.append(key)
        if client:
            client.close()
