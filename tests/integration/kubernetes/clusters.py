"""Real Kubernetes clusters on one machine. Use it only in the namespaces that the test runner creates.

The test's network namespace is the router, and runs etcd, CoreDNS and the control planes. It has no other
interface, so no program can reach anything outside. Each node has its own namespaces, containerd and kubelet.

    10.0.0.1        the router, DNS, and plain hosts
    10.0.C.N        node N of cluster C
    10.C.0.1:443    its API server, at the cluster IP of the `kubernetes` Service
    10.C.N.0/24     the node's Pods

There is no kube-proxy. Headless Services work, and the API server calls a webhook's endpoints directly.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.compat.harness import DEADLINE, Process, Sandbox, output, run, until
from tests.integration.isolation import ROUTER, create_cgroup, create_network, create_router
from tests.integration.kubernetes import image

VOLUMES_PER_NODE = 24
CNI_PLUGINS = ["ptp", "host-local", "loopback"]
PROGRAMS = [
    *["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "helm", "coredns"],
    *["containerd", "ctr", "runc", "etcd", "ip", "nsenter", "unshare", "openssl", "ldd", "pgrep"],
    *CNI_PLUGINS,
    *image.PROGRAMS,
]
# Fewer controllers start faster and use less CPU.
CONTROLLERS = """
    deployment replicaset statefulset endpointslice disruption garbagecollector namespace nodelifecycle podgc
    persistentvolume-binder pv-protection pvc-protection root-ca-cert-publisher serviceaccount
    clusterrole-aggregation job
