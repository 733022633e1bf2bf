"""Machines as in a cloud: with host names whose lookups are slow, a memory limit, and a further host for a client."""

import itertools
import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from lastgood_server.chaos.machines.namespaces import sh
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.chaos.machines.setup import Machines
from lastgood_server.cluster.config import Peer
from lastgood_server.cluster.telemetry.memory_usage import PHYSICAL_BYTES
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.local_secrets import CERTS_DIRECTORY
from lastgood_server.tools.localfiles import LocalNode

SLOW_DOMAIN: Final = ".slow.test"  # shim.c resolves ADDRESS.slow.test to ADDRESS after 5 s
NODE_RTT_MS: Final = 150
CLIENT_RTT_MS: Final = 300
JITTER_MS: Final = 15  # in each direction
UPLINK_BYTES_PER_S: Final = 250_000
SYNC_S: Final = 0.03
MEMORY_LIMIT_BYTES: Final = 512 << 20
FRAME_BYTES: Final = 1_514
SENT_BYTES_COLUMN: Final = 8
LAUNCH_MARKER: Final = "chaos-launches-the-node"  # separates the runs in a node's log


def _with_slow_name(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"{host}{SLOW_DOMAIN}:{port}"


class CloudFabric(NamespaceFabric):
    """The nodes advertise names, and the game's clients use their IP addresses. The last host runs no node."""

    def __init__(self, count: int, *, seed: int = 0, switch: bool = True) -> None:
        super().__init__(count + 1, seed=seed, switch=switch)
        self.client_host = self.nodes[-1]

    def address_of(self, node: LocalNode) -> Peer:
        return Peer(node.id, *map(_with_slow_name, (node.raft, node.bulk, node.http)))

    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        return [self.address_of(node) for node in nodes]

    def published_urls(self, nodes: Sequence[LocalNode]) -> dict[str, str]:
        return {node.id: node.http for node in nodes}

    def add_distance(self) -> None:
        for src, dst in itertools.permutations(self.nodes, 2):
            rtt_ms = CLIENT_RTT_MS if self.client_host in (src, dst) else NODE_RTT_MS
            rate = UPLINK_BYTES_PER_S if src == self.client_host else 0
            self.shape(src, dst, delay_ms=rtt_ms / 2, jitter_ms=JITTER_MS, rate=rate, keeps_order=True)

    def client_sent_bytes(self) -> int:
        """Returns the bytes that the client's host has sent, without the retransmissions of TCP."""
        tables = sh(*self.command_of(self.client_host, ["cat", "/proc/net/dev", "/proc/net/snmp"]))
        _, _, device_counters = tables.partition("eth1:")
        names, values = (line.split() for line in tables.splitlines() if line.startswith("Tcp:"))
        retransmitted_frames = int(values[names.index("RetransSegs")])
        return int(device_counters.split()[SENT_BYTES_COLUMN]) - retransmitted_frames * FRAME_BYTES


class CloudMachines(Machines):
    """The nodes use ordinary directories instead of disks that can fail, because the game day erases them."""

    fabric_class = CloudFabric
    fabric: CloudFabric

    def __init__(self, directory: Path, *, nodes: int, seed: int, missing: Collection[str] = ()) -> None:
        super().__init__(directory, nodes=nodes, seed=seed, missing={*missing, "disks"})

    def build(self, cluster: LocalCluster) -> None:
        from lastgood_server.tools import certs  # it loads a slow library, and every chaos command imports this module

        super().build(cluster)
        directory = cluster.folder / CERTS_DIRECTORY
        for node_id in cluster.ids:
            for path in directory.glob(f"{node_id}.*"):  # the certificate is valid only for the loopback address
                path.unlink()
            host = self.fabric.host_of(node_id)
            certs.create_certificates(directory, {node_id: (host, host + SLOW_DOMAIN)}, now=certs.utc_now())

    def launch(
        self, node_id: str, command: Sequence[str], environ: Mapping[str, str]
    ) -> tuple[Sequence[str], Mapping[str, str]]:
        group = self._groups.limit_memory(node_id, MEMORY_LIMIT_BYTES)
        script = f'echo $$ > "$0" && echo {LAUNCH_MARKER} && exec "$@"'
        return super().launch(node_id, ["sh", "-c", script, str(group / "cgroup.procs"), *command], environ)

    def launch_client(self, command: Sequence[str]) -> tuple[Sequence[str], Mapping[str, str]]:
        """Returns the command and environment that run a program on the client's host."""
        environ = {**os.environ, "LD_PRELOAD": str(self._shim_library)}
        return self.fabric.command_of(self.fabric.client_host, command), environ

    def slow_down(self) -> None:
        """Delays the packets and the syncs from now on."""
        self.fabric.add_distance()
        for shim in self._shims.values():
            shim.slow_syncs(SYNC_S)

    def end_live_faults(self) -> None:
        super().end_live_faults()
        for node_id in self._shims:
            self._groups.limit_memory(node_id, PHYSICAL_BYTES)

    def oom_kill_count(self) -> int:
        return self._groups.oom_kill_count()
