"""Remembers the JSON that this node last sent for each space, so that a repeated load need not rebuild it.

A text is found only by the uid and the ETag of a version that the request has already resolved, so it cannot be
outdated. Texts are removed early only to free memory, to forget erased data, and if the node's state was wrong.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from lastgood_server.node.log.results import EventRecord
from lastgood_server.node.reads.pinned import PinnedVersion

TOTAL_BYTES_MAX: Final = 64 << 20
TEXT_BYTES_MAX: Final = 1 << 20
ENTRY_OVERHEAD_BYTES: Final = 600
# Erasing personal data involves a change of the policy, or the deletion of the space or its snapshots.
SPACE_EVENTS: Final = frozenset({"space.changed", "space.deleted", "snapshot.deleted", "snapshot.expired"})
# These can delete spaces or snapshots that they do not name.
BULK_EVENTS: Final = frozenset(
    {"spaces.purged", "spaces.rolled_back", "spaces.snapshot_removed", "update.aborted", "update.expired"}
)

Key = tuple[str, bool]  # the name of a space, and whether the text is that of a snapshot


@dataclass(slots=True)
class RecentText:
    key: Key
    uid: int
    etag: str
    json: bytes = b""  # empty until the state has been converted


class RecentTexts:
    """Holds the current state and one snapshot of each space. It evicts the least recently used texts."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Key, RecentText] = OrderedDict()
        self.nbytes = 0

    def find(self, version: PinnedVersion, etag: str) -> bytes | None:
        entry = self._entries.get(_key_of(version))
        if entry is None or not entry.json or entry.uid != version.uid or entry.etag != etag:
            return None
        self._entries.move_to_end(entry.key)
        return entry.json

    def reserve(self, version: PinnedVersion, etag: str) -> RecentText:
        """Returns the entry for `fill`. A conversion takes time, during which the entry may be removed."""
        key = _key_of(version)
        entry = self._entries.get(key)
        # Concurrent loads share an entry, or each would displace the others before they had finished.
        if entry is None or entry.uid != version.uid or entry.etag != etag:
            self._remove(key)
            entry = self._entries[key] = RecentText(key, version.uid, etag)
            self._add_bytes(ENTRY_OVERHEAD_BYTES)
        return entry

    def fill(self, entry: RecentText, json: bytes) -> None:
        if self._entries.get(entry.key) is entry and not entry.json and len(json) <= TEXT_BYTES_MAX:
            entry.json = json
            self._add_bytes(len(json))

    def on_event(self, event: EventRecord) -> None:
        if event.type in SPACE_EVENTS:
            self._remove((event.space, False))
            self._remove((event.space, True))
        elif event.type in BULK_EVENTS:
            self.clear()

    def clear(self) -> None:
        self._entries.clear()
        self.nbytes = 0

    def _add_bytes(self, nbytes: int) -> None:
        self.nbytes += nbytes
        while self.nbytes > TOTAL_BYTES_MAX:
            self._remove(next(iter(self._entries)))

    def _remove(self, key: Key) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            self.nbytes -= ENTRY_OVERHEAD_BYTES + len(entry.json)


def _key_of(version: PinnedVersion) -> Key:
    return version.space, version.snapshot is not None
