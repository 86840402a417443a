"""Tests the installed package against the `holdfast dev --secure` cluster in HOLDFAST_ENDPOINTS.

HOLDFAST_CACERT, HOLDFAST_CERT and HOLDFAST_KEY name its CA and its administrator. `holdfast` must be on PATH.
"""

import os
import shutil
import subprocess
import tempfile
import time
import unittest
import uuid
from dataclasses import replace
from pathlib import Path

from holdfast import Client, Credentials, HoldfastError, Kind
from holdfast.v1 import policies_pb2, security_pb2
from holdfast.v1 import services_pb2 as pb

ENDPOINTS = os.environ["HOLDFAST_ENDPOINTS"].replace("https://", "").split(",")
ADMIN = Credentials.from_env()
ANONYMOUS = Credentials(cacert=ADMIN.cacert)
TIMEOUT_SECONDS = 60


def holdfast(*arguments):
    subprocess.run(["holdfast", *map(str, arguments)], check=True, stdout=subprocess.DEVNULL)


class SecurityTest(unittest.TestCase):
    def setUp(self):
        self.name = f"py-{uuid.uuid4().hex[:8]}"
        self.dir = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.dir)
        self.admin = self.connect(ADMIN)

    def connect(self, credentials, endpoints=ENDPOINTS):
        client = Client(endpoints, timeout=TIMEOUT_SECONDS, attempt_timeout=30, credentials=credentials)
        self.addCleanup(client.close)
        return client

    def assert_fails(self, kind, text, call, *args, **kwargs):
        with self.assertRaises(HoldfastError) as caught:
            call(*args, **kwargs)
        self.assertIs(caught.exception.kind, kind, caught.exception)
        self.assertIn(text, caught.exception.message)

    def issue(self, name):
        """Returns credentials whose certificate is signed by the CA in `self.dir`."""
        holdfast("tls", "issue", "user", name, "--dir", self.dir)
        return replace(ANONYMOUS, cert=self.dir / f"{name}.crt", key=self.dir / f"{name}.key")

    def test_rejections_give_their_reason(self):
        holdfast("tls", "init", "--dir", self.dir)
        for credentials, reason in [
            (self.issue("foreign"), "rejected our certificate: unknown ca"),
            (replace(ADMIN, cacert=self.dir / "ca.crt"), "server's certificate is not accepted"),
            (ANONYMOUS, "authentication is required"),
            (replace(ANONYMOUS, token="hf_1_wrong"), "token is unknown"),
        ]:
            with self.subTest(reason):
                self.assert_fails(Kind.DENIED, reason, self.connect(credentials).nodes)

    def test_plaintext_is_told_to_use_tls(self):
        with Client(ENDPOINTS[:1], timeout=TIMEOUT_SECONDS, attempt_timeout=0.5) as client:
            self.assert_fails(Kind.DENIED, "requires TLS", client.nodes)

    def test_invalid_settings(self):
        for credentials, endpoint, reason in [
            (replace(ADMIN, key=None), "localhost:1", "both cert and key"),
            (replace(ADMIN, key=ADMIN.cert), "localhost:1", "cannot use"),
            (replace(ADMIN, cacert=self.dir / "missing"), "localhost:1", "cannot read"),
            (ADMIN, "http://localhost:1", "is plaintext"),
            (Credentials(token="two words"), "localhost:1", "one word"),
            (Credentials(token="hf_1_x"), "a.invalid:1", "without TLS"),
        ]:
            self.assert_fails(Kind.INVALID, reason, self.connect, credentials, [endpoint])
        self.assertNotIn("hf_1_x", repr(Credentials(token="hf_1_x")))

    def test_certificate_is_reloaded_and_revoked(self):
        for file in ("ca.crt", "ca.key"):
            shutil.copy(Path(ADMIN.cacert).parent / file, self.dir)
        first, second = self.issue("first"), self.issue(self.name)
        client = self.connect(first, [f"https://{ENDPOINTS[0]}"])
        self.assertEqual(client.who_am_i().principal, "user:first")
        os.replace(second.cert, first.cert)
        time.sleep(1.1)
        self.assertEqual(client.who_am_i().principal, "user:first", "a mismatched pair is ignored")
        os.replace(second.key, first.key)
        time.sleep(1.1)
        self.assertEqual(client.who_am_i().principal, f"user:{self.name}")
        self.admin.bind(f"user:{self.name}", "viewer")
        self.assertTrue(client.nodes())
        maps = client.watch_map()
        next(maps)
        self.admin.set_revoked(f"user:{self.name}")
        self.assert_fails(Kind.DENIED, "revoked", list, maps)

    def test_token_for_one_service(self):
        name = self.name
        rule = security_pb2.AccessRule(
            verbs=["read", "apply", "operate"], resources=["services"], names=[name]
        )
        self.admin.put_role(name, [rule])
        first = self.admin.create_token(name, role=name)
        (self.dir / "token").write_text(first.secret + "\n")
        client = self.connect(replace(ANONYMOUS, token_file=self.dir / "token"))
        # A write that is never retried checks its endpoint first, which must need no further permission.
        self.assert_fails(Kind.NOT_FOUND, "", client.advance_operation, name, 1, 1, epoch=1)
        client.apply_service(name, pb.Spec(launch=pb.Launch(command=["sleep", "1"])))
        client.restart_service(name)
        self.assertTrue(client.can_i("operate", "services", name).allowed)
        self.assert_fails(Kind.DENIED, f"token:{name} lacks", client.get_service, "other")

        # An open stream continues with the replacement of a revoked token.
        views = client.watch_service(name)
        next(views)
        (self.dir / "token").write_text(self.admin.create_token(name).secret)
        self.admin.revoke_token(first.token.id)
        self.admin.restart_service(name)
        next(view for view in views if view.service.restarts == 2)
        views.close()

        self.admin.delete_service(name)
        self.assert_fails(Kind.REFUSED, "unbind", self.admin.delete_role, name)
        self.admin.unbind(f"token:{name}", name)
        self.admin.delete_role(name)
        self.assertNotIn(name, [role.name for role in self.admin.get_access_policy().roles])

    def test_override_needs_a_second_principal(self):
        name = self.name
        guard = policies_pb2.GuardPolicy(allow=["user:nobody"], actions=["restart"])
        self.admin.apply_service(name, pb.Spec(launch=pb.Launch(command=["sleep", "1"]), guard=guard))
        self.assert_fails(Kind.REFUSED, "denied by the guard", self.admin.restart_service, name)
        override = self.admin.request_override(name, "incident").id
        self.assert_fails(Kind.REFUSED, "", self.admin.approve_override, name, override)
        token = self.admin.create_token(name, role="admin").secret
        self.connect(replace(ANONYMOUS, token=token)).approve_override(name, override)
        self.admin.restart_service(name)
        self.admin.revoke_override(name, override)
        self.assertFalse(self.admin.check_guard(name, "restart").allowed)

    def test_secrets_limits_and_audit(self):
        name = self.name
        self.admin.put_namespace(name)
        versions = [
            self.admin.set_secret("pw", value, namespace=name).version for value in (b"a", b"a", b"b")
        ]
        self.assertTrue(versions[0] == versions[1] < versions[2], versions)
        self.assertEqual([secret.name for secret in self.admin.list_secrets(name)], ["pw"])
        self.admin.delete_secret("pw", namespace=name)
        self.assertEqual(self.admin.list_secrets(name), [])
        self.admin.set_rate_limit(name, 50)
        self.assertIn(name, [limit.namespace for limit in self.admin.get_access_policy().rate_limits])
        methods = [entry.method for entry in self.admin.list_audit(namespace=name).entries]
        self.assertIn("holdfast.v1.Secrets/Delete", methods)


if __name__ == "__main__":
    unittest.main(verbosity=2)
