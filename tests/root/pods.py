"""Runs nodes like the pods of deploy/kubernetes: same settings and names, a read-only root, and changing addresses.

Runs inside its own namespaces: `python -m tests.root.pods NAME`.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from lastgood_server.chaos.machines.namespaces import set_up_namespaces, sh
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.tools.local import NODE_COMMAND
from lastgood_server.tools.probe import leader_of, ready, ready_checks
from tests.system.contract_client import send, with_a_leader
from tests.waiting import until

MANIFESTS = Path(__file__).parents[2] / "deploy/kubernetes"


def environment_of(spec: dict[str, Any], pod: str, namespace: str) -> dict[str, str]:
    """The variables of the container in a StatefulSet, put together as a kubelet does."""
    told = {"metadata.name": pod, "metadata.namespace": namespace}
    found: dict[str, str] = {}
    for one in spec["template"]["spec"]["containers"][0]["env"]:
        value = one.get("value") or told[one["valueFrom"]["fieldRef"]["fieldPath"]]
        found[one["name"]] = re.sub(r"\$\((\w+)\)", lambda known: found[known[1]], value)
    return found


class Pods:
    """Each has a network of its own; a name leads to where the pod is now."""

    def __init__(self, fabric: NamespaceFabric, folder: Path) -> None:
        self.fabric = fabric
        self.folder = folder
        self.names = {node: f"lastgood-{number}" for number, node in enumerate(fabric.nodes)}
        self.addresses = {node: fabric.host_of(node) for node in fabric.nodes}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.hosts = folder / "hosts"
        self.resolve()
        sh("mount", "--bind", str(self.hosts), "/etc/hosts")
        sh("mount", "-o", "remount,bind,ro", "/")

    def resolve(self) -> None:
        lines = [f"{self.addresses[node]} {name}.lastgood-nodes" for node, name in self.names.items()]
        self.hosts.write_text("127.0.0.1 localhost\n" + "\n".join(lines) + "\n")

    def start(self, node: str) -> None:
        manifest = yaml.safe_load((MANIFESTS / "base/statefulset.yaml").read_text())
        given = environment_of(manifest["spec"], self.names[node], "games")
        given["LASTGOOD_DATA"] = f"{self.folder}/{node}/node"
        (self.folder / node).mkdir(exist_ok=True)
        command = [*NODE_COMMAND, "--config", str(MANIFESTS / "three/node.toml")]
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": os.environ.get("PYTHONPATH", ""), **given}
        environment |= {"TMPDIR": str(self.folder), "PYTHONDONTWRITEBYTECODE": "1"}
        with (self.folder / f"{node}.log").open("ab") as log:
            self.running[node] = subprocess.Popen(self.fabric.command_of(node, command), env=environment, stderr=log)

    def replace(self, *nodes: str, how: signal.Signals = signal.SIGTERM) -> None:
        """The pod ends, and comes back with its volume and another address."""
        for node in nodes:
            self.running[node].send_signal(how)
        for node in nodes:
            assert self.running[node].wait(30) == (0 if how == signal.SIGTERM else -how)
        for node in nodes:
            old = self.addresses[node]
            first, _, last = old.rpartition(".")
            self.addresses[node] = f"{first}.{int(last) + 50}"
            sh("ip", "-n", node, "addr", "del", f"{old}/24", "dev", "eth0")
            sh("ip", "-n", node, "addr", "add", f"{self.addresses[node]}/24", "dev", "eth0")
        self.resolve()
        for node in nodes:
            self.start(node)

    def url(self, node: str) -> str:
        return f"http://{self.addresses[node]}:7801"

    def wait_ready(self) -> str:
        """Until the readiness probe of each says yes. Returns who leads."""

        def known() -> str | None:
            assert all(process.poll() is None for process in self.running.values()), self.logs()
            if not all(ready(ready_checks(self.url(node))) for node in self.running):
                return None
            return leader_of([self.url(node) for node in self.running])

        try:
            leader = until(known, "not all pods are ready")
        except TimeoutError:
            print(self.logs())
            raise
        return next(node for node, name in self.names.items() if name == leader)

    def logs(self) -> str:
        return "\n".join((self.folder / f"{node}.log").read_text()[-3000:] for node in self.running)

    def request(self, node: str, method: str, path: str, host: str, body: object = None) -> int:
        """Status of a request that came by that name."""
        headers = {"Host": host, "Content-Type": "application/json"}
        sent = None if body is None else json.dumps(body).encode()
        return with_a_leader(lambda: send(method, self.url(node) + path, sent, headers, 30), path, 60).status


@contextmanager
def three_pods(*, later: int) -> Iterator[Pods]:
    """`later`: how many more have a place already."""
    with tempfile.TemporaryDirectory() as name:
        sh("mount", "-t", "tmpfs", "tmpfs", name)
        with NamespaceFabric(3 + later, seed=1) as fabric:
            fabric.start()
            pods = Pods(fabric, Path(name))
            try:
                for node in list(fabric.nodes)[:3]:
                    pods.start(node)
                yield pods
            finally:
                for process in pods.running.values():
                    process.kill()
                    process.wait()
                sh("mount", "-o", "remount,bind,rw", "/")
                sh("umount", name)


def pods_come_back_elsewhere() -> None:
    with three_pods(later=1) as pods:
        leader = pods.wait_ready()
        service = "lastgood.games.svc.cluster.local:7801"
        assert pods.request("n1", "PUT", "/v1/spaces/kept", service) == 201
        assert pods.request("n1", "GET", "/v1/spaces/kept", "elsewhere.example") == 403
        pods.start("n4")
        place = "lastgood-3.lastgood-nodes"
        member = {"id": "lastgood-3", "raft": f"{place}:7811", "bulk": f"{place}:7821", "http": f"http://{place}:7801"}
        assert pods.request("n2", "POST", "/v1/cluster/members", service, member) == 201
        pods.replace(leader)
        assert pods.wait_ready() != leader, "it handed over when it was asked to end"
        pods.replace(*pods.running, how=signal.SIGKILL)  # all at once: nobody is where the others knew it
        pods.wait_ready()
        for node in pods.running:
            assert pods.request(node, "GET", "/v1/spaces/kept", service) == 200
            assert pods.request(node, "PUT", f"/v1/spaces/by-{node}", service) == 201, "passed on to the leader"


if __name__ == "__main__":
    set_up_namespaces()
    known: Any = globals()[sys.argv[1]]
    known()
