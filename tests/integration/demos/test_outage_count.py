"""`make demo-outage` excuses only a response that was cut off by one of its own kills."""

import http.client
import socket
import tempfile
import threading
import unittest
from pathlib import Path

from tests.integration.recipes.demo_outage import Browser, CutOffByKill

HEAD = b"HTTP/1.1 %d Status\r\nContent-Length: 2\r\n\r\n"
KILLED, ALIVE = 1, 2
TRUNCATED = [b"", HEAD % 200, HEAD % 200 + b"o"]


def get(response, access_log):
    """Requests page /0 from a server that sends `response`."""

    def respond():
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as server, tempfile.NamedTemporaryFile() as file:
        threading.Thread(target=respond, daemon=True).start()
        browser = Browser(Path(file.name))
        browser.access_log.write_text(access_log)
        browser.killed.add(KILLED)
        browser.get(f"127.0.0.1:{server.getsockname()[1]}")


class CountTest(unittest.TestCase):
    def test_a_truncated_response_of_a_killed_process_is_counted_apart(self):
        for response in TRUNCATED:
            self.assertRaises(CutOffByKill, get, response, f"/0 {KILLED}\n")

    def test_any_other_truncated_response_is_a_failure(self):
        for access_log in [f"/0 {ALIVE}\n", f"/0 {KILLED}\n/0 {ALIVE}\n", f"/1 {KILLED}\n"]:
            for response in TRUNCATED:
                self.assertRaises(http.client.HTTPException, get, response, access_log)

    def test_an_error_response_is_a_failure_even_after_a_kill(self):
        self.assertRaises(OSError, get, HEAD % 502 + b"no", f"/0 {KILLED}\n")
