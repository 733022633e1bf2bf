"""Validates snapshot policies, and decides from replicated counters when an automatic snapshot is due.

A *hybrid* snapshot is a difference from the baseline, and becomes the new baseline. If `policy.baseline` is set, a full
snapshot is taken instead. `policy.ring` is the number of snapshots of each origin that a space retains.
"""

from typing import Final, Literal

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lastgood_server.node.log.limits import RING_MAX
from lastgood_server.node.log.results import LABELLED_DEFAULT, PolicyRecord

SnapshotReason = Literal["chain", "dirty_ratio", "lvc_delta"]

RECENT_PERIOD_MS: Final = 3_600_000
RECENT_SNAPSHOTS_DEFAULT: Final = 4
POLICY_FIELDS: Final = frozenset(PolicyRecord.__struct_fields__)
LEGACY_DEFAULT_POLICY: Final = PolicyRecord()  # The default below level UPDATE_HOLDERS.
POLICY_DEFAULT: Final = PolicyRecord(labelled=LABELLED_DEFAULT)


def decide_snapshot(
    *, baseline_dirty_pages: int, pages: int, transactions: int, chain: int, policy: PolicyRecord, chain_max: int
) -> SnapshotReason | None:
    """Returns the reason why a new baseline is due, or None.

    `transactions` and `chain` are the numbers of transactions and incremental snapshots since the baseline.
    """
    has_enough_dirty_pages = baseline_dirty_pages >= policy.dirty_pages_min and baseline_dirty_pages > 0
    if has_enough_dirty_pages and baseline_dirty_pages >= policy.dirty_ratio * pages:
        return "dirty_ratio"
    if transactions >= policy.lvc_delta:
        return "lvc_delta"
    if chain > chain_max:
        return "chain"
    return None


def baseline_kind(policy: PolicyRecord) -> str:
    """Returns the kind of the snapshots that the counters trigger."""
    return "full" if policy.baseline else "hybrid"


def lately_max(policy: PolicyRecord) -> int:
    """Returns how many automatic snapshots from the last RECENT_PERIOD_MS are retained.

    The default is small, because a busy space takes one every few seconds, and the undo log and the archive cover that
    period in more detail.
    """
    return RECENT_SNAPSHOTS_DEFAULT if policy.ring == POLICY_DEFAULT.ring else policy.ring


def make_policy(overrides: dict[str, float | int | None] | None, base: PolicyRecord = POLICY_DEFAULT) -> PolicyRecord:
    """Returns `base` with the overrides applied. Raises ValueError with the invalid field, its value and its bounds."""
    fields = dict(overrides or {})
    for flag in ("conditional", "baseline"):
        if flag in fields:  # False is stored as UNSET, which preserves the encoding of earlier releases.
            base = replace(base, **{flag: 1 if fields.pop(flag) else UNSET})
    for name, value in fields.items():
        if name not in POLICY_FIELDS or getattr(base, name) is UNSET:
            raise ValueError(f"policy has no setting {name!r}")
        if name == "ttl_s" and value is None:
            continue
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"policy.{name} is {value!r}, but it must be a number")
        if name not in ("dirty_ratio", "interval_s", "ttl_s") and not isinstance(value, int):
            raise ValueError(f"policy.{name} is {value!r}, but it must be an integer")
    policy = replace(base, **fields)
    check_policy(policy)
    return policy


def check_policy(policy: PolicyRecord) -> None:
    """Raises ValueError unless every field is within its bounds."""
    if not 0 < policy.dirty_ratio <= 1:
        raise ValueError(f"policy.dirty_ratio is {policy.dirty_ratio}, but it must be above 0 and at most 1")
    if policy.dirty_pages_min < 0:
        raise ValueError(f"policy.dirty_pages_min is {policy.dirty_pages_min}, but it must be at least 0")
    if policy.lvc_delta < 1:
        raise ValueError(f"policy.lvc_delta is {policy.lvc_delta}, but it must be at least 1")
    if not 0 <= policy.interval_s <= 1e9:
        raise ValueError(f"policy.interval_s is {policy.interval_s}, but it must be between 0 (off) and 1e9")
    if not 1 <= policy.ring <= RING_MAX:
        raise ValueError(f"policy.ring is {policy.ring}, but it must be between 1 and {RING_MAX}")
    if not isinstance(policy.labelled, UnsetType) and not 1 <= policy.labelled <= RING_MAX:
        raise ValueError(f"policy.labelled is {policy.labelled}, but it must be between 1 and {RING_MAX}")
    if policy.ttl_s is not None and not 1 <= policy.ttl_s <= 1e9:
        raise ValueError(f"policy.ttl_s is {policy.ttl_s}, but it must be null or between 1 and 1e9")
    if policy.undo_bytes < 0:
        raise ValueError(f"policy.undo_bytes is {policy.undo_bytes}, but it must be at least 0")
