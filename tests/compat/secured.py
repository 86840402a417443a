"""A cluster with TLS on every connection that Holdfast makes, and with authorization."""

import ssl

from tests.compat.applications import Hosts
from tests.compat.harness import until
from tests.compat.wire import Channel

# Agents and load balancers renew their certificates after two thirds of the lifetime. The rest of it,
# and the time for which a controller trusts its copy of the policy, tolerate an overloaded machine.
SETTINGS = ["--set=tls.lifetime_ms=180000", "--set=auth.max_staleness_ms=60000"]


class SecuredHosts(Hosts):
    """Agents and load balancers join with tokens. Other clients are an administrator."""

    def __init__(self, program):
        super().__init__(program)
        self.joined = []
        self.output("tls", "init")
        self.output("tls", "issue", "user", "admin", "--admin")
        hosts = ["127.0.0.1", *(f"{self.network}.{number}" for number in [1, 2, 3])]
        self.output("tls", "issue", "server", "server", *(f"--host={host}" for host in hosts))
        files = {
            "CACERT": "ca.crt",
            "CERT": "admin.crt",
            "KEY": "admin.key",
            "ENTITY_CERT": "server.crt",
            "ENTITY_KEY": "server.key",
        }
        self.credentials = {f"HOLDFAST_{name}": str(self.dir / "tls" / file) for name, file in files.items()}
        self.environment.update(self.credentials)
        self.https, self.grpc = self.context("http/1.1"), self.context("h2")

    def context(self, protocol):
        context = ssl.create_default_context(cafile=self.dir / "tls/ca.crt")
        context.load_cert_chain(self.dir / "tls/admin.crt", self.dir / "tls/admin.key")
        context.set_alpn_protocols([protocol])
        return context

    def channel(self, controller):
        return Channel(controller.client, tls=self.grpc)

    def serve(self, name, *extra):
        self.output("tls", "issue", "controller", name, "--host", "127.0.0.1")
        files = {"ca": "ca.crt", "ca_key": "ca.key", "cert": f"{name}.crt", "key": f"{name}.key"}
        settings = [f"--set=tls.{key}=tls/{file}" for key, file in files.items()]
        return super().serve(name, *settings, *SETTINGS, *extra)

    def cluster(self, nodes, partitions, *extra):
        super().cluster(nodes, partitions, *extra)
        self.output("auth", "role", "apply", "balancer", "--verbs", "read,report", "--resources", "services")
        self.output("auth", "enable")

    def join(self, kind, name):
        """Returns the flags for a new process's certificate."""
        token = self.write("token", self.output("tls", "token", kind, name))
        directory = self.dir / "tls" / name
        self.output("tls", "join", token, "--dir", directory)
        self.joined.append(directory / "tls.crt")
        return [f"--cacert={directory}/ca.crt", f"--cert={directory}/tls.crt", f"--key={directory}/tls.key"]

    def start_agent(self, name, *extra):
        return super().start_agent(name, *self.join("agent", name), *extra)

    def start_balancer(self, name, *arguments):
        """Its HTTP listeners terminate TLS, and require a client certificate."""
        self.output("auth", "bind", f"user:{name}", "balancer")
        listener = ["--tls-cert=tls/server.crt", "--tls-key=tls/server.key", "--tls-client-ca=tls/ca.crt"]
        return super().start_balancer(name, *self.join("lb", name), *listener, *arguments)

    def certificates(self):
        """Returns those of the processes that have joined."""
        return {path: path.read_text() for path in self.joined}

    def await_renewals(self, certificates):
        for path, text in certificates.items():
            until(f"{path} is renewed", lambda path=path, text=text: path.read_text() != text)
