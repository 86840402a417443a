"""Certificates that are renewed by hand or by themselves, revoked, or issued by another tool's CA."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
import ssl
import time

from tests.compat.harness import free_address, http_get, output
from tests.integration.load import Traffic
from tests.integration.operations.operations import OperationsTest, encode

LIFETIME_SECONDS = 60
HOSTS = "--host=127.0.0.1,127.0.0.2,127.0.0.3"


def replace(path, text: str) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(text)
    os.replace(temporary, path)


class ByHand(OperationsTest):
    def shown(self, name: str, directory: str = "tls") -> dict:
        return self.json("tls", "show", f"{directory}/{name}.crt")["certificates"][0]

    def served(self) -> list[str]:
        return [certificate["serial"] for certificate in self.json("status")["certificates"]]

    def test_a_renewal_keeps_hosts_and_groups(self) -> None:
        self.start(3, *self.prepare_tls())
        for _ in range(2):
            self.output("tls", "issue", "controller", "node", "--force")
            self.output("tls", "issue", "user", "admin", "--force")
            self.wait("all have reloaded", lambda: set(self.served()) == {self.shown("node")["serial"]})
            self.output("auth", "can-i", "write", "cluster")
            self.wait_healthy()
        self.assertIn("another kind", self.refused("tls", "issue", "agent", "node", "--force"))

    def test_files_that_do_not_work_are_not_loaded(self) -> None:
        self.start(3, *self.prepare_tls())
        good = self.served()
        shutil.copytree(self.dir / "tls", self.dir / "kept")
        self.sandbox.environment["HOLDFAST_CACERT"] = "kept/ca.crt"
        self.output("tls", "init", "--dir", "other")
        shutil.copytree(self.dir / "tls", self.dir / "unnamed")
        self.output("tls", "issue", "controller", "node", "--host", "127.0.0.1", "--dir", "other")
        self.output("tls", "issue", "controller", "node", "--host", "db.test", "--dir", "unnamed", "--force")
        pair = ["node.crt", "node.key"]
        for directory, names in [("other", pair), ("unnamed", pair), ("other", ["ca.crt"])]:
            for name in names:
                replace(self.dir / "tls" / name, (self.dir / directory / name).read_text())
            self.wait_problem("failed to reload the TLS files")
            self.assertEqual(self.served(), good)
            self.output("namespace", "create", f"{directory}-{len(names)}")
            for name in names:
                replace(self.dir / "tls" / name, (self.dir / "kept" / name).read_text())
            self.wait_healthy()

    def test_the_ca_of_another_tool_works_or_is_refused(self) -> None:
        openssl = self.require("openssl", "test")
        authority = ["-addext", "basicConstraints=critical,CA:TRUE"]
        subject = "/C=DE/O=Example/OU=Platform/CN=Example CA/emailAddress=ca@example.test"
        # openssl writes PKCS#8, while cfssl and cert-manager write PKCS#1 and SEC1.
        cases = {
            "pkcs8": (["genpkey", "-algorithm", "RSA"], authority, True),
            "pkcs1": (["genrsa", "-traditional"], authority, True),
            "sec1": (["ecparam", "-genkey", "-name", "prime256v1"], authority, True),
            "p384": (["ecparam", "-genkey", "-name", "secp384r1", "-noout"], authority, True),
            "ed25519": (["genpkey", "-algorithm", "ED25519"], authority, True),
            "repeated": (["genrsa"], [*authority, "-subj", "/DC=test/DC=example/O=A+CN=CA"], True),
            "leaf": (["genrsa"], ["-addext", "basicConstraints=CA:FALSE"], False),
            "constrained": (
                ["genrsa"],
                [*authority, "-addext", "nameConstraints=permitted;DNS:a.test"],
                False,
            ),
        }
        for name, (generate, extensions, is_usable) in cases.items():
            with self.subTest(name):
                home = self.dir / name
                home.mkdir()
                output(openssl, *generate, "-out", home / "ca.key")
                request = ["req", "-config", "/dev/null", "-x509", "-subj", subject, "-key", home / "ca.key"]
                output(openssl, *request, *extensions, "-out", home / "ca.crt")
                issued = self.sandbox.run("tls", "issue", "controller", "n", "--host=b.test", "--dir", name)
                self.assertEqual(
                    (issued.returncode == 0, (home / "n.crt").exists()), (is_usable,) * 2, issued
                )
                if is_usable:
                    output(openssl, "verify", "-CAfile", home / "ca.crt", home / "n.crt")


class SelfRenewing(OperationsTest):
    """The first two controllers have the issuing key. Every other process joins with a token."""

    def start_cluster(self, lifetime_seconds: int) -> None:
        self.scheme = "https"
        self.output("tls", "init")
        self.output("tls", "issue", "user", "admin", "--admin")
        self.use_admin("tls")
        shutil.copy(self.dir / "tls/ca.key", self.dir / "issuing.key")
        common = ["--set=auth.required=true", f"--set=tls.lifetime_ms={lifetime_seconds * 1000}"]
        self.output("init", "--data-dir", "node-1", "--partitions", 2)
        for name in ["node-1", "node-2"]:
            self.output("tls", "issue", "controller", name, HOSTS, f"--valid-for={lifetime_seconds}s")
            files = [
                f"--set=tls.{key}" for key in ["ca=tls/ca.crt", f"cert=tls/{name}.crt", f"key=tls/{name}.key"]
            ]
            self.sandbox.serve(name, *common, *files, "--set=tls.ca_key=issuing.key")
        home = self.join("controller", "node-3", HOSTS)
        files = [
            f"--set=tls.{key}" for key in [f"ca={home}/ca.crt", f"cert={home}/tls.crt", f"key={home}/tls.key"]
        ]
        self.sandbox.serve("node-3", *common, *files)
        self.sandbox.wait_replicated(3)

    def use_admin(self, directory: str) -> None:
        ca, cert, key = (
            self.dir / "tls/ca.crt",
            *(self.dir / directory / f"admin.{end}" for end in ["crt", "key"]),
        )
        self.sandbox.environment.update(
            HOLDFAST_CACERT=str(ca), HOLDFAST_CERT=str(cert), HOLDFAST_KEY=str(key)
        )
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(cert, key)
        self.admin_tls = context

    def join(self, kind: str, name: str, *arguments: str) -> str:
        token = self.sandbox.write(f"{name}.join", self.output("tls", "token", kind, name, *arguments))
        for _ in range(2):
            self.output("tls", "join", token, "--dir", f"{name}-tls")
        self.assertIn("used", self.refused("tls", "join", token, "--dir", "stolen"))
        return f"{name}-tls"

    def credentials(self, kind: str, name: str) -> list[str]:
        home = self.join(kind, name)
        return [f"--cacert={home}/ca.crt", f"--cert={home}/tls.crt", f"--key={home}/tls.key"]

    def certificates(self) -> dict[str, dict]:
        return {certificate["name"]: certificate for certificate in self.json("status")["certificates"]}

    def rotate_authority(self) -> None:
        """Follows the steps of docs/operating/tls.md."""
        self.output("tls", "init", "--dir", "next")
        old, new = ((self.dir / name / "ca.crt").read_text() for name in ["tls", "next"])
        issuer = self.json("tls", "show", "next/ca.crt")["certificates"][0]["subject"]
        replace(self.dir / "tls/ca.crt", old + new)
        followers = list(self.dir.glob("*-tls/ca.crt"))
        self.wait("all trust both CAs", lambda: all(new in path.read_text() for path in followers))
        # Running processes reload their files within two seconds.
        time.sleep(5)
        self.output("tls", "issue", "user", "admin", "--admin", "--dir", "next")
        self.use_admin("next")
        replace(self.dir / "issuing.key", (self.dir / "next/ca.key").read_text())
        self.wait(
            "all have renewed", lambda: {one["issuer"] for one in self.certificates().values()} == {issuer}
        )
        replace(self.dir / "tls/ca.crt", new)
        self.wait("none trusts the old CA", lambda: not any(old in path.read_text() for path in followers))

    def wait_serving(self, listener: str, instances: int) -> None:
        answers = set()
        self.wait(
            "all instances serve", lambda: answers.add(http_get(listener, "/")) or len(answers) == instances
        )

    def test_ten_lifetimes_and_a_new_ca_fail_no_request(self) -> None:
        self.start_cluster(LIFETIME_SECONDS)
        self.sandbox.add_host("a", "--no-cgroups", *self.credentials("agent", "a"))
        file = self.dir / self.sandbox.web_service(1)
        file.write_text(re.sub(r"http = \d+", "http = 0", file.read_text()))
        self.output("service", "apply", file, "--wait")
        self.output("auth", "role", "apply", "balancer", "--verbs", "read,report", "--resources", "services")
        self.output("auth", "bind", "user:front", "balancer")
        listener = free_address()
        self.sandbox.spawn(
            "lb", "lb", "--service=web", "--listen", listener, *self.credentials("lb", "front")
        )
        self.wait("the service answers", lambda: http_get(listener, "/")[0] == 200)
        names = {"node-1", "node-2", "node-3", "a", "front"}

        def all_certificates() -> dict[str, dict] | None:
            certificates = self.certificates()
            return certificates if set(certificates) == names else None

        self.wait("all have reported", all_certificates)

        def get() -> None:
            self.assertEqual(http_get(listener, "/")[0], 200)

        loads = [Traffic(lambda node=node: self.etcd("kv/put", node, key=encode("key"))) for node in range(3)]
        loads.append(Traffic(get))
        serials = set()
        for lifetime in range(10):
            end = time.monotonic() + LIFETIME_SECONDS
            if lifetime == 4:
                self.rotate_authority()
            # Needs the connections of the agent and of the load balancer.
            self.output("service", "scale", "web", 2 + lifetime % 2, "--wait")
            self.wait_serving(listener, 2 + lifetime % 2)
            time.sleep(max(0, end - time.monotonic()))
            self.assertEqual(self.json("status")["problems"], [])
            # A process is forgotten after three late reports.
            certificates = self.wait("all have reported", all_certificates)
            serials |= {certificate["serial"] for certificate in certificates.values()}
        for load in loads:
            load.stop()
        print(f"{sum(load.served for load in loads)} requests, {len(serials)} certificates")
        self.assertEqual([load.failures for load in loads], [[]] * 4)
        self.assertEqual(len(serials), 10 * len(names))
        self.assertEqual(
            self.output("audit", "--denied", "--export").count("\n"), len(["node-3", "a", "front"])
        )

    def test_a_new_ca_may_have_the_old_ones_name(self) -> None:
        self.start_cluster(120)
        self.sandbox.add_host("a", "--no-cgroups", *self.credentials("agent", "a"))
        name = self.json("tls", "show", "tls/ca.crt")["certificates"][0]["subject"]
        self.create_authority("next", f"/{name}")
        bundle = "".join((self.dir / home / "ca.crt").read_text() for home in ["tls", "next"])
        replace(self.dir / "tls/ca.crt", bundle)
        self.wait(
            "all trust both CAs",
            lambda: all(bundle in path.read_text() for path in self.dir.glob("*-tls/ca.crt")),
        )
        self.use_admin("tls")
        agent = self.link_certificate("a")
        self.sandbox.hosts["a"].child.send_signal(signal.SIGSTOP)
        replace(self.dir / "issuing.key", (self.dir / "next/ca.key").read_text())
        self.wait_problem("the certificate of a is from another CA")
        self.sandbox.hosts["a"].child.send_signal(signal.SIGCONT)
        for path in [agent, "node-3-tls/tls.crt", "tls/node-1.crt"]:
            self.wait(
                "it has renewed",
                lambda path=path: output(
                    "openssl", "verify", "-CAfile", self.dir / "next/ca.crt", self.dir / path
                ),
            )
        self.wait_healthy()
        self.assertTrue((self.dir / "a-tls/tls.crt").is_symlink())

    def link_certificate(self, name: str):
        """Turns a process's certificate into a symbolic link, and returns its target."""
        link, target = self.dir / f"{name}-tls/tls.crt", self.dir / f"{name}.crt"
        shutil.copy(link, target)
        link.with_suffix(".link").symlink_to(target)
        link.with_suffix(".link").replace(link)
        return target

    def create_authority(self, directory: str, subject: str) -> None:
        home = self.dir / directory
        home.mkdir()
        files = ["-keyout", home / "ca.key", "-out", home / "ca.crt"]
        output(
            self.require("openssl", "test"),
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            subject,
            *files,
        )

    def test_a_certificate_that_would_lose_a_name_is_not_renewed(self) -> None:
        self.start_cluster(30)
        self.create_authority("own", "/CN=Own")
        with (self.dir / "tls/ca.crt").open("a") as bundle:
            bundle.write((self.dir / "own/ca.crt").read_text())
        cert = self.dir / "a.crt"
        output(
            *[
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-keyout",
                self.dir / "a.key",
                "-out",
                cert,
            ],
            *[
                "-CA",
                self.dir / "own/ca.crt",
                "-CAkey",
                self.dir / "own/ca.key",
                "-subj",
                "/O=holdfast:agents/CN=a",
            ],
            *[
                "-addext",
                "subjectAltName=URI:spiffe://example.test/a",
                "-addext",
                "basicConstraints=CA:FALSE",
            ],
        )
        issued = cert.read_text()
        self.sandbox.add_host("a", "--no-cgroups", "--cert=a.crt", "--key=a.key")
        self.wait("it has reported", lambda: "a" in self.certificates())
        self.wait_healthy()
        self.assertEqual(cert.read_text(), issued)

    def test_a_recovery_readmits_an_expired_controller_but_no_join_token(self) -> None:
        port = free_address().split(":")[1]
        # Each controller has an address of its own, and all have the same client port.
        ports = itertools.cycle([port, *(free_address().split(":")[1] for _ in range(2))])
        self.sandbox.listen_address = lambda name: f"127.0.0.{name[-1]}:{next(ports)}"
        self.start_cluster(30)
        token = self.sandbox.write("old.join", self.output("tls", "token", "agent", "a"))
        survivor = self.abandon()
        time.sleep(35)
        self.output("recover", "--from", survivor, "--data-dir", "node-1")
        self.start_again()
        self.wait_healthy()
        self.assertIn("older than a restore", self.refused("tls", "join", token, "--dir", "late"))

    def test_an_outage_longer_than_a_lifetime_locks_out_no_process(self) -> None:
        self.start_cluster(30)
        self.sandbox.add_host("a", "--no-cgroups", *self.credentials("agent", "a"))
        self.apply("web")
        # After a crash this change is only in the Raft log, so no node has a policy without a quorum.
        self.output("auth", "revoke", "user:bob")
        for node in self.sandbox.controllers:
            node.stop(signal.SIGKILL)
        time.sleep(35)
        # The other holder of the issuing key stays down, so the quorum needs a renewal.
        first, second, third = self.sandbox.controllers
        first.start()
        third.start()
        self.put("key")
        second.start()
        self.wait_healthy()
        self.apply("web", "two")
        self.wait_running("web=two")

    def test_a_revocation_covers_a_controller_and_its_renewals(self) -> None:
        self.start_cluster(30)
        first = self.certificates()["node-3"]["serial"]
        self.wait("it has renewed", lambda: self.certificates()["node-3"]["serial"] != first)
        stolen = {"HOLDFAST_CERT": "node-3-tls/tls.crt", "HOLDFAST_KEY": "node-3-tls/tls.key"}
        self.assertEqual(self.sandbox.run("auth", "status", environment=stolen).returncode, 0)
        self.output("auth", "revoke", f"serial:{first}")
        self.sandbox.controllers.pop()
        self.wait_problem("is unreachable")
        self.assertIn("revoked", self.refused("auth", "status", **stolen))
        self.assertIn("quorum", self.refused("auth", "revoke", "user:node-2"))
        self.put("key")
