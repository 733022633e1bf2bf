"""Finds the sides of trades that need no rollback, because they have left their space as it was.

Examples are a price list that a trade has only read, and an escrow that has received an item and passed it on. Whatever
cannot be read counts as a change.
"""

from hashlib import sha256
from itertools import product
from typing import Final, NamedTuple

from lastgood.api.moments import AtVersion
from lastgood_server.cluster.answer import NO_DATA_CODES, suppress_problems
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.node.log.commands import parse_part_id
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.rollback.count import VersionRun

CYCLE_REACH_VERSIONS: Final = 8  # a cycle begins, and its last trade lies, within this distance of the given trade
SEARCHED_VERSIONS_MAX: Final = 1 << 20  # in all spaces together
SEARCH_BATCH_VERSIONS: Final = 64


class Side(NamedTuple):
    """The part of a trade in one space."""

    lvc: int
    next_uid: int  # the next space in the ring


class NeutralChanges:
    """Examines the histories of spaces for one rollback. The methods raise ProblemError."""

    def __init__(self, reads: Reads, *, machine: StateMachine) -> None:
        self._reads = reads
        self._machine = machine
        self._sides: dict[int, dict[str, Side]] = {}  # by uid and transaction ID
        self._searched: dict[int, VersionRun] = {}  # by uid
        self._resting_lvcs: dict[int, int] = {}  # by uid: a version with the content to which its cycles return
        self._version_budget = SEARCHED_VERSIONS_MAX
        self._digests: dict[tuple[int, int], bytes | None] = {}  # by uid and LVC

    async def find_unchanged_side(self, uid: int, tx_id: str) -> Side | None:
        """Returns the side of a trade in this space if the trade has saved the content that it already had."""
        side = await self._find_side(uid, tx_id)
        return side if side is not None and await self._are_equal(uid, side.lvc - 1, side.lvc) else None

    async def find_cycle(self, uid: int, tx_id: str) -> list[VersionRun]:
        """Returns consecutive trades that include this one and leave the space as it was, or an empty list.

        An ordinary save cannot be part of a cycle, because there is no record of where it has moved an item.
        """
        if (side := await self._find_side(uid, tx_id)) is None:
            return []
        await self._search(uid, side.lvc - CYCLE_REACH_VERSIONS)
        lvcs = {other.lvc for other in self._sides[uid].values() if abs(other.lvc - side.lvc) < CYCLE_REACH_VERSIONS}
        starts = [lvc - 1 for lvc in lvcs if lvc <= side.lvc]
        ends = [lvc for lvc in lvcs if lvc >= side.lvc]
        cycles = [
            (start, end)
            for start, end in sorted(product(starts, ends), key=lambda run: (run[1] - run[0], run))
            if lvcs.issuperset(range(start + 1, end)) and await self._are_equal(uid, start, end)
        ]
        _, current_lvc = self._searched[uid]
        # Overlapping cycles cancel out only if they return to the same content. The current one is preferred.
        for resting_lvc in [self._resting_lvcs[uid]] if uid in self._resting_lvcs else [current_lvc, *sorted(ends)]:
            for start, end in cycles:
                if await self._are_equal(uid, end, resting_lvc):
                    self._resting_lvcs[uid] = resting_lvc
                    return [(start, end)]
        return []

    async def _find_side(self, uid: int, tx_id: str) -> Side | None:
        if self._name_of(uid) is None:
            return None
        after_lvc = await self._search(uid, self._machine.version_reader.lvc_of(uid))
        while tx_id not in self._sides[uid] and after_lvc > 0 and self._version_budget > 0:
            last_lvc = self._searched[uid][1]
            after_lvc = await self._search(uid, after_lvc - max(SEARCH_BATCH_VERSIONS, last_lvc - after_lvc))
        return self._sides[uid].get(tx_id)

    async def _search(self, uid: int, after_lvc: int) -> int:
        """Reads the trades after this version that are not known yet. Returns the version after which all are read."""
        lvc = self._machine.version_reader.lvc_of(uid)
        known_after_lvc, known_lvc = self._searched.get(uid, (lvc, lvc))
        after_lvc = max(0, min(after_lvc, known_after_lvc), known_after_lvc - max(0, self._version_budget))
        self._searched[uid] = after_lvc, lvc
        sides = self._sides.setdefault(uid, {})
        name = self._name_of(uid)
        for start, end in ((known_lvc, lvc), (after_lvc, known_after_lvc)):
            if name is None or start >= end:
                continue
            self._version_budget -= end - start
            await self._reads.pace()
            with suppress_problems(*NO_DATA_CODES):
                tx_ids = await self._reads.tx_ids(name, start, end)
                for part_lvc, part_id in zip(range(end, start, -1), tx_ids, strict=False):
                    if (part := parse_part_id(part_id)) is None:
                        continue
                    # In thinned history, the position in the list does not determine the version.
                    if len(tx_ids) < end - start and await self._reads.tx_ids(name, part_lvc - 1, part_lvc) != [
                        part_id
                    ]:
                        break
                    sides[part[0]] = Side(part_lvc, part[1])
        return after_lvc

    async def _are_equal(self, uid: int, first_lvc: int, second_lvc: int) -> bool:
        digest = await self._digest(uid, first_lvc)
        return digest is not None and digest == await self._digest(uid, second_lvc)

    async def _digest(self, uid: int, lvc: int) -> bytes | None:
        if (uid, lvc) not in self._digests:
            version = await self._pin(uid, lvc)
            self._digests[uid, lvc] = None if version is None else await self._hash(version)
        return self._digests[uid, lvc]

    async def _hash(self, version: PinnedVersion) -> bytes:
        digest = sha256()
        async for piece in self._reads.stream_pieces(version, 0, version.size):
            digest.update(piece)
            await self._reads.pace()
        return digest.digest()

    async def _pin(self, uid: int, lvc: int) -> PinnedVersion | None:
        if lvc > 0 and (name := self._name_of(uid)) is not None:
            with suppress_problems(*NO_DATA_CODES):  # this node has already caught up, so a local read is enough
                version = await self._reads.pin(name, AtVersion(lvc), "stale")
                return version if version.uid == uid else None
        return None

    def _name_of(self, uid: int) -> str | None:
        """Returns None for a deleted space."""
        name = self._machine.version_reader.name_of(uid)
        return name if name is not None and self._machine.version_reader.uid_of(name) == uid else None
