"""A minimal protobuf codec and unary gRPC client.

Messages are written with the released field numbers, so the tests do not depend on today's `proto/`.
`etcdctl` is no substitute: it cannot select a namespace or send a session.
"""

import collections
import io
import socket

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
WINDOW = 1 << 30

# `grpc-status: 12` as a Huffman-coded HPACK literal.
UNIMPLEMENTED = bytes.fromhex("889acac8b21234da8f8208bf")


def varint(number):
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*out, number])


def encode(fields):
    """Encodes {field number: value}. A dict is a nested message and a list is a repeated field."""
    out = b""
    for number, values in fields.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, int):
                out += varint(number << 3) + varint(value)
                continue
            value = encode(value) if isinstance(value, dict) else value
            value = value.encode() if isinstance(value, str) else value
            out += varint(number << 3 | 2) + varint(len(value)) + value
    return out


class Message:
    """A decoded message whose fields are varints or length-delimited."""

    def __init__(self, data):
        self.fields = collections.defaultdict(list)
        stream = io.BytesIO(data)

        def read():
            (byte,) = stream.read(1)
            return byte if byte < 0x80 else byte & 0x7F | read() << 7

        while stream.tell() < len(data):
            tag, value = read(), read()
            assert tag & 7 in (0, 2), f"unsupported wire type {tag & 7}"
            if tag & 7 == 2:
                value = stream.read(value)
            self.fields[tag >> 3].append(value)

    def number(self, field):
        return (self.fields[field] or [0])[-1]

    def text(self, field):
        """Decodes as Latin-1, which preserves arbitrary bytes."""
        return (self.fields[field] or [b""])[-1].decode("latin-1")

    def messages(self, field):
        return [Message(data) for data in self.fields[field]]

    def message(self, field):
        return Message(b"".join(self.fields[field]))


class RpcError(Exception):
    """The server ended the call without a response message."""


class Channel:
    """One HTTP/2 connection for sequential calls. Response headers, and so status codes, are not decoded."""

    def __init__(self, endpoint, timeout=15, tls=None):
        """`tls` is an `ssl.SSLContext` that offers the protocol `h2`."""
        host, port = endpoint.split(":")
        self.endpoint = endpoint
        self.stream = -1
        self.socket = socket.create_connection((host, int(port)), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.scheme = "https" if tls else "http"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._send(SETTINGS, 0, 0, b"\x00\x04" + WINDOW.to_bytes(4, "big"))
        self._send(WINDOW_UPDATE, 0, 0, WINDOW.to_bytes(4, "big"))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def call(self, method, request, namespace="default"):
        """Sends a request of less than 16 KiB and returns the response."""
        self._request(method, request, namespace)
        response = b"".join(payload for kind, payload in self._response() if kind == DATA)
        if not response:
            raise RpcError(f"{method} failed at {self.endpoint}")
        return Message(response[5:])

    def implements(self, method, request):
        """Must be the only call on the channel, because later headers are compressed differently."""
        self._request(method, request, "default")
        _, headers = next(self._response())
        return UNIMPLEMENTED not in headers

    def _request(self, method, request, namespace):
        self.stream += 2
        headers = {
            ":method": "POST",
            ":scheme": self.scheme,
            ":path": f"/{method}",
            ":authority": self.endpoint,
            "content-type": "application/grpc",
            "te": "trailers",
        }
        if namespace != "default":
            headers["holdfast-namespace"] = namespace
        block = "".join(f"\0{chr(len(k))}{k}{chr(len(v))}{v}" for k, v in headers.items())
        body = encode(request)
        self._send(HEADERS, END_HEADERS, self.stream, block.encode("ascii"))
        self._send(DATA, END_STREAM, self.stream, b"\0" + len(body).to_bytes(4, "big") + body)

    def _response(self):
        """Yields the HEADERS and DATA frames of the current stream."""
        while True:
            head = self._read(9)
            kind, flags, stream = head[3], head[4], int.from_bytes(head[5:], "big")
            payload = self._read(int.from_bytes(head[:3], "big"))
            if kind in (SETTINGS, PING) and not flags & ACK:
                self._send(kind, ACK, 0, payload if kind == PING else b"")
            elif kind == GOAWAY or (kind == RST_STREAM and stream == self.stream):
                raise ConnectionError(f"{self.endpoint} closed the stream")
            elif kind in (DATA, HEADERS) and stream == self.stream:
                yield kind, payload
                if flags & END_STREAM:
                    return

    def _send(self, kind, flags, stream, payload):
        head = len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big")
        self.socket.sendall(head + payload)

    def _read(self, count):
        data = b""
        while len(data) < count:
            chunk = self.socket.recv(count - len(data))
            if not chunk:
                raise ConnectionError(f"{self.endpoint} closed the connection")
            data += chunk
        return data
