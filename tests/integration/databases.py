"""Minimal Redis, PostgreSQL and MariaDB clients that store a set of integers.

Unlike the usual libraries, they never retry or reconnect, so the history shows every attempt.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import hmac
import secrets
import socket
import struct
from abc import ABC, abstractmethod
from typing import Any, ClassVar, TypeVar

Self = TypeVar("Self", bound="Database")
Address = tuple[str, int]
CONNECT_TIMEOUT_S = 1.0
TIMEOUT_S = 30.0
# As in the recipes.
PASSWORD = "change-me"


class DatabaseError(OSError):
    """An error response. After a write, it means that the outcome is unknown."""


class Database(ABC):
    """A session. It raises `DatabaseError` for a server's error, and another `OSError` if it is lost."""

    # The name of the file in examples/recipes, and that of the server's processes.
    recipe: ClassVar[str]
    process: ClassVar[str]
    # A setting that needs a restart, and two values for it.
    setting: ClassVar[tuple[str, int, int]]

    def __init__(self, address: Address | str, timeout: float = TIMEOUT_S) -> None:
        if isinstance(address, str):
            host, _, port = address.rpartition(":")
            address = (host, int(port))
        self.socket = socket.create_connection(address, CONNECT_TIMEOUT_S)
        self.socket.settimeout(timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        try:
            self.log_in()
        except BaseException:
            self.close()
            raise

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def interrupt(self) -> None:
        """Fails a call that another thread is blocked in."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def receive(self, size: int) -> bytes:
        data = self.input.read(size)
        if len(data) < size:
            raise ConnectionError("the connection was closed")
        return data

    @abstractmethod
    def log_in(self) -> None:
        """Starts the session."""

    @abstractmethod
    def create(self) -> None:
        """Creates the set, unless it exists."""

    @abstractmethod
    def write(self, value: int) -> None:
        """Adds a value. Returns only if the write was acknowledged as the recipe's promise requires."""

    @abstractmethod
    def remove(self, value: int) -> None:
        """Removes a value."""

    @abstractmethod
    def contains(self, value: int) -> bool:
        """Whether this server has the value."""

    @abstractmethod
    def values(self) -> set[int]:
        """All values on this server."""

    @abstractmethod
    def begin(self) -> None:
        """Opens a large transaction, which adds negative values and must never take effect."""

    @abstractmethod
    def is_primary(self) -> bool:
        """Whether the server considers itself a primary."""


class Redis(Database):
    recipe = "redis"
    process = "redis-server"
    setting = ("databases", 8, 32)
    # How long a write waits for the replicas. With 0 there is no limit.
    wait_ms = 2000

    def __init__(self, address: Address | str, timeout: float = TIMEOUT_S, replicas: int = 0) -> None:
        """A write counts as acknowledged once this many replicas have it."""
        self.replicas = replicas
        super().__init__(address, timeout)

    def call(self, *arguments: object) -> Any:
        words = [str(argument).encode() for argument in arguments]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
        return self.reply()

    def reply(self) -> Any:
        kind, text = self.receive(1), self.input.readline().decode()
        if not text.endswith("\r\n"):
            raise ConnectionError("the connection was closed")
        if kind == b"-":
            raise DatabaseError(text.strip())
        if kind == b"+":
            return text.strip()
        number = int(text)
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"$":
            return self.receive(number + 2)[:-2].decode()
        return [self.reply() for _ in range(number)]

    def log_in(self) -> None:
        self.call("AUTH", PASSWORD)

    def create(self) -> None:
        self.call("PING")

    def write(self, value: int) -> None:
        self.call("SET", value, value)
        if self.replicas and self.call("WAIT", self.replicas, self.wait_ms) < self.replicas:
            raise DatabaseError("no replica acknowledged the write")

    def remove(self, value: int) -> None:
        self.call("DEL", value)

    def contains(self, value: int) -> bool:
        return bool(self.call("EXISTS", value))

    def values(self) -> set[int]:
        return set(map(int, self.call("KEYS", "[-0-9]*")))

    def missing(self, keys: list[int]) -> list[int]:
        batches = [keys[start : start + 500] for start in range(0, len(keys), 500)]
        values = [value for batch in batches for value in self.call("MGET", *batch)]
        return [key for key, value in zip(keys, values) if value != str(key)]

    def begin(self) -> None:
        self.call("MULTI")
        self.call("SET", -1, -1)

    def is_primary(self) -> bool:
        return bool(self.call("ROLE")[0] == "master")


class SynchronousRedis(Redis):
    """A write waits for one replica for as long as the session lasts, like a commit in SQL."""

    wait_ms = 0

    def __init__(self, address: Address | str, timeout: float = TIMEOUT_S) -> None:
        super().__init__(address, timeout, replicas=1)


class Sql(Database):
    table: ClassVar[str]

    @abstractmethod
    def query(self, sql: str) -> list[str]:
        """Runs a statement, and returns the first column of its rows."""

    def create(self) -> None:
        self.query(f"CREATE TABLE IF NOT EXISTS {self.table} (value bigint PRIMARY KEY)")

    def write(self, value: int) -> None:
        self.query(f"INSERT INTO {self.table} VALUES ({value})")

    def remove(self, value: int) -> None:
        self.query(f"DELETE FROM {self.table} WHERE value = {value}")

    def contains(self, value: int) -> bool:
        return bool(self.query(f"SELECT value FROM {self.table} WHERE value = {value}"))

    def values(self) -> set[int]:
        return set(map(int, self.query(f"SELECT value FROM {self.table}")))

    def begin(self) -> None:
        self.query("BEGIN")
        # PostgreSQL's standbys track only 64 savepoints of a transaction.
        for value in range(1, 100):
            self.query(f"SAVEPOINT s{value}")
            self.write(-value)


class Postgres(Sql):
    recipe = "postgres"
    process = "postgres"
    setting = ("max_connections", 50, 150)
    table = "chaos"

    def log_in(self) -> None:
        self.send(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0database\0postgres\0\0")
        if self.message()[1] != bytes(4):
            self.scram()
        self.results()

    def scram(self) -> None:
        """Authenticates with SCRAM-SHA-256 (RFC 7677), without verifying the server."""
        first = f"n=,r={secrets.token_hex()}"
        self.send(b"p", b"SCRAM-SHA-256\0" + struct.pack("!I", len(first) + 3) + f"n,,{first}".encode())
        challenge = self.message()[1][4:].decode()
        nonce, salt, rounds = (field[2:] for field in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), base64.b64decode(salt), int(rounds))
        key = hmac.digest(salted, b"Client Key", "sha256")
        final = f"c=biws,r={nonce}"
        signature = hmac.digest(
            hashlib.sha256(key).digest(), f"{first},{challenge},{final}".encode(), "sha256"
        )
        proof = bytes(a ^ b for a, b in zip(key, signature))
        self.send(b"p", f"{final},p=".encode() + base64.b64encode(proof))

    def send(self, kind: bytes, body: bytes) -> None:
        self.socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)

    def query(self, sql: str) -> list[str]:
        self.send(b"Q", sql.encode() + b"\0")
        return self.results()

    def message(self) -> tuple[bytes, bytes]:
        """Reads a message's type and body."""
        kind, size = struct.unpack("!cI", self.receive(5))
        body = self.receive(size - 4)
        if kind != b"E":
            return kind, body
        fields = {field[:1]: field[1:] for field in body.decode(errors="replace").split("\0")}
        if fields.get("V") != "ERROR":
            raise ConnectionError(fields.get("M", body))
        self.results()
        raise DatabaseError(fields["M"])

    def results(self) -> list[str]:
        """Reads messages up to ReadyForQuery."""
        rows = []
        while (message := self.message())[0] != b"Z":
            if message[0] == b"D":
                rows.append(message[1][6:].decode())
        return rows

    def begin(self) -> None:
        super().begin()
        self.query("CHECKPOINT")

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == ["f"]


