"""The gRPC reference, from the descriptors and comments that protoc extracts from proto/."""

from __future__ import annotations

import ast
import subprocess
import tempfile
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from reference_support import ROOT, SourceError, link, prose, table

PACKAGES = ["holdfast/v1", "holdfast/driver/v1"]

# Field numbers in descriptor.proto, which form the paths of source locations.
FILE_MESSAGE, FILE_ENUM, FILE_SERVICE, FILE_SYNTAX = 4, 5, 6, 12
MESSAGE_NESTED, MESSAGE_ENUM = 3, 4
# The same number for a message's fields, an enum's values and a service's methods.
MEMBER = 2


class Descriptor:
    """A message in protobuf text format, as protoc prints it: one field per line."""

    def __init__(self, lines: Iterator[str]) -> None:
        self.values: dict[str, list[str]] = defaultdict(list)
        self.children: dict[str, list[Descriptor]] = defaultdict(list)
        for line in map(str.strip, lines):
            if line == "}":
                break
            if line.endswith("{"):
                self.children[line.split()[0]].append(Descriptor(lines))
            else:
                key, value = line.split(": ", 1)
                self.values[key].append(ast.literal_eval(f"b{value}").decode() if value[0] == '"' else value)

    def __getitem__(self, key: str) -> str:
        return "".join(self.values[key])


def protoc(*arguments: str, stdin: bytes = b"") -> bytes:
    result = subprocess.run(["protoc", *arguments], cwd=ROOT / "proto", input=stdin, capture_output=True)
    if result.returncode != 0:
        raise SourceError(f"protoc failed: {result.stderr.decode().strip()}")
    return result.stdout


def load() -> list[Descriptor]:
    proto = ROOT / "proto"
    files = [str(f.relative_to(proto)) for p in PACKAGES for f in sorted((proto / p).glob("*.proto"))]
    with tempfile.TemporaryDirectory() as directory:
        encoded = Path(directory, "descriptors")
        protoc("--include_source_info", f"--descriptor_set_out={encoded}", *files)
        decode = ["--decode=google.protobuf.FileDescriptorSet", "google/protobuf/descriptor.proto"]
        text = protoc(*decode, stdin=encoded.read_bytes()).decode()
    return Descriptor(iter(text.splitlines())).children["file"]


def title(full_name: str) -> str:
    """Shortens a qualified name. Those outside `holdfast.v1` keep a prefix, so that headings are unique."""
    return full_name.lstrip(".").removeprefix("holdfast.").replace("v1.", "", 1)


def type_link(full_name: str) -> str:
    name = title(full_name)
    return link(name, name) if full_name.startswith(".holdfast.") else f"`{name}`"


def field_type(field: Descriptor, message: Descriptor) -> str:
    for nested in message.children["nested_type"]:
        if is_map_entry(nested) and field["type_name"].endswith(f".{nested['name']}"):
            key, value = (field_type(part, nested) for part in nested.children["field"])
            return f"map of {key} to {value}"
    name = type_link(field["type_name"]) if field["type_name"] else field["type"][len("TYPE_") :].lower()
    if field["label"] == "LABEL_REPEATED":
        return f"repeated {name}"
    if field["proto3_optional"]:
        return f"optional {name}"
    if field["oneof_index"]:
        return f"{name} (oneof `{message.children['oneof_decl'][int(field['oneof_index'])]['name']}`)"
    return name


def is_map_entry(message: Descriptor) -> bool:
    return any(options["map_entry"] for options in message.children["options"])


class ProtoFile:
    """Renders one file. A `path` is the source location of a declaration."""

    def __init__(self, file: Descriptor) -> None:
        self.file = file
        self.comments = {
            tuple(map(int, at.values["path"])): at["leading_comments"] + at["trailing_comments"]
            for at in file.children["source_code_info"][0].children["location"]
        }

    def comment(self, *path: int) -> str:
        return prose(textwrap.dedent(self.comments.get(path, "")))

    def render(self) -> Iterator[str]:
        package = self.file["package"]
        yield from [f"## {self.file['name']}", self.comment(FILE_SYNTAX)]
        for index, service in enumerate(self.file.children["service"]):
            yield from self.service(service, package, FILE_SERVICE, index)
        for index, message in enumerate(self.file.children["message_type"]):
            yield from self.message(message, package, FILE_MESSAGE, index)
        for index, enum in enumerate(self.file.children["enum_type"]):
            yield from self.enum(enum, package, FILE_ENUM, index)

    def service(self, service: Descriptor, scope: str, *path: int) -> Iterator[str]:
        name = title(f"{scope}.{service['name']}")
        yield from [f"### Service {name}", self.comment(*path)]
        for index, method in enumerate(service.children["method"]):
            request = ("stream " if method["client_streaming"] else "") + type_link(method["input_type"])
            response = ("stream " if method["server_streaming"] else "") + type_link(method["output_type"])
            yield f"#### rpc {name}.{method['name']}"
            yield f"Request: {request}. Response: {response}."
            yield self.comment(*path, MEMBER, index)

    def message(self, message: Descriptor, scope: str, *path: int) -> Iterator[str]:
        if is_map_entry(message):
            return
        name = f"{scope}.{message['name']}"
        rows = [
            (f"`{f['name']}`", f["number"], field_type(f, message), self.comment(*path, MEMBER, index))
            for index, f in enumerate(message.children["field"])
        ]
        yield from [f"### {title(name)}", self.comment(*path)]
        yield table(["Field", "Number", "Type", "Description"], rows)
        for index, nested in enumerate(message.children["nested_type"]):
            yield from self.message(nested, name, *path, MESSAGE_NESTED, index)
        for index, enum in enumerate(message.children["enum_type"]):
            yield from self.enum(enum, name, *path, MESSAGE_ENUM, index)

    def enum(self, enum: Descriptor, scope: str, *path: int) -> Iterator[str]:
        name = f"{scope}.{enum['name']}"
        rows = [
            (f"`{value['name']}`", value["number"], self.comment(*path, MEMBER, index))
            for index, value in enumerate(enum.children["value"])
        ]
        yield from [
            f"### {title(name)}",
            self.comment(*path),
            table(["Value", "Number", "Description"], rows),
        ]


def render() -> list[str]:
    files = load()
    index = []
    for file in files:
        for service in file.children["service"]:
            full_name = f"{file['package']}.{service['name']}"
            name = title(full_name)
            methods = [link(m["name"], f"rpc {name}.{m['name']}") for m in service.children["method"]]
            index.append((link(f"`{full_name}`", f"Service {name}"), ", ".join(methods)))
    return [
        "# gRPC API reference",
        "Controllers serve `holdfast.v1` on their client port, beside the etcd v3 API. External drivers\n"
        "implement `holdfast.driver.v1`. The definitions are in `proto/`.",
        table(["Service", "RPCs"], index),
        *(block for file in files for block in ProtoFile(file).render()),
    ]
