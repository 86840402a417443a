"""A small shop: shop.py web|worker|migrate|report. It finds PostgreSQL through the PG* variables."""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import psycopg2  # type: ignore[import-untyped]

RELEASE = int(os.environ.get("RELEASE", "1"))
# One for each release. The previous release is still serving while a migration runs, so each only adds.
MIGRATIONS = [
    "CREATE TABLE orders (id text PRIMARY KEY, shipped boolean NOT NULL DEFAULT false)",
    "ALTER TABLE orders ADD COLUMN gift boolean",
]
CONNECTIONS = 4
# How long a statement is repeated, which covers a change of primary.
RETRY_SECONDS = 30


def connect() -> Any:
    return psycopg2.connect(connect_timeout=5, tcp_user_timeout=5000)


class Database:
    """Connections that stay open, and so keep working while their password is being changed."""

    def __init__(self, size: int) -> None:
        self.idle: queue.Queue[Any] = queue.Queue()
        for _ in range(size):
            self.idle.put(connect())

    def execute(self, statement: str, *values: object) -> list[Any]:
        """Repeats the statement if its connection breaks, so it must be idempotent."""
        connection, deadline = self.idle.get(), time.monotonic() + RETRY_SECONDS
        try:
            while True:
                try:
                    if connection.closed:
                        connection = connect()
                    with connection, connection.cursor() as cursor:
                        cursor.execute(statement, values)
                        return list(cursor) if cursor.description else []
                except (psycopg2.OperationalError, psycopg2.InterfaceError, psycopg2.InternalError):
                    connection.close()
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(0.2)
        finally:
            self.idle.put(connection)


def web() -> None:
    database = Database(CONNECTIONS)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self.respond(f"release {RELEASE}\n")

        def do_PUT(self) -> None:
            columns, values = ("id", "%s") if RELEASE == 1 else ("id, gift", "%s, false")
            statement = f"INSERT INTO orders ({columns}) VALUES ({values}) ON CONFLICT DO NOTHING"
            database.execute(statement, self.path.removeprefix("/orders/"))
            self.respond(f"ordered in release {RELEASE}\n")

        def respond(self, text: str) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, format: str, *args: object) -> None:
            pass

    ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()


def worker() -> None:
    database, stopping = Database(1), threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.wait(1):
        database.execute("UPDATE orders SET shipped = true WHERE NOT shipped")


def migrate() -> None:
    with connect() as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS migrations (number integer PRIMARY KEY)")
        for number, statement in enumerate(MIGRATIONS[:RELEASE], 1):
            cursor.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [number])
            if cursor.rowcount:
                cursor.execute(statement)
                print(f"applied migration {number}")


def report() -> None:
    ((orders, shipped),) = Database(1).execute("SELECT count(*), count(*) FILTER (WHERE shipped) FROM orders")
    print(f"{orders} orders, {shipped} shipped")


if __name__ == "__main__":
    {"web": web, "worker": worker, "migrate": migrate, "report": report}[sys.argv[1]]()
