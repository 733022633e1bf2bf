"""The current addresses of the members.

Those of added or updated members come from the log. All others come from this node's configuration file.
"""

from collections.abc import Callable, Mapping

from lastgood_server.cluster.config import NodeConfig, Peer
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.log.members import Configuration, MemberRecord

log = get_log("cluster.members")


class MemberAddressResolver:
    """Looks up the addresses of members. Until `attach` is called, it knows only those in the configuration file.

    Only the event loop's thread modifies it, but any thread may read it.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._configured_peers = {peer.id: peer for peer in (*config.other_peers, config.advertised)}
        self._peers: dict[str, Peer] = {peer.id: peer for peer in config.other_peers}
        self.own_addresses = config.advertised  # the addresses at which the other members reach this node
        self._contacts: Callable[[], Mapping[str, MemberRecord | None]] = dict
        self._configuration: Callable[[], Configuration | None] = lambda: None

    def attach(
        self,
        contacts: Callable[[], Mapping[str, MemberRecord | None]],
        configuration: Callable[[], Configuration | None],
    ) -> None:
        """Starts to use the addresses in the log. Call `refresh` after every membership change."""
        self._contacts = contacts
        self._configuration = configuration
        self.refresh()

    def refresh(self) -> None:
        self._peers = {
            member_id: peer
            for member_id, member in sorted(self._contacts().items())
            if (peer := self._resolve(member_id, member)) is not None
        }
        config = self._config
        configuration = self._configuration()
        own_record = configuration.find(config.id) if configuration else None
        previous_addresses = self.own_addresses
        self.own_addresses = self._resolve(config.id, own_record) or self.own_addresses
        differs_from_file = config.advertised in config.peers and self.own_addresses != config.advertised
        if self.own_addresses != previous_addresses and differs_from_file:
            addresses = f"{self.own_addresses.raft}, {self.own_addresses.bulk} and {self.own_addresses.http}"
            remedy = f"if it has moved, run `lastgood members update {self.own_addresses.id} …`"
            log.warning(
                "member.other_addresses", reason=f"the cluster knows this node at {addresses}, unlike `peers`; {remedy}"
            )

    def _resolve(self, member_id: str, member: MemberRecord | None) -> Peer | None:
        configured_peer = self._configured_peers.get(member_id)
        if member is None or not member.raft:
            return configured_peer
        is_initial_member = not member.since  # 0 unless the member was added or updated later
        if is_initial_member and configured_peer is not None:
            return configured_peer
        return Peer(member_id, member.raft, member.bulk, member.http)

    def configured_members(self) -> list[Peer]:
        """Returns all members in the configuration file, including this node."""
        return list(self._configured_peers.values())

    @property
    def other_members(self) -> list[Peer]:
        return list(self._peers.values())

    @property
    def advertised_url(self) -> str | None:
        """This node's URL, or None if it is only derived from the listen address, which may be a wildcard."""
        return self.own_addresses.http if self._config.advertised in self._config.peers else None

    def url_of(self, node_id: str) -> str | None:
        peer = self._peers.get(node_id)
        return None if peer is None else peer.http
