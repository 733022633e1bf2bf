"""The digests of all spaces in uid order, from which the digest of the entire state is computed.

The digests are stored in arrays, so a million spaces take 32 MB. Hashing all of them takes a few milliseconds,
regardless of how many have changed.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from lastgood_server.node.pages.digest import DIGEST_BYTES

UID_BYTES: Final = 8
ROW_BYTES: Final = UID_BYTES + DIGEST_BYTES  # uid u64 (big-endian), digest
U8 = npt.NDArray[np.uint8]
U64 = npt.NDArray[np.uint64]


class DigestTable:
    """Maps the uids of spaces to their digests. Only one thread may use it at a time."""

    def __init__(self, uids: U64 | None = None, digests: bytes = b"") -> None:
        """`uids` must be in ascending order, and `digests` must be concatenated in the same order."""
        self._uids: U64 = np.empty(0, np.uint64) if uids is None else uids
        self._rows = _build_rows(self._uids, digests)

    def copy(self) -> DigestTable:
        """Returns an independent copy."""
        return DigestTable(self._uids, self._rows[:, UID_BYTES:].tobytes())

    def __len__(self) -> int:
        return len(self._uids)

    def update(self, new_digests: Mapping[int, bytes], deleted_uids: Iterable[int] = ()) -> None:
        """Inserts or replaces `new_digests`, and then removes `deleted_uids`."""
        uids = np.array(sorted(new_digests), np.uint64)
        rows = _build_rows(uids, b"".join([new_digests[uid] for uid in uids.tolist()]))
        positions = np.searchsorted(self._uids, uids)
        exists = np.zeros(len(uids), bool)
        in_bounds = positions < len(self._uids)
        exists[in_bounds] = self._uids[positions[in_bounds]] == uids[in_bounds]
        self._rows[positions[exists]] = rows[exists]
        if not exists.all():
            is_new = ~exists
            self._rows = np.insert(self._rows, positions[is_new], rows[is_new], axis=0)
            self._uids = np.insert(self._uids, positions[is_new], uids[is_new])
        deleted_array = np.fromiter(deleted_uids, np.uint64)
        if len(deleted_array):
            is_retained = ~np.isin(self._uids, deleted_array)
            self._uids = self._uids[is_retained]
            self._rows = self._rows[is_retained]

    def feed(self, hasher: blake3) -> None:
        """Passes all rows to a hasher."""
        hasher.update(self._rows.data if len(self._rows) else b"")


def _build_rows(uids: U64, digests: bytes) -> U8:
    rows = np.empty((len(uids), ROW_BYTES), np.uint8)
    rows[:, :UID_BYTES] = uids.astype(">u8").view(np.uint8).reshape(-1, UID_BYTES)
    rows[:, UID_BYTES:] = np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES)
    return rows
