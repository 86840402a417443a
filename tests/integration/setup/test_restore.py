"""Loses every host of a shop whose only setting for backups is its repository, and brings it back."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time

from tests.compat.harness import require, spawn, until
from tests.integration.setup.machines import HERE, ROOT, SetupTest

S3 = (
    "export AWS_ENDPOINT=http://10.0.0.254:9000 AWS_REGION=us-east-1"
    " AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=key"
)
REPOSITORY = "--repository s3://backups/shop"
SHOP = """
command: [python3, /srv/shared/shop.py, %s]
environment: { PGHOST: 127.0.0.1, PGUSER: shop }
secrets: { PGPASSWORD: shop-password }
"""
SERVICES = """
name: db
generate_secrets: [postgres-password, shop-password]
components:
  postgres:
    recipe: postgres
    password: postgres-password
    users: { shop: shop-password }
    databases: { shop: shop }
---
name: cache
components: { redis: { recipe: redis, password: redis-password } }
---
name: uploads
command: [python3, /srv/shared/uploads.py]
volume: {}
ports: { http: 0 }
readiness: { http: / }
traffic: { listen: ["127.0.0.1:8081"] }
---
name: scratch
command: [sleep, infinity]
volume: {}
backup: false
"""
APPLICATION = f"""
name: migrate{SHOP % "migrate"}task: {{}}
---
name: web{SHOP % "web"}before_update: migrate
ports: {{ http: 0 }}
readiness: {{ http: / }}
traffic: {{ listen: ["127.0.0.1:8080"] }}
---
name: orders
command: [sh, -c, "psql -h 127.0.0.1 -U shop -XAtc 'select id from orders'"]
secrets: {{ PGPASSWORD: shop-password }}
task: {{}}
"""
WRITER = """
    for ((id = 1; ; id++)); do
        curl -fsm 20 -o /dev/null -X PUT 127.0.0.1:8080/orders/$id &&
            echo $id $(date +%s) >>/srv/shared/acknowledged
        sleep 0.2
    done
"""
REDIS = "REDISCLI_AUTH=secret redis-cli -e"
# The manual's bound for PostgreSQL, and time for the upload.
ARCHIVED_WITHIN_S = 45


class RestoreTest(SetupTest):
    def start_s3(self):
        server, directory = require(self.id(), "test", "s3s-fs"), self.site.dir / "s3"
        (directory / "backups").mkdir(parents=True)
        options = ["--host=10.0.0.254", "--port=9000", "--access-key=id", "--secret-key=key"]
        child = spawn(self.site.dir / "s3.log", server, *options, directory)
        self.addCleanup(child.wait)
        self.addCleanup(child.kill)

    def create_cluster(self, first_command, keyring=""):
        """Runs one command on each host."""
        hosts = [self.one, self.two, self.three]
        for machine in hosts:
            machine.boot().shell("systemctl disable --now postgresql redis-server")
        printed = self.one.shell(f"cat >keyring; {S3}; exec 2>&1; {first_command}", keyring)
        join = next(line for line in printed.splitlines() if "holdfast setup --join" in line)
        for machine in hosts[1:]:
            machine.shell(f"{S3}; {join}")
        return printed

    def gaps(self):
        listed = self.one.json("status")["backups"]
        return {it["service"]: it["gap"] for it in listed if it["service"] != "default/scratch"}

    def test_shop_returns_with_one_command_on_each_host(self):
        self.start_s3()
        for program in [ROOT / "examples/shop/shop.py", HERE / "uploads.py"]:
            shutil.copy(program, self.site.shared)
        self.create_cluster(f"holdfast setup --new {REPOSITORY}")
        one = self.one
        one.shell("holdfast secret set redis-password", "secret")
        for name, text in [("data", SERVICES), ("shop", APPLICATION)]:
            one.shell(f"cat >{name}.yaml; holdfast service apply {name}.yaml --wait", text)
        covered = {f"default/{name}": "" for name in ["db", "cache", "uploads"]}
        until("every service has a backup", lambda: self.gaps() == covered)

        writer = subprocess.Popen(one.command(WRITER))
        self.addCleanup(writer.wait)
        self.addCleanup(writer.kill)
        digest = one.shell("head -c 3M /dev/urandom >photo; curl -fsT photo 127.0.0.1:8081; md5sum <photo")
        one.shell(f"{REDIS} set cart full; {REDIS} wait 2 0")
        # These two have no log, and their next backup is due in a day.
        one.shell("for name in uploads cache; do holdfast service backup create $name --wait; done")
        time.sleep(ARCHIVED_WITHIN_S + 10)
        keyring, lost_at = one.shell("cat /etc/holdfast/keyring"), time.time()
        for machine in self.machines.values():
            machine.erase()

        started = time.monotonic()
        printed = self.create_cluster(f"holdfast setup --restore {REPOSITORY} --keyring keyring", keyring)
        for name in covered:
            self.assertIn(name, printed)
        until(
            "the shop serves", lambda: self.three.shell("curl -fsm 5 -X PUT 127.0.0.1:8080/orders/new"), 300
        )
        print(f"{time.monotonic() - started:.0f} s until the first order", file=sys.stderr)
        photo = until(
            "uploads serves", lambda: self.two.shell("curl -fso photo 127.0.0.1:8081/photo; md5sum <photo")
        )
        self.assertEqual(photo, digest)
        self.assertEqual(until("Redis serves", lambda: self.two.shell(f"{REDIS} get cart")), "full")
        stored = set(one.shell("holdfast task run orders --wait; holdfast task logs orders").split())
        written = [line.split() for line in (self.site.shared / "acknowledged").read_text().splitlines()]
        promised = {order for order, second in written if int(second) < lost_at - ARCHIVED_WITHIN_S}
        self.assertTrue(promised)
        self.assertEqual(promised - stored, set())
        # A service without a backup never serves an empty volume.
        self.assertEqual([it["state"] for it in one.json("instance list scratch")["instances"]], ["lost"])
        self.assert_fails(one, "holdfast status --check", "default/scratch: its data was lost")
        one.shell("holdfast service delete scratch --yes")
        self.wait_healthy(one, ["one", "two", "three"])
        until("every service has a new backup", lambda: self.gaps() == covered)
