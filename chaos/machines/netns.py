"""Gives each node a network namespace on a bridge, so that real packets can be dropped, duplicated and reordered.

                     bridge br0 (clients at 10.99.0.1)
    n1: eth0 ──┬───────────┬───────────┐          cuts: nft drops directed pairs on the bridge, atomically
    n1: eth1 ──┴ user-space switch ────┘          delay, jitter, loss, duplication, reordering, rate

Traffic normally crosses the bridge. Only directed links with traffic shaping are routed through the switch
(`tapswitch.py`), so the other links have no overhead. This module must run inside private namespaces (`namespaces.py`).
Device names therefore need not be unique, and the kernel removes the devices when the last process exits.
"""

import json
import time
from collections.abc import Iterable, Sequence
from typing import Final

from lastgood_server.chaos.machines.namespaces import NETNS, NamespaceError, sh
from lastgood_server.chaos.network.links import LISTENERS, BaseFabric, FabricError, NetworkProcess
from lastgood_server.cluster.config import Peer
from lastgood_server.tools.localfiles import LocalNode

BRIDGE: Final = "br0"
CLIENT_ADDRESS: Final = "10.99.0.1"
RESET_S: Final = 0.15  # longer than a heartbeat, so that every connection carries a packet that is answered with RST
PACKET_HEADER_BYTES: Final = 52  # the IP and TCP headers, with the timestamp option
RULES: Final = """
table bridge chaos {
  set cut { type ifname . ifname; }
  chain pass {
    type filter hook forward priority 0; policy accept;
    meta iifname . meta oifname @cut drop
  }
}
"""


def address_of(number: int) -> str:
    return f"10.99.0.{10 + number}"


