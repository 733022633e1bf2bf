"""Decides whether a cluster's state continues the state of a cluster save.

A cluster that has returned to older disks keeps its key, and reuses the indexes and terms of the log entries that it
has lost. It does not repeat their times, so the log clocks of the two states decide (node/tables/log_clock.py). Times
are only compared for equality, which makes steps of the clock irrelevant.

The log clock covers about three days of continuous writes. After a longer pause, the spaces and keys are compared.
That notices a lost write unless its space or key has been written again since.
"""

from enum import Enum, auto
from typing import NamedTuple

from lastgood_server.node.state.image import CLOCK, KV_ROW, FrozenState
from lastgood_server.node.state.packed import AnyImage, Packed
from lastgood_server.node.tables.log_clock import LogClock, Stamp


class Continuity(Enum):
    PROVEN = auto()  # the cluster's log contains the saved one
    PLAUSIBLE = auto()  # the log clock does not reach back to the save, and no space or key contradicts it
    BROKEN = auto()


class _SpaceVersion(NamedTuple):
    created_ms: int
    lvc: int
    last_change: Stamp | None


def compare_states(saved: FrozenState, current: FrozenState) -> Continuity:
    """Compares two whole states with the same cluster key. `current` must have the higher log index."""
    saved_index = saved.meta.applied_index
    current_row = _clock_of(current).row_up_to(saved_index)
    if current_row is None:
        is_plausible = _continues_spaces(saved, current) and _continues_keys(saved, current)
        return Continuity.PLAUSIBLE if is_plausible else Continuity.BROKEN
    saved_clock = _clock_of(saved)
    # The next entry may remove the newest row, regardless of its own time and content.
    saved_clock.record_entry(saved_index + 1, saved_clock.newest_ms, saved.meta.epoch_counter)
    return Continuity.PROVEN if current_row == saved_clock.row_up_to(saved_index) else Continuity.BROKEN


def _clock_of(state: FrozenState) -> LogClock:
    clock = LogClock()
    clock.restore(state.tables[CLOCK.name].rows)
    return clock


def _continues_spaces(saved: FrozenState, current: FrozenState) -> bool:
    """A space that only the save has proves nothing, because it may have been purged."""
    saved_counter = saved.meta.epoch_counter
    return current.meta.epoch_counter >= saved_counter and all(
        _continues_space(saved.spaces.get(uid), image) for uid, image in current.spaces.items() if uid <= saved_counter
    )


def _continues_space(saved_image: AnyImage | None, current_image: AnyImage) -> bool:
    if saved_image is None:
        return False
    saved = _version_of(saved_image)
    current = _version_of(current_image)
    return current == saved or (current.created_ms == saved.created_ms and current.lvc > saved.lvc)


def _version_of(image: AnyImage) -> _SpaceVersion:
    if isinstance(image, Packed):
        summary = image.summarize()
        return _SpaceVersion(summary.created_ms, summary.lvc, summary.last_change_stamp)
    last_change = image.meta.policy.changed
    return _SpaceVersion(image.meta.created_ms, image.meta.lvc, last_change[:2] if last_change else None)


def _continues_keys(saved: FrozenState, current: FrozenState) -> bool:
    """Each key that the cluster has not modified since the save must be identical in it."""
    saved_meta = saved.meta.extended_meta.kv
    saved_rows = saved.tables[KV_ROW.name].rows
    return current.meta.extended_meta.kv.log_seq >= saved_meta.log_seq and all(
        row == saved_rows.get(key)
        for key, row in current.tables[KV_ROW.name].rows.items()
        if row.modify_index <= saved_meta.newest
    )
