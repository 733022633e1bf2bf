"""Replicated limits. Apply depends on them, so all nodes must have the same: the cluster's first entry sets them."""

from __future__ import annotations

from typing import Final

import msgspec

RING_MAX: Final = 65_536
# Changes are ordered by the key `index << POSITION_BITS | position`: the Raft index of the log entry, then the position
# of the operation within that entry. Undo records store these keys, so the width is part of the storage format.
POSITION_BITS: Final = 12

HOUR_MS = 3_600_000
# Puts are too frequent for `key_ttl_ms`: a few hundred per second would fill the table of idempotency keys.
PUT_KEY_TTL_MS: Final = 300_000
SPACES_MAX_FIRST = 100_000  # the default below level PACKED_SPACES
SPACES_MAX = 10_000_000  # and from there on


class StateLimits(msgspec.Struct, frozen=True):
    """Bounds of one cluster's replicated state. Times in milliseconds of replicated time, sizes in bytes."""

    undo_bytes_total: int = 1 << 30  # before-images of all spaces together
    undo_records_max: int = 65_536  # transactions and rollbacks in one space's undo window
    keys_max: int = 1_000_000  # idempotency keys kept
    key_ttl_ms: int = HOUR_MS
    sessions_max: int = 100_000
    session_window: int = 4_096  # sequences above the acknowledged one that a session may use
    session_idle_ms: int = HOUR_MS
    stage_bytes_max: int = 256 << 20  # staged parts of all transactions together
    stage_ttl_ms: int = 600_000
    events_max: int = 10_000  # of each of the two rings
    spaces_max: int = SPACES_MAX_FIRST
    chain_max: int = 64  # incrementals after a baseline before the next one must be a baseline
    tx_bytes_max: int = 64 << 20
    tx_ranges_max: int = 1_024
    update_spaces_max: int = 1_024  # of one commit-confirmed update
    updates_open_max: int = 10_000  # spaces under open updates
    updates_kept_max: int = 10_000  # spaces of ended updates that are still remembered


def limits_from(given: dict[str, int] | None) -> StateLimits:
    """Returns the defaults changed by `given`. Raises ValueError, which names an unknown or non-positive limit."""
    for name, value in (given or {}).items():
        if name not in StateLimits.__struct_fields__:
            raise ValueError(f"unknown limit {name!r}")
        if value < 1:
            raise ValueError(f"limit {name} is {value}, at least 1")
    return StateLimits(**(given or {}))
