"""Stores the body of each PUT in its volume, and serves it."""

import os
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path


class Handler(SimpleHTTPRequestHandler):
    def do_PUT(self):
        Path(self.path.lstrip("/")).write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()


HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
