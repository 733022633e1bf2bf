"""Defines the replicated limits. Apply depends on them, so the cluster's first log entry sets them for all nodes."""

from typing import Final

import msgspec

RING_MAX: Final = 65_536  # The largest number of snapshots of one kind (a *ring*) that a policy can retain.
# Changes are ordered by the key `index << POSITION_BITS | position`: the Raft index of the log entry, then the position
# of the operation within that entry. Undo records store these keys, so the width is part of the storage format.
POSITION_BITS: Final = 12

HOUR_MS = 3_600_000
# The lifetime of the idempotency keys that nodes derive for saves. It is shorter than `key_ttl_ms`, because a few
# hundred saves per second would otherwise reach `keys_max`.
PUT_KEY_TTL_MS: Final = 300_000
LEGACY_SPACES_MAX = 100_000  # The default below level PACKED_SPACES.
SPACES_MAX = 10_000_000  # The default from that level on.


class StateLimits(msgspec.Struct, frozen=True):
    """The limits of one cluster's replicated state. Durations are measured in replicated time."""

    undo_bytes_total: int = 1 << 30  # The total size of the before-images of all spaces.
    undo_records_max: int = 65_536  # Transactions and rollbacks in one space's undo window.
    keys_max: int = 1_000_000  # Stored idempotency keys.
    key_ttl_ms: int = HOUR_MS
    sessions_max: int = 100_000
    session_window: int = 4_096  # How far a session's sequence numbers may run ahead of its acknowledgements.
    session_idle_ms: int = HOUR_MS
    stage_bytes_max: int = 256 << 20  # The total size of the staged parts of all transactions.
    stage_ttl_ms: int = 600_000
    events_max: int = 10_000  # Retained events in each ring (node/tables/events.py).
    spaces_max: int = LEGACY_SPACES_MAX
    chain_max: int = 64  # A longer chain of incremental snapshots makes a new baseline due.
    tx_bytes_max: int = 64 << 20
    tx_ranges_max: int = 1_024
    update_spaces_max: int = 1_024  # Spaces that one update lists. More spaces require a bulk operation.
    updates_open_max: int = 10_000  # Spaces listed by all open updates.
    updates_kept_max: int = 10_000  # Spaces listed by all ended updates that are retained.


def limits_from(overrides: dict[str, int] | None) -> StateLimits:
    """Returns the default limits with the overrides applied. Raises ValueError for an unknown or non-positive limit."""
    for name, value in (overrides or {}).items():
        if name not in StateLimits.__struct_fields__:
            raise ValueError(f"unknown limit {name!r}")
        if value < 1:
            raise ValueError(f"limit {name} is {value}, at least 1")
    return StateLimits(**(overrides or {}))
