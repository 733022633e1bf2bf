"""Reverses the change of a repair in a state that may have changed since then. No I/O.

Throughout this module, `old` and `new` are the values before and after the repair, and `now` is the current value.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from decimal import Context, Decimal, Inexact
from math import isfinite
from typing import Any, Final

from lastgood.memento.exact import NUMBERS, decimal_of, number_of
from lastgood.memento.frame import Memento
from lastgood.repair import positions
from lastgood.repair.outcome import Leave
from lastgood.repair.positions import Path as Path
from lastgood.repair.saved import SavedState
from lastgood.states.fields import ABSENT, is_same, text_of
from lastgood.states.items import Places, match

_EXACT_ARITHMETIC: Final = Context(prec=10_000, traps=[Inexact])


class FieldChanged(Leave):
    """A field that the repair changed has been changed again."""

    def __init__(self, path: Path, hint: str = "") -> None:
        self.field, self.hint = "/".join(path) or "the state", hint
        super().__init__(f"{self.field} has changed since the repair{hint}")


def without_change(old: SavedState, new: SavedState, now: SavedState, counter_paths: Sequence[Path]) -> Memento | None:
    """Like `undo_change`, but also reverses a change of the schema version. Returns None if `now` stays the same."""
    value = undo_change(old.value, new.value, now.value, counter_paths)
    return (
        None
        if is_same(value, now.value)
        else (old if old.schema != new.schema == now.schema else now).pack_value(value)
    )


def undo_change(old: Any, new: Any, now: Any, counter_paths: Sequence[Path], path: Path = ()) -> Any:
    """Returns `now` without the change from `old` to `new`.

    The repair's delta is subtracted from the numbers at `counter_paths`, in which `*` matches any member. Raises Leave
    if any other repaired field has changed again.
    """
    if is_same(old, new):
        return now
    if is_same(now, new):
        return old
    common_type = type(now) if type(old) is type(new) is type(now) else None
    if common_type is dict:
        keys = old | now | new if old.keys() - new.keys() else now | new  # members come back to their places
        members = {
            key: undo_change(
                old.get(key, ABSENT), new.get(key, ABSENT), now.get(key, ABSENT), counter_paths, (*path, text_of(key))
            )
            for key in keys
        }
        return {key: value for key, value in members.items() if value is not ABSENT}
    if common_type in (list, tuple):
        return type(now)(_undo_list(old, new, now, counter_paths, path))
    if common_type in (set, frozenset) and new - old <= now and not (old - new) & now:
        return now - (new - old) | (old - new)
    if common_type is Decimal or {type(old), type(new), type(now)} <= {*NUMBERS}:
        if _is_counter(path, counter_paths):
            return _undo_counter(old, new, now, path)
        raise FieldChanged(path, " (if it is a counter, specify it with --add)")
    raise FieldChanged(path)


def _is_counter(path: Path, counter_paths: Sequence[Path]) -> bool:
    patterns = (pattern for pattern in counter_paths if len(pattern) == len(path))
    return any(all(part in ("*", name) for part, name in zip(pattern, path, strict=True)) for pattern in patterns)


def _undo_counter(old: Any, new: Any, now: Any, path: Path) -> Any:
    """Subtracts the repair's delta from `now`. Fractions are computed as decimals, so that none is rounded."""
    if not any(isinstance(number, float) for number in (old, new, now)):
        return now + (old - new)
    try:
        total = _EXACT_ARITHMETIC.add(decimal_of(now), _EXACT_ARITHMETIC.subtract(decimal_of(old), decimal_of(new)))
    except Inexact:
        raise FieldChanged(path, ", and the sum has too many digits") from None
    if isfinite(total):
        return number_of(str(total) if total.as_tuple().exponent else f"{total}.0")
    if total.is_finite():
        raise FieldChanged(path, ", and the sum is too large for a float")
    return float(total)


def _undo_list(
    old: Sequence[Any], new: Sequence[Any], now: Sequence[Any], counter_paths: Sequence[Path], path: Path
) -> list[Any]:
    """Removes the items that the repair added, brings back those that it removed, and undoes its changes of others."""
    if len(old) == len(new) == len(now) and match(new, old) is None:
        return _undo_by_position(old, new, now, counter_paths, path)
    kept: dict[int, tuple[int | None, Any]] = {at: (None, item) for at, item in enumerate(now)}  # with index in `old`
    pairs = list(zip(new, _find_indexes(new, old), _find_indexes(new, now), strict=True))
    for item, was, at in pairs:
        before = ABSENT if was is None else old[was]
        if at is None and not is_same(before, item):
            raise FieldChanged(path, ": an item that it added or changed is gone")
        if at is not None:
            kept[at] = was, undo_change(before, item, now[at], counter_paths, (*path, str(at)))
    items = [(was, item) for was, item in kept.values() if item is not ABSENT]
    order = [was for _, was, at in pairs if was is not None and at is not None]
    if order != sorted(order):  # the repair has moved items
        slots = [slot for slot, (was, _) in enumerate(items) if was is not None]
        if [items[slot][0] for slot in slots] != order:
            raise FieldChanged(path, ": its items are in another order")
        for slot, one in zip(slots, sorted((items[slot] for slot in slots), key=lambda one: one[0] or 0), strict=True):
            items[slot] = one
    removed = sorted({*range(len(old))} - {was for _, was, _ in pairs})
    found = match([old[was] for was in removed], [item for was, item in items if was is None])
    if found is not None and found.is_by_id and any(at is not None for at in found.places):
        raise FieldChanged(path, ": an item that it removed is back")
    for place in removed:  # behind the items that were before it
        slot = max((slot + 1 for slot, (was, _) in enumerate(items) if was is not None and was < place), default=0)
        items.insert(slot, (place, old[place]))
    return [item for _, item in items]


def _undo_by_position(
    old: Sequence[Any], new: Sequence[Any], now: Sequence[Any], counter_paths: Sequence[Path], path: Path
) -> list[Any]:
    """Undoes the change of a list without IDs. Raises Leave if that might affect the wrong item."""

    def undo_at(index: int, item: Any) -> Any:
        return undo_change(old[index], new[index], item, counter_paths, (*path, str(index)))

    items = [undo_at(index, item) for index, item in enumerate(now)]
    if positions.are_reliable(old, new, now, lambda field: _is_counter((*path, *field), counter_paths)):
        return items
    with suppress(FieldChanged):  # the order is irrelevant if the repair made the same change to every item
        if all(is_same(undo_at(index, now[0]), items[0]) for index in range(len(now))):
            return items
    raise FieldChanged(path, ": its items have no IDs and may be in another order")


def _find_indexes(new: Sequence[Any], other: Sequence[Any]) -> Places:
    """Returns the index of each item in another version of the list, or None if it is missing there.

    If no field identifies the items, only equal ones are found.
    """
    if (matching := match(new, other)) is not None:
        return matching.places
    unmatched_indexes: dict[str, list[int]] = {}
    for index in reversed(range(len(other))):
        unmatched_indexes.setdefault(repr(other[index]), []).append(index)
    return [indexes.pop() if (indexes := unmatched_indexes.get(repr(item))) else None for item in new]
