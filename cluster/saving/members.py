"""A save's view of the cluster: which members respond, and queries to them. Runs on the event loop."""

import asyncio
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final

from lastgood_server.cluster.archive import messages as history
from lastgood_server.cluster.config import NodeConfig, split_address
from lastgood_server.cluster.consensus.member_addresses import MemberAddressResolver
from lastgood_server.cluster.saving.errors import ClusterUnavailable, SaveFailed
from lastgood_server.cluster.saving.link import QueryLink, Refused
from lastgood_server.cluster.saving.messages import GetSource, ReportCompletion, SaveQuery, Source, encode_query
from lastgood_server.cluster.storage.save_marker import ArchiveLimits
from lastgood_server.cluster.threads import in_thread
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext

RETRY_S: Final = 0.2
REFRESH_INTERVAL_S: Final = 1.0


class SourceMembers:
    """Tracks the members from which a save copies. Call `connect` first, and then keep `watch` running.

    It implements `HistorySources` and `ReplicaView`, so that a `GapFiller` can use it in place of a node's peers.
    """

    installing = False
    state_invalid = False

    def __init__(self, config: NodeConfig, context: TransferContext) -> None:
        self._config = config
        self._context = context
        self.now = context.now
        self.copied_bytes = 0  # of history
        self._cluster_key: str | None = None
        self._addresses: dict[str, PeerAddress] = {}
        self._sources: dict[str, Source] = {}  # the members that responded to the last `GetSource`
        self._failures: dict[str, Exception] = {}  # why the others did not
        # A long history query must not delay `GetSource`, so each member has a connection for either.
        self._links: dict[tuple[str, bool], QueryLink] = {}
        self._resolve_addresses(None)

    async def connect(self, timeout_s: float) -> Source:
        """Returns the description from a member that is in contact with a quorum. Raises SaveFailed."""
        deadline_s = self.now() + timeout_s
        while True:
            await self._refresh()
            confirmed_sources = [source for source in self._sources.values() if source.read_index]
            # If no responding member has an archive, a silent one may have the only history.
            knows_limits = not self._failures or self.archive_limits.capacity_bytes > 0
            if confirmed_sources and knows_limits and self._sources.keys() | self._failures >= self._addresses.keys():
                self._cluster_key = confirmed_sources[0].cluster_key
                self._sources = {
                    member: source
                    for member, source in self._sources.items()
                    if source.cluster_key == self._cluster_key
                }
                return confirmed_sources[0]
            is_refused = any(isinstance(error, Refused) and not error.is_temporary for error in self._failures.values())
            if is_refused and not self._sources:
                raise SaveFailed(f"the members refuse the save: {self.describe_problems()}")
            if self.now() >= deadline_s:
                raise ClusterUnavailable(f"the cluster is not available: {self.describe_problems()}")
            await asyncio.sleep(RETRY_S)

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            await self._refresh()

    async def report_completion(self) -> bool:
        """Reports the complete save to all members that respond. Returns whether any has recorded it."""
        return any(await asyncio.gather(*map(self._report_completion_to, self._sources)))

    async def _report_completion_to(self, member: str) -> bool:
        query = ReportCompletion()
        try:
            return bool(history.decode(query, await self._request(member, query)))
        except Refused, InvalidTransferData, OSError:
            return False

    def describe_problems(self) -> str:
        """Describes each member that has not responded, or is not in contact with a quorum."""
        problems = {member: str(error) for member, error in self._failures.items()}
        problems |= {member: "it has no quorum" for member, source in self._sources.items() if not source.read_index}
        return "; ".join(
            f"{member} ({address.host}:{address.port}): {problems[member]}"
            for member, address in self._addresses.items()
            if member in problems
        )

    @property
    def archive_limits(self) -> ArchiveLimits:
        """The most generous limits of the responding members, under which the save can keep all of their history."""
        limits = [source.archive for source in self._sources.values() if source.archive.capacity_bytes]
        ages_ms = [archive.age_ms_max or 0 for archive in limits]
        return ArchiveLimits(
            capacity_bytes=max((archive.capacity_bytes for archive in limits), default=0),
            changes_ms=max((archive.changes_ms for archive in limits), default=0),
            age_ms_max=max(ages_ms) if ages_ms and all(ages_ms) else None,
        )

    def transfer_peers(self) -> list[PeerAddress]:
        """Returns the members that are known to belong to the cluster, in order of preference. Thread-safe."""
        addresses = self._addresses
        return [addresses[member] for member in self._by_preference(self._sources) if member in addresses]

    def _by_preference(self, members: Iterable[str]) -> list[str]:
        """Sorts the members that have a quorum first, and among them the leader last, because it is the busiest."""
        ranks = {member: int(source.is_leader) for member, source in self._sources.items() if source.read_index}
        return sorted(members, key=lambda member: ranks.get(member, 2))

    # ------------------------------------------------------------ for the gap filler

    @property
    def members(self) -> list[str]:
        """The members that must all respond before a range of history counts as lost.

        A silent member is not waited for if a responding one has filled its own gaps, and so has all there is.
        """
        current_sources = {member: source for member, source in self._sources.items() if source.read_index}
        has_complete_source = any(source.has_complete_history for source in current_sources.values())
        return self._by_preference(current_sources if has_complete_source else self._addresses)

    @property
    def connected_peer_ids(self) -> frozenset[str]:
        return frozenset(self._sources)

    async def query(self, peer: str, query: history.Query) -> Any:
        """Returns a member's response, or None if it fails."""
        if peer not in self._sources:
            return None
        try:
            body = await self._request(peer, query)
        except Refused, InvalidTransferData, OSError:
            return None
        self.copied_bytes += len(body)
        return history.decode(query, body)

    def storing_copy(self, uids: Iterable[int]) -> AbstractContextManager[None]:
        return nullcontext()  # a save has no readers that would need to know

    # ------------------------------------------------------------ requests

    async def _refresh(self) -> None:
        """Requests the description of each member, and follows changes of the membership."""
        member_ids = [*self._addresses]
        outcomes = dict(zip(member_ids, await asyncio.gather(*map(self._describe, member_ids)), strict=True))
        self._sources = {member: outcome for member, outcome in outcomes.items() if isinstance(outcome, Source)}
        self._failures = {member: outcome for member, outcome in outcomes.items() if isinstance(outcome, Exception)}
        if confirmed_sources := [source for source in self._sources.values() if source.read_index]:
            self._resolve_addresses(max(confirmed_sources, key=lambda source: source.configuration.number))
            self._failures = {member: error for member, error in self._failures.items() if member in self._addresses}

    async def _describe(self, member: str) -> Source | Exception:
        query = GetSource()
        try:
            source: Source | None = history.decode(query, await self._request(member, query))
        except (Refused, InvalidTransferData, OSError) as error:
            return error
        if source is None:
            return InvalidTransferData("its response is corrupt")
        if self._cluster_key not in (None, source.cluster_key):
            return InvalidTransferData("it belongs to another cluster")
        return source

    def _resolve_addresses(self, source: Source | None) -> None:
        """Looks up the members' addresses as the node with this configuration file would."""
        resolver = MemberAddressResolver(self._config)
        if source is not None:
            records = {member.id: member for member in source.configuration.members if member.id != self._config.id}
            resolver.attach(lambda: records, lambda: source.configuration)
        self._addresses = {
            peer.id: PeerAddress(peer.id, *split_address(peer.bulk, name=f"peers.{peer.id}.bulk"))
            for peer in sorted([resolver.own_addresses, *resolver.other_members], key=lambda peer: peer.id)
        }

    async def _request(self, member: str, query: SaveQuery) -> bytearray:
        """Raises Refused, InvalidTransferData or OSError."""
        if (address := self._addresses.get(member)) is None:
            raise ConnectionAbortedError("it has been removed from the cluster")
        key = member, isinstance(query, GetSource)
        # The link is taken out while a thread uses it, because that thread outlives a cancelled request.
        link = self._links.pop(key, None) or QueryLink(address, self._context)
        link.address = address
        spawn = partial(self._context.threads.spawn, name="save-query")
        post = asyncio.get_running_loop().call_soon_threadsafe
        body = await in_thread(spawn, post, partial(link.request, encode_query(query)))
        self._links[key] = link
        return body

    def close(self) -> None:
        while self._links:
            _, link = self._links.popitem()
            link.close()