class MariaDb(Sql):
    recipe = "mariadb"
    process = "mariadbd"
    setting = ("max_connections", 50, 150)
    table = "chaos.chaos"

    def log_in(self) -> None:
        """Authenticates with mysql_native_password, in version 4.1 of the protocol."""
        greeting = self.packet()
        start = greeting.index(0, 1) + 5
        seed = greeting[start : start + 8] + greeting[start + 27 : start + 39]
        key = hashlib.sha1(PASSWORD.encode()).digest()
        proof = bytes(a ^ b for a, b in zip(key, hashlib.sha1(seed + hashlib.sha1(key).digest()).digest()))
        self.send(1, struct.pack("<IIB23x", 0x8201, 1 << 24, 45) + b"admin\0\x14" + proof)
        self.packet()

    def send(self, sequence: int, body: bytes) -> None:
        self.socket.sendall(struct.pack("<I", len(body) | sequence << 24) + body)

    def packet(self) -> bytes:
        body = self.receive(int.from_bytes(self.receive(4)[:3], "little"))
        if body[0] == 0xFF:
            raise DatabaseError(body[3:].decode(errors="replace"))
        return body

    def query(self, sql: str) -> list[str]:
        self.send(0, b"\x03" + sql.encode())
        if self.packet()[0] == 0:
            return []
        # An end marker follows the columns, and another the rows.
        while self.packet()[0] != 0xFE:
            pass
        rows = []
        while (row := self.packet())[0] != 0xFE:
            rows.append(row[1 : 1 + row[0]].decode())
        return rows

    def create(self) -> None:
        self.query("CREATE DATABASE IF NOT EXISTS chaos")
        super().create()

    def is_primary(self) -> bool:
        return self.query("SELECT @@read_only + 0") == ["0"]


DATABASES: dict[str, type[Database]] = {"redis": SynchronousRedis, "postgres": Postgres, "mariadb": MariaDb}
