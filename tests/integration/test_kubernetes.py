"""Kubernetes's API server keeps its objects and watches while the store's leader is killed.

It authenticates with a client certificate, and has only the permission to read and write keys.
"""

from __future__ import annotations

import json
import os
import signal
import ssl
import subprocess
import urllib.error
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.compat.harness import Process, free_address, output, run
from tests.integration.store import StoreTest, request, request_json

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
HEADERS = {"Authorization": "Bearer test", "Content-Type": "application/json"}
OBJECTS_PER_ROUND = 30


class KubernetesTest(StoreTest):
    def setUp(self) -> None:
        self.program, openssl = self.require("kube-apiserver"), self.require("openssl")
        self.start_store(secure=True)
        self.sandbox.output("tls", "issue", "user", "kube-apiserver", "--dir", "tls")
        self.sandbox.output("auth", "role", "apply", "kv", "--verbs", "read,write", "--resources", "keys")
        self.sandbox.output("auth", "bind", "user:kube-apiserver", "kv", "--namespace", "default")
        self.address = free_address()
        self.sandbox.write("tokens.csv", "test,admin,1,system:masters\n")
        subprocess.run([openssl, "genrsa", "-out", self.sandbox.dir / "sa.key", "2048"], check=True)
        # The API server generates a self-signed certificate.
        self.tls = ssl.create_default_context()
        self.tls.check_hostname, self.tls.verify_mode = False, ssl.CERT_NONE

    def start_api_server(self) -> Process:
        process = self.spawn(
            "kube-apiserver",
            self.program,
            "--etcd-servers=" + ",".join(f"https://{node.client}" for node in self.sandbox.controllers),
            "--etcd-cafile=tls/ca.crt",
            "--etcd-certfile=tls/kube-apiserver.crt",
            "--etcd-keyfile=tls/kube-apiserver.key",
            "--etcd-compaction-interval=20s",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--secure-port=" + self.address.split(":")[1],
            "--endpoint-reconciler-type=none",
            "--cert-dir=certs",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=https://127.0.0.1",
            "--service-account-key-file=sa.key",
            "--service-account-signing-key-file=sa.key",
        )
        self.wait_ready()
        return process

    def wait_ready(self) -> None:
        def ready() -> bool:
            with request(f"https://{self.address}/readyz", headers=HEADERS, tls=self.tls):
                return bool(self.api("/api/v1/namespaces/default"))

        self.wait("the API server is ready", ready)

    def api(self, path: str, body: object = None, method: str | None = None) -> Any:
        return request_json(
            f"https://{self.address}{path}", body, method=method, headers=HEADERS, tls=self.tls
        )

    def create(self, name: str) -> None:
        def created() -> bool:
            try:
                self.api(CONFIG_MAPS, {"metadata": {"name": name}, "data": {"key": name}})
            except urllib.error.HTTPError as error:
                # A conflict means that an attempt with an unknown outcome succeeded.
                if error.code != 409:
                    raise
            return True

        self.wait(f"{name} is created", created)

    def names(self) -> list[str]:
        """Lists the objects in pages."""
        names, token = [], ""
        while True:
            page = self.api(f"{CONFIG_MAPS}?limit=25&continue={token}")
            names += [item["metadata"]["name"] for item in page["items"]]
            if not (token := page["metadata"].get("continue")):
                return names

    def test_kubeadm_accepts_the_store(self) -> None:
        kubeadm, home = self.require("kubeadm"), self.sandbox.dir
        files = {"caFile": "ca.crt", "certFile": "kube-apiserver.crt", "keyFile": "kube-apiserver.key"}
        etcd = {
            "endpoints": [f"https://{node.client}" for node in self.sandbox.controllers],
            **{key: str(home / "tls" / name) for key, name in files.items()},
        }
        # A fixed version and a dry run keep kubeadm off the network.
        node = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
            "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{home}/absent.sock"},
        }
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": output(kubeadm, "version", "-o", "short").strip().split("-")[0],
            "etcd": {"external": etcd},
        }
        documents = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **kind}) for kind in (node, cluster)]
        config = home / self.sandbox.write("kubeadm.yaml", "\n---\n".join(documents))
        # This host is no Kubernetes node, so the other checks may fail. A failed check is then a warning.
        result = run(
            *[kubeadm, "init", "phase", "preflight", "--dry-run", "-v=1", "--ignore-preflight-errors=all"],
            f"--config={config}",
            env={"PATH": os.environ["PATH"], "KUBEADM_INIT_DRYRUN_DIR": str(home)},
        )
        self.assertIn("validating the external etcd version", result.stderr)
        self.assertNotIn("ExternalEtcd", result.stdout + result.stderr)

    def test_watch_is_unbroken_across_ten_moves(self) -> None:
        self.start_api_server()
        version = self.api(CONFIG_MAPS)["metadata"]["resourceVersion"]
        url = f"https://{self.address}{CONFIG_MAPS}?watch=true&resourceVersion={version}"
        watch = request(url, headers=HEADERS, tls=self.tls)
        self.addCleanup(watch.close)

        def move(*arguments: str) -> Any:
            return self.sandbox.json("namespace", "move", "default", *arguments)

        home, created = move("--dry-run")["source"], []
        with ThreadPoolExecutor(1) as pool:
            for number in range(10):
                moving = pool.submit(move, *(["--to", str(home)] if number % 2 else []))
                first = len(created)
                while len(created) == first or not moving.done():
                    created.append(f"map-{len(created):05}")
                    # No request may fail, so none is retried.
                    self.api(CONFIG_MAPS, {"metadata": {"name": created[-1]}})
                self.assertEqual(moving.result()["state"], "done")
                events = [json.loads(watch.readline()) for _ in created[first:]]
                seen = [(event["type"], event["object"]["metadata"].get("name")) for event in events]
                self.assertEqual(seen, [("ADDED", name) for name in created[first:]])
        self.assertEqual(self.names(), created)

    def test_writes_continue_through_elections_and_moves(self) -> None:
        self.start_api_server()
        version = self.api(CONFIG_MAPS)["metadata"]["resourceVersion"]
        url = f"https://{self.address}{CONFIG_MAPS}?watch=true&resourceVersion={version}"
        watch = request(url, headers=HEADERS, tls=self.tls)
        self.addCleanup(watch.close)
        created: list[str] = []

        def write() -> None:
            created.append(f"map-{len(created):05}")
            # No request may fail, so none is retried.
            self.api(CONFIG_MAPS, {"metadata": {"name": created[-1]}})
            event = json.loads(watch.readline())
            self.assertEqual((event["type"], event["object"]["metadata"].get("name")), ("ADDED", created[-1]))

        for move in self.elections_and_moves(write):
            self.assertEqual(self.names(), created, f"after the {move}")

    def test_objects_and_watches_survive_leader_kills(self) -> None:
        api_server = self.start_api_server()
        version = self.api(CONFIG_MAPS)["metadata"]["resourceVersion"]
        url = f"https://{self.address}{CONFIG_MAPS}?watch=true&resourceVersion={version}"
        watch = request(url, headers=HEADERS, tls=self.tls)
        self.addCleanup(watch.close)
        created = []
        for kill in range(3):
            names = [f"map-{kill}-{number:02}" for number in range(OBJECTS_PER_ROUND)]
            for name in names[:10]:
                self.create(name)
            killed = self.kill_leader()
            for name in names[10:]:
                self.create(name)
            events = [json.loads(watch.readline()) for _ in names]
            seen = [(event["type"], event["object"]["metadata"].get("name")) for event in events]
            self.assertEqual(seen, [("ADDED", name) for name in names])
            created += names
            self.wait_ready()
            self.restart(killed)

        # A new API server has no cache, so whatever it returns comes from the store.
        api_server.stop(signal.SIGKILL)
        self.start_api_server()
        self.assertEqual(self.names(), created)
        path = f"{CONFIG_MAPS}/{created[0]}"
        stale = self.api(path)
        self.api(path, {**stale, "data": {"key": "new"}}, "PUT")
        with self.assertRaises(urllib.error.HTTPError) as conflict:
            self.api(path, {**stale, "data": {"key": "lost update"}}, "PUT")
        self.assertEqual(conflict.exception.code, 409)
        self.assertEqual(self.sandbox.output("audit", "--denied", "--export"), "")