class NamespaceFabric(BaseFabric):
    """A network of namespaces for the nodes n1, n2 and so on. `start` creates it."""

    def __init__(self, count: int, *, seed: int = 0, switch: bool = True) -> None:
        self.nodes = [f"n{number}" for number in range(1, count + 1)]
        self._node_numbers = {node_id: number for number, node_id in enumerate(self.nodes, 1)}
        self._seed = seed
        self._with_switch = switch
        self._switch: NetworkProcess | None = None
        self._cut_links: set[tuple[str, str]] = set()
        self._shaping_rules: dict[tuple[str, str], dict[str, float]] = {}
        self._transfer_ports: dict[str, str] = {}
        self._nodes_with_counter: set[str] = set()

    # ------------------------------------------------------------------ set-up

    def host_of(self, node_id: str) -> str:
        return address_of(self._node_numbers[node_id])

    def command_of(self, node_id: str, command: Sequence[str]) -> list[str]:
        """Wraps a command so that it runs in the node's network namespace.

        It uses `nsenter`, because `ip netns exec` would keep every node's disk mounted in every other node.
        """
        return ["nsenter", f"--net={NETNS / node_id}", *command]

    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        self._transfer_ports = {node.id: node.bulk.rpartition(":")[2] for node in nodes}
        return [Peer(node.id, node.raft, node.bulk, node.http) for node in nodes]

    def start(self) -> None:
        """Creates the network. After a FabricError, any devices already created disappear with the namespace."""
        try:
            sh("ip", "link", "add", BRIDGE, "type", "bridge")
            sh("ip", "addr", "add", f"{CLIENT_ADDRESS}/24", "dev", BRIDGE)
            sh("ip", "link", "set", BRIDGE, "up")
            for node_id in self.nodes:
                self._add_node(node_id)
            sh("nft", "-f", "-", stdin=RULES)
            if self._with_switch:
                self._add_switch()
        except NamespaceError as error:
            raise FabricError(str(error)) from error

    def _add_node(self, node_id: str) -> None:
        port = f"v-{node_id}"
        sh("ip", "netns", "add", node_id)
        sh("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", node_id)
        sh("ip", "link", "set", port, "master", BRIDGE, "up")
        sh("ip", "-n", node_id, "addr", "add", f"{self.host_of(node_id)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            sh("ip", "-n", node_id, "link", "set", device, "up")

    def _add_switch(self) -> None:
        self._switch = NetworkProcess("lastgood_server.chaos.machines.tapswitch", str(self._seed), *self.nodes)
        self._switch.request({"owners": [[self._mac_of(node_id), node_id] for node_id in self.nodes]})
        # Reverse path filtering would drop traffic that uses the switch in one direction and the bridge in the other.
        disable_rp_filter = "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done"
        for node_id in self.nodes:
            sh("ip", "link", "set", f"t-{node_id}", "netns", node_id, "name", "eth1", "address", self._mac_of(node_id))
            sh("ip", "-n", node_id, "link", "set", "eth1", "up")
            sh(*self.command_of(node_id, ["sh", "-c", disable_rp_filter]))
            for other in self.nodes:
                if other != node_id:  # the entry is permanent, because a lossy link would also drop ARP requests
                    neighbour = (self.host_of(other), "lladdr", self._mac_of(other), "dev", "eth1")
                    sh("ip", "-n", node_id, "neigh", "replace", *neighbour, "nud", "permanent")

    def _mac_of(self, node_id: str) -> str:
        return f"02:00:00:00:99:{self._node_numbers[node_id]:02x}"

    def close(self) -> None:
        switch = self._switch
        self._switch = None
        if switch is not None:
            switch.close()

    # ------------------------------------------------------------------ rules

    def cut_pairs(self, pairs: Iterable[tuple[str, str]], *, listeners: Iterable[str] = LISTENERS) -> None:
        if set(listeners) != set(LISTENERS):
            raise FabricError("namespaces cut whole links, not single listeners")
        new_cuts = [pair for pair in dict.fromkeys(pairs) if pair not in self._cut_links]
        if not new_cuts:
            return
        elements = ", ".join(f'"v-{src}" . "v-{dst}"' for src, dst in new_cuts)
        self._sh("nft", "add", "element", "bridge", "chaos", "cut", f"{{ {elements} }}")
        self._cut_links.update(new_cuts)
        self._update_switch([pair for pair in new_cuts if pair in self._shaping_rules])

    def heal(self) -> None:
        self._sh("nft", "flush", "set", "bridge", "chaos", "cut")
        healed_links = self._cut_links
        self._cut_links = set()
        self._update_switch([pair for pair in healed_links if pair in self._shaping_rules])

    def shape(
        self,
        src: str,
        dst: str,
        *,
        delay_ms: float = 0,
        rate: int = 0,
        jitter_ms: float = 0,
        loss: float = 0,
        duplicate: float = 0,
        reorder: float = 0,
        listeners: Iterable[str] = LISTENERS,
        keeps_order: bool = False,
    ) -> None:
        """With `keeps_order`, jitter lets no packet overtake another, as on a single path through real routers."""
        if self._switch is None:
            raise FabricError("no TAP devices here: links can be cut, but neither slowed nor made lossy")
        rule = {
            "delay_ms": delay_ms,
            "jitter_ms": jitter_ms,
            "rate": float(rate),
            "loss": loss,
            "duplicate": duplicate,
            "reorder": reorder,
            "keeps_order": keeps_order,
        }
        if any(rule.values()):
            self._shaping_rules[src, dst] = rule
            self._update_switch([(src, dst)])
            self._sh(
                "ip", "-n", src, "route", "replace", f"{self.host_of(dst)}/32", "dev", "eth1", *self._source_option(src)
            )
        elif (src, dst) in self._shaping_rules:
            del self._shaping_rules[src, dst]
            self._sh("ip", "-n", src, "route", "del", f"{self.host_of(dst)}/32", "dev", "eth1")

    def clear(self) -> None:
        self.heal()
        for src, dst in list(self._shaping_rules):
            self.shape(src, dst)

    def reset(self, first: str, second: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Rejects every TCP packet between the two nodes with a reset, for `RESET_S` seconds."""
        for node_id, sender in ((first, second), (second, first)):
            rules = (
                "table inet chaos {\n chain hear {\n  type filter hook input priority 0; policy accept;\n"
                f"  ip saddr {self.host_of(sender)} tcp flags & rst == 0 reject with tcp reset\n }}\n}}\n"
            )
            self._sh(*self.command_of(node_id, ["nft", "-f", "-"]), stdin=rules)
        time.sleep(RESET_S)
        for node_id in (first, second):
            self._sh(*self.command_of(node_id, ["nft", "delete", "table", "inet", "chaos"]))

    def counts(self) -> dict[str, int]:
        """Returns how many frames the switch has handled (`frames`) and dropped (`lost`) since it started."""
        return self._switch.request({}) if self._switch is not None else {"frames": 0, "lost": 0}

    def transfer_bytes_to(self, node_id: str) -> int:
        if node_id not in self._nodes_with_counter:
            self._add_transfer_counter(node_id)
        listing = self._sh(
            *self.command_of(node_id, ["nft", "--json", "list", "counter", "ip", "transfers", "received"])
        )
        counter = json.loads(listing)["nftables"][-1]["counter"]
        return int(counter["bytes"] - PACKET_HEADER_BYTES * counter["packets"])

    def _add_transfer_counter(self, node_id: str) -> None:
        """Counts in the node's own namespace, which packets reach through both the bridge and the switch."""
        matches = "".join(
            f"  ip saddr {self.host_of(sender)} tcp sport {port} counter name received\n"
            for sender, port in self._transfer_ports.items()
            if sender != node_id
        )
        rules = (
            "table ip transfers {\n counter received {}\n chain count {\n"
            f"  type filter hook input priority 0; policy accept;\n{matches} }}\n}}\n"
        )
        self._sh(*self.command_of(node_id, ["nft", "-f", "-"]), stdin=rules)
        self._nodes_with_counter.add(node_id)

    # ------------------------------------------------------------------ helpers

    def _source_option(self, node_id: str) -> list[str]:
        return ["src", self.host_of(node_id)]

    def _update_switch(self, pairs: Iterable[tuple[str, str]]) -> None:
        rules = [
            [src, dst, {**self._shaping_rules[src, dst], "cut": (src, dst) in self._cut_links}] for src, dst in pairs
        ]
        if rules and self._switch is not None:
            self._switch.request({"rules": rules})

    @staticmethod
    def _sh(*command: str, stdin: str | None = None) -> str:
        try:
            return sh(*command, stdin=stdin)
        except NamespaceError as error:
            raise FabricError(str(error)) from error