"""


def assert_stays(seconds: int, read: Callable[[], object]) -> None:
    first, end = read(), time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(1)
        latest = read()
        assert latest == first, f"{first} changed to {latest}"


def write_json(path: Path, value: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))
    return path


class Machine:
    """What the clusters share: the network, the image, the CA, etcd and DNS."""

    def __init__(self, sizes: dict[str, int], databases: Sequence[str] = ()) -> None:
        """Starts a cluster of each name and number of nodes. The image has Redis and these `databases`."""
        self.dir = Path(os.environ["HOLDFAST_TEST_ISOLATED"])
        create_router()
        holdfast = os.environ.get("HOLDFAST_BIN")
        # The end of the PID namespace ends its processes.
        self.sandbox = Sandbox(Path(holdfast or "holdfast"), self.dir)
        self.sandbox.environment.update(os.environ)
        self.sandbox.launch("etcd", "etcd", "--data-dir", self.dir / "etcd", "--unsafe-no-fsync")
        self.image = image.build(self.dir / "image", Path(holdfast) if holdfast else None, databases)
        (self.dir / "cni").mkdir()
        for plugin in CNI_PLUGINS:
            (self.dir / "cni" / plugin).symlink_to(shutil.which(plugin) or plugin)
        self.ca = self.issue("ca")
        self.clusters = {name: Cluster(self, name, number) for number, name in enumerate(sizes, 1)}
        for name, cluster in self.clusters.items():
            cluster.start(sizes[name])
        self.start_dns()
        for cluster in self.clusters.values():
            cluster.wait_ready()

    def issue(self, name: str, *extensions: str) -> Path:
        """Returns the certificate, which has its key beside it. Without extensions, it is a CA."""
        key, certificate = self.dir / f"{name}.key", self.dir / f"{name}.crt"
        command: list[object] = ["openssl", "req", "-x509", "-nodes", "-days", 2, "-subj", f"/CN={name}"]
        command += [
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-keyout",
            key,
            "-out",
            certificate,
        ]
        if extensions:
            command += ["-CA", self.ca, "-CAkey", self.ca.with_suffix(".key")]
            for extension in ["basicConstraints=CA:FALSE", *extensions]:
                command += ["-addext", extension]
        output(*command)
        return certificate

    def start_dns(self) -> None:
        zones = [
            f"{cluster.domain} {{\nkubernetes {{\nkubeconfig {cluster.kubeconfig} test\nttl 1\n}}\n}}\n"
            for cluster in self.clusters.values()
        ]
        (self.dir / "Corefile").write_text("".join(zones))
        self.sandbox.launch("coredns", "coredns", "-conf", self.dir / "Corefile")
        (self.dir / "resolv.conf").write_text(f"nameserver {ROUTER}\n")
        output("mount", "--bind", self.dir / "resolv.conf", "/etc/resolv.conf")


class Cluster:
    """A control plane and its nodes. The users `admin` and `stranger` may do everything."""

    def __init__(self, machine: Machine, name: str, number: int) -> None:
        self.machine, self.name, self.number = machine, name, number
        self.dir, self.domain, self.address = machine.dir / name, f"{name}.test", f"10.{number}.0.1"
        self.kubeconfig = self.write_kubeconfig(self.dir / "kubeconfig", "admin")
        self.nodes: dict[str, Process] = {}
        self.volumes = itertools.count()
        output("ip", "address", "add", f"{self.address}/32", "dev", "router")
        users = [
            "admin",
            "stranger",
            "agent",
            "operator",
            "system:kube-controller-manager",
            "system:kube-scheduler",
        ]
        tokens = [f"{user},{user},{user},system:masters\n" for user in users]
        for node in (f"system:node:{name}-{index}" for index in range(1, 10)):
            tokens.append(f"{node},{node},{node},system:nodes\n")
        (self.dir / "tokens.csv").write_text("".join(tokens))
        certificate = machine.issue(f"{name}-api", f"subjectAltName=IP:{self.address}")
        key = certificate.with_suffix(".key")
        self.api_server = machine.sandbox.launch(
            f"{name}/kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--etcd-prefix=/{name}",
            "--etcd-compaction-interval=0",
            f"--bind-address={self.address}",
            f"--advertise-address={self.address}",
            "--secure-port=443",
            f"--service-cluster-ip-range=10.{number}.0.0/24",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={self.dir}/tokens.csv",
            f"--client-ca-file={machine.ca}",
            "--authorization-mode=Node,RBAC",
            f"--service-account-issuer=https://{self.address}",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            f"--admission-control-config-file={self.write_admission_config()}",
            f"--audit-policy-file={self.write_audit_policy()}",
            f"--audit-log-path={self.dir}/audit.log",
            "--enable-aggregator-routing",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def write_kubeconfig(self, path: Path, token: str) -> Path:
        server = {"server": f"https://{self.address}", "certificate-authority": str(self.machine.ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        return write_json(path, config)

    def write_audit_policy(self) -> Path:
        rules = [
            {"level": "None", "resources": [{"group": "", "resources": ["pods/exec", "pods/log"]}]},
            {"level": "None", "verbs": ["watch"]},
            {"level": "Metadata", "users": ["agent", "operator"]},
        ]
        policy = {
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": rules,
        }
        return write_json(self.dir / "audit.json", policy)

    def write_admission_config(self) -> Path:
        """Makes the API server present the certificate `NAME-api-client` to webhooks."""
        certificate = self.machine.issue(f"{self.name}-api-client", "extendedKeyUsage=clientAuth")
        user = {"client-certificate": str(certificate), "client-key": str(certificate.with_suffix(".key"))}
        users = {"apiVersion": "v1", "kind": "Config", "users": [{"name": "*", "user": user}]}
        version = {"apiVersion": "apiserver.config.k8s.io/v1"}
        kubeconfig = write_json(self.dir / "webhook-kubeconfig", users)
        webhooks = {**version, "kind": "WebhookAdmissionConfiguration", "kubeConfigFile": str(kubeconfig)}
        plugins = [{"name": "ValidatingAdmissionWebhook", "configuration": webhooks}]
        config = {**version, "kind": "AdmissionConfiguration", "plugins": plugins}
        return write_json(self.dir / "admission.json", config)

    def start(self, nodes: int) -> None:
        until(f"the API server of {self.name} is ready", lambda: self.kubectl("get", "--raw", "/readyz"))
        controllers = [f"--controllers={','.join(CONTROLLERS.split())}", f"--root-ca-file={self.machine.ca}"]
        controllers += [f"--flex-volume-plugin-dir={self.dir}/flex", "--node-monitor-grace-period=5m"]
        for program, flags in [("kube-controller-manager", controllers), ("kube-scheduler", [])]:
            kubeconfig = self.write_kubeconfig(self.dir / f"{program}.json", f"system:{program}")
            common = [f"--kubeconfig={kubeconfig}", "--secure-port=0", "--leader-elect=false"]
            self.machine.sandbox.launch(f"{self.name}/{program}", program, *common, *flags)
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": "local",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
            "allowVolumeExpansion": True,
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        self.create([storage_class])
        for index in range(1, nodes + 1):
            self.add_node(index)

    def add_node(self, index: int) -> None:
        name, address = f"{self.name}-{index}", f"10.0.{self.number}.{index}"
        directory, pods = self.dir / name, f"10.{self.number}.{index}.0/24"
        create_network(name, address)
        output("ip", "route", "add", pods, "via", address)
        self.write_kubeconfig(directory / "kubeconfig", f"system:node:{name}")
        ipam = {"type": "host-local", "subnet": pods, "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "0.3.1", "name": "pods", "type": "ptp", "ipam": ipam}
        write_json(directory / "cni/pods.conf", network)
        # An overlay cannot be stacked on another, as in a container.
        is_stacked = "overlay" in output("stat", "--file-system", "--format=%T", directory)
        self.snapshotter = snapshotter = "native" if is_stacked else "overlayfs"
        (directory / "containerd.toml").write_text(f"""
            version = 2
            root = "{directory}/containerd"
            disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{image.IMAGE}"
            restrict_oom_score_adj = true
            disable_apparmor = true
            cni = {{ conf_dir = "{directory}/cni", bin_dir = "{self.machine.dir}/cni" }}
            containerd.snapshotter = "{snapshotter}"
        """)
        write_json(directory / "kubelet.json", self.kubelet_config(name))
        self.nodes[name] = self.machine.sandbox.launch(
            f"{self.name}/{name}/kubelet",
            *["nsenter", f"--net=/run/netns/{name}", "unshare", "--pid", "--kill-child", "--mount-proc"],
            *[Path(__file__).with_name("node.sh"), directory, name, address, self.machine.image, snapshotter],
        )
        self.add_volumes(name, VOLUMES_PER_NODE)

    def add_volumes(self, node: str, count: int) -> None:
        """A volume is used only once."""
        self.create(
            [local_volume(node, self.dir / node / f"volume-{next(self.volumes)}") for _ in range(count)]
        )

    def kubelet_config(self, node: str) -> dict[str, Any]:
        """Also creates the node's cgroup, which the test runner removes."""
        cgroup = create_cgroup(node)
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": f"/{cgroup}",
            "enforceNodeAllocatable": [],
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "protectKernelDefaults": True,
            "makeIPTablesUtilChains": False,
            "hairpinMode": "none",
            "clusterDNS": [ROUTER],
            "clusterDomain": self.domain,
            "resolvConf": "",
            "localStorageCapacityIsolation": False,
            "evictionHard": {"memory.available": "1Mi"},
            "imageGCHighThresholdPercent": 100,
            "crashLoopBackOff": {"maxContainerRestartPeriod": "10s"},
            "featureGates": {"KubeletCrashLoopBackOffMax": True},
            "volumePluginDir": str(self.dir / "flex"),
        }

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            nodes = self.get("nodes")["items"]
            return len(nodes) == len(self.nodes) and not any(node["spec"].get("taints") for node in nodes)

        until(f"the nodes of {self.name} are ready", is_ready)
        until("Pods can be created", lambda: self.get("serviceaccount", "default"))

    def wait_rollout(self, *arguments: object) -> None:
        self.kubectl("rollout", "status", f"--timeout={DEADLINE}s", *arguments)

    def wait_chart(self) -> None:
        """Waits until all of the chart's Pods are ready and up to date."""
        own = "--namespace=holdfast"

        def is_updated() -> bool:
            sets = self.get(own, "statefulsets")["items"]
            return all(
                it["status"].get("observedGeneration") == it["metadata"]["generation"]
                and it["status"].get("readyReplicas")
                == it["status"].get("updatedReplicas")
                == it["spec"]["replicas"]
                for it in sets
            )

        until("the controllers are up to date", is_updated, 2 * DEADLINE)
        for deployment in self.kubectl(own, "get", "deployments", "--output=name").split():
            self.wait_rollout(own, deployment)

    def import_image(self, node: str, archive: Path) -> None:
        inside = ["nsenter", "--mount", f"--target={self.kubelet_pid(node)}"]
        output(
            *inside,
            "ctr",
            "--namespace=k8s.io",
            "images",
            "import",
            f"--snapshotter={self.snapshotter}",
            archive,
        )

    def set_link(self, node: str, state: str) -> None:
        """With `down`, cuts a node and its Pods off."""
        output("ip", "link", "set", node, state)

    def count_requests(self, user: str) -> int:
        """Returns the number of a user's requests so far, except for `exec`, logs and watches."""
        events = map(json.loads, (self.dir / "audit.log").read_text().split("\n")[:-1])
        return sum(event["user"]["username"] == user for event in events)

    def kubelet_pid(self, node: str) -> int:
        return int(output("pgrep", "--full", f"^kubelet .*--hostname-override {node} "))

    def attempt(self, *arguments: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs kubectl, which may fail."""
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", *arguments, stdin=stdin)

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return output("kubectl", f"--kubeconfig={self.kubeconfig}", *arguments, stdin=stdin)

    def helm(self, *arguments: object) -> str:
        return output("helm", f"--kubeconfig={self.kubeconfig}", *arguments)

    def get(self, *arguments: object) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def create(self, objects: Sequence[object]) -> None:
        items = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl("create", "--validate=false", "--filename=-", stdin=items)


def local_volume(node: str, path: Path) -> dict[str, Any]:
    path.mkdir()
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"{node}-{path.name}"},
        "spec": {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }
