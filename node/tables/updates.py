"""Commit-confirmed updates as replicated state: open ones, and the newest ended ones.

The bound counts spaces, not updates, because one update may cover many. `chain` is a digest over every change there
ever was, so that states with different updates never count as equal (node/state/audit.py,
node/checkpoint/checkpointer.py).
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import UNSET

from lastgood_server.node.log.commands import named
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import OPEN, UpdateInfo
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.tables.bulk import BulkOperation
from lastgood_server.node.tables.lineage import JUMP
from lastgood_server.node.tables.rows import Rows

STALE_DUE: Final = 64  # outdated deadlines that may stay in the heap before it is cleaned
_CHAIN: Final = blake3(derive_key_context="lastgood v1 updates")
_encode: Final = msgspec.msgpack.Encoder(order="sorted").encode


class UpdateBook:
    """All known updates. Changed only by apply."""

    def __init__(self, limits: StateLimits) -> None:
        self.limits = limits
        self.seq = 0  # id of the newest update ever opened
        self.chain = b""
        self.open: dict[int, UpdateInfo] = {}
        self.ended: dict[int, UpdateInfo] = {}
        self.open_spaces = 0  # under open updates, and in kept ended ones
        self.ended_spaces = 0
        self.ids_of: dict[int, list[int]] = {}  # uid of a space -> ids of the known updates over it, ascending
        self._prefixes: dict[str, int] = {}  # of open updates over all spaces below one -> id
        self._wide: set[int] = set()  # ids of known updates that don't list their spaces
        self._due: list[tuple[int, int]] = []  # heap of (deadline, id); some may be outdated
        self._by_end: list[tuple[int, int]] = []  # heap of (index of the end, id)
        self.table = Rows[int, UpdateInfo](self.find, lambda: [*self.open, *self.ended])

    def __len__(self) -> int:
        return len(self.open) + len(self.ended)

    def find(self, identity: int) -> UpdateInfo | None:
        return self.open.get(identity) or self.ended.get(identity)

    def may_have_forgotten(self, since_ms: int) -> bool:
        """Tells whether an update that was open at that wall time, or later, may be forgotten."""
        return len(self) != self.seq % JUMP and (
            not self._by_end or since_ms <= (self.ended[self._by_end[0][1]].ended_ms or 0)
        )

    def named(self, text: str, prefix: str | None) -> UpdateInfo | None:
        """Returns the update with that id, or the newest one of that label: with a `prefix`, over spaces below it."""
        for identity in sorted([*self.open, *self.ended], reverse=True):
            info = self.find(identity)
            if info is not None and (
                text == str(identity) or (text == info.label and (not prefix or info.meets(prefix)))
            ):
                return info
        return None

    def newest(self, ids: Iterable[int] | None, *, before: int | None, limit: int) -> list[UpdateInfo]:
        """Returns updates, newest first: all, or those of `ids` (ascending). With `before`, only lower ids."""
        known = sorted([*self.open, *self.ended]) if ids is None else ids
        found: list[UpdateInfo] = []
        for identity in reversed(list(known)):
            if len(found) >= limit:
                break
            info = self.find(identity)
            if info is not None and (before is None or identity < before):
                found.append(info)
        return found

    def over(self, name: str, uid: int) -> list[int]:
        """Returns the ids of known updates that cover, or covered, that space, ascending."""
        ids = self.ids_of.get(uid, [])
        wide = [identity for identity in self._wide if (info := self.find(identity)) and info.covers(name)]
        return sorted({*ids, *wide}) if wide else ids

    def is_over(self, uid: int, name: str) -> bool:
        """Tells whether an open update names that space, or a prefix to which it belongs."""
        return bool(self.open) and (
            self.covering(name) is not None or any(number in self.open for number in self.ids_of.get(uid, ()))
        )

    def covering(self, name: str) -> UpdateInfo | None:
        """Returns the open update over a prefix to which that name belongs."""
        for size in {len(prefix) for prefix in self._prefixes}:
            info = self.open.get(self._prefixes.get(name[:size], 0))
            if info is not None and info.covers(name):
                return info
        return None

    def beside(self, prefix: str, low: int, high: int, update: int) -> UpdateInfo | None:
        """Returns another open update that covers a space of that share below the prefix, or a prefix that overlaps
        with this one."""
        for other, identity in self._prefixes.items():
            if identity != update and (other.startswith(prefix) or prefix.startswith(other)):
                return self.open[identity]
        for info in self.open.values():
            if info.id != update and any(named(part.space, prefix, low, high) for part in info.parts):
                return info
        return None

    # ------------------------------------------------------------ changing

    def add(self, info: UpdateInfo) -> None:
        """Adds a new update, with the next id."""
        self.seq = info.id
        self._file(info)
        self._note(info)

    def extend(self, info: UpdateInfo) -> None:
        """Replaces an open update that has more spaces at its end, or another deadline."""
        before = self.open[info.id]
        more = info.parts[len(before.parts) :]
        self.open[info.id] = info
        if info.prefix is not UNSET:
            self._prefixes[info.prefix] = info.id
        if info.spaces:
            self._wide.add(info.id)
        self.open_spaces += _counted(info) - _counted(before)
        heapq.heappush(self._due, (info.due_ms, info.id))
        for part in more:
            insort(self.ids_of.setdefault(part.uid, []), info.id)
        self._note(info)
        self._drop_stale_deadlines()

    def end(self, info: UpdateInfo) -> None:
        """Replaces an open update by its ended form. Forgets the oldest ended ones beyond the bound."""
        del self.open[info.id]
        if info.prefix is not UNSET:
            del self._prefixes[info.prefix]
        self.open_spaces -= _counted(info)
        self._file(info)
        self._note(info)
        self._drop_stale_deadlines()
        while self.ended_spaces > self.limits.updates_kept_max and len(self.ended) > 1:
            _, oldest = heapq.heappop(self._by_end)
            self._forget(self.ended.pop(oldest))

    def _forget(self, info: UpdateInfo) -> None:
        self.ended_spaces -= _counted(info)
        self._wide.discard(info.id)
        for part in info.parts:
            ids = self.ids_of[part.uid]
            ids.remove(info.id)
            if not ids:
                del self.ids_of[part.uid]
        self.table.changed.add(info.id)

    def _file(self, info: UpdateInfo) -> None:
        if info.spaces:
            self._wide.add(info.id)
        if info.state == OPEN:
            self.open[info.id] = info
            self.open_spaces += _counted(info)
            if info.prefix is not UNSET:
                self._prefixes[info.prefix] = info.id
            heapq.heappush(self._due, (info.due_ms, info.id))
            for part in info.parts:
                self.ids_of.setdefault(part.uid, []).append(info.id)
        else:
            self.ended[info.id] = info
            self.ended_spaces += _counted(info)
            heapq.heappush(self._by_end, (info.ended_index or 0, info.id))

    def _note(self, info: UpdateInfo) -> None:
        self.table.changed.add(info.id)
        self.link(info)

    def link(self, change: UpdateInfo | BulkOperation) -> None:
        """Adds a change to the digest."""
        hasher = _CHAIN.copy()
        hasher.update(self.chain + _encode(change))
        self.chain = hasher.digest(DIGEST_BYTES)

    # ------------------------------------------------------------ time

    @property
    def next_due_ms(self) -> int | None:
        """Replicated time of the next deadline."""
        return self._due[0][0] if self._due else None

    def due(self, now_ms: int) -> Iterator[UpdateInfo]:
        """Yields open updates whose deadline has come, by deadline and id. The caller must end each before it takes the
        next."""
        while self._due and self._due[0][0] <= now_ms:
            yield self.open[self._due[0][1]]

    def _drop_stale_deadlines(self) -> None:
        """Removes outdated deadlines, so that the first one is always valid, and few others are outdated."""
        due = self._due
        while due and ((info := self.open.get(due[0][1])) is None or info.due_ms != due[0][0]):
            heapq.heappop(due)
        if len(due) > 2 * len(self.open) + STALE_DUE:
            self._due = [(info.due_ms, info.id) for info in self.open.values()]
            heapq.heapify(self._due)

    # ------------------------------------------------------------ freezing and recovery

    def restore(self, infos: Iterable[UpdateInfo], seq: int, chain: bytes) -> None:
        """Loads the updates of a checkpoint."""
        self.seq, self.chain = seq, chain
        for info in sorted(infos, key=lambda info: info.id):
            self._file(info)
            if info.state != OPEN:
                for part in info.parts:
                    self.ids_of.setdefault(part.uid, []).append(info.id)


def _counted(info: UpdateInfo) -> int:
    """Returns how many spaces an update counts towards the bounds: one if it covers only keys."""
    return max(1, len(info.parts))
