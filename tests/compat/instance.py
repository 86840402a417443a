"""A service instance that responds to every GET with its process id.

Usage: instance.py DIRECTORY [ACCESS_LOG]. Each start is recorded as DIRECTORY/PID, which holds the names of
its environment variables. The instance exits when DIRECTORY is deleted. Before each response, it appends
`PATH PID` to ACCESS_LOG.
"""

import os
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if len(sys.argv) > 2:
            with open(sys.argv[2], "a") as log:
                log.write(f"{self.path} {os.getpid()}\n")
        body = str(os.getpid()).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def server_bind(self):
        # The service has a fixed port, and all of its "hosts" are this machine.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self.socket.bind(self.server_address)


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    (directory / str(os.getpid())).write_text("\n".join(os.environ))
    print("started", flush=True)
    server = Server((os.environ["HOLDFAST_ADDRESS"], int(os.environ["PORT"])), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while directory.exists():
        time.sleep(0.2)
