"""The chart brings back a cluster that has lost every claim, with the data of its services."""

from __future__ import annotations

import base64
import contextlib

from tests.compat.harness import until
from tests.integration.databases import PASSWORD
from tests.integration.kubernetes.image import IMAGE
from tests.integration.kubernetes.installed import INSTANCES, OWN, PSQL, Installed, InstalledTest
from tests.integration.recipes.clients import Postgres

POD = f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never" }}'
NO_FINALIZERS = '--patch={"metadata": {"finalizers": null}}'
SERVICES = {
    "db": '[components.postgres]\nrecipe = "postgres"\npassword = "password"\n'
    f"instances = 1\nroles.acks = 0\n{POD}",
    "files": f'command = ["sh", "-c", "exec sleep 86400"]\nstop_grace = "1s"\nvolume = {{}}\n{POD}',
}


class RestoreTest(InstalledTest):
    def install(self, *arguments):
        self.installed.helm("install", "--create-namespace", *arguments)
        self.installed.cluster.wait_chart()
        self.installed.log_in()

    def connect(self):
        (member,) = self.installed.sandbox.json("instance", "list", "db")["instances"]
        assert member["state"] == "ready", member
        return contextlib.closing(Postgres(PSQL, member["addresses"]["sql"]))

    def in_files(self, script):
        return self.installed.sandbox.output("instance", "exec", "files", "--", "sh", "-c", script)

    def test_services_return_under_their_names(self):
        installed = self.installed = Installed(1, ["postgres"])
        cluster, sandbox = installed.cluster, installed.sandbox
        cluster.add_volumes("east-1", 16)
        installed.start_repository()
        self.install()
        secret = ["secret", "set", "password", "--file", sandbox.write("password", PASSWORD)]
        until("the cluster responds", lambda: sandbox.output(*secret))
        for name, text in SERVICES.items():
            sandbox.output(
                "service", "apply", sandbox.write("service.toml", f'name = "{name}"\n{text}'), "--wait"
            )
        until("both are covered", lambda: [it["gap"] for it in sandbox.json("status")["backups"]] == ["", ""])
        digest = self.in_files("head -c 40000000 /dev/urandom >photo; cksum photo")
        sandbox.output("service", "backup", "create", "files", "--wait")
        with self.connect() as database:
            database.query("create table orders as select 7 as id")
            (segment,) = database.query("select pg_walfile_name(pg_switch_wal())")
        until("the row is archived", lambda: list(sandbox.dir.glob(f"repository/**/{segment}-*")))
        keyring = base64.b64decode(cluster.get(OWN, "secret", "holdfast-keyring")["data"]["keyring"]).decode()

        cluster.helm("uninstall", "holdfast", OWN, "--no-hooks")
        for namespace in [OWN, INSTANCES]:
            objects = cluster.kubectl(
                namespace, "get", "pods,pvc,cm,secrets,svc,leases", "--output=name"
            ).split()
            for name in objects:
                cluster.attempt(namespace, "delete", name, "--wait=false")
                cluster.attempt(namespace, "patch", name, "--type=merge", NO_FINALIZERS)
            until("its Pods are gone", lambda it=namespace: not cluster.get(it, "pods,pvc")["items"])
        file = sandbox.dir / sandbox.write("keyring", keyring)
        cluster.kubectl(OWN, "create", "secret", "generic", "restored-keyring", f"--from-file={file}")
        self.install("--set=controller.keyringSecret=restored-keyring,controller.restore=latest")

        with until("the database is back", self.connect) as database:
            self.assertEqual(database.query("select id from orders"), ["7"])
        self.assertEqual(until("the files are back", lambda: self.in_files("cksum photo")), digest)
