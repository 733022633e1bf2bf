"""Takes the change of a repair out of a state that may have changed since. No I/O."""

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
from lastgood.repair.saved import Saved
from lastgood.states.fields import ABSENT, is_same, text_of
from lastgood.states.items import Places, match

_EXACT: Final = Context(prec=10_000, traps=[Inexact])


class FieldChanged(Leave):
    """A field that was changed has been changed again."""

    def __init__(self, path: Path, hint: str = "") -> None:
        self.field, self.hint = "/".join(path) or "the state", hint
        super().__init__(f"{self.field} has changed since the repair{hint}")


def without_change(old: Saved, new: Saved, now: Saved, sums: Sequence[Path]) -> Memento | None:
    """Like `undone`, but also reverses a change of the schema version. Returns None if `now` stays the same."""
    value = undone(old.value, new.value, now.value, sums)
    return (
        None if is_same(value, now.value) else (old if old.schema != new.schema == now.schema else now).holding(value)
    )


def undone(old: Any, new: Any, now: Any, sums: Sequence[Path], path: Path = ()) -> Any:
    """Returns `now` without the change from `old` to `new`. Numbers at the paths `sums` get the difference back; `*`
    stands for any member. Raises Leave if another field that was changed has changed again."""
    if is_same(old, new):
        return now
    if is_same(now, new):
        return old
    kind = type(now) if type(old) is type(new) is type(now) else None
    if kind is dict:
        keys = old | now | new if old.keys() - new.keys() else now | new  # members come back to their places
        members = {
            key: undone(old.get(key, ABSENT), new.get(key, ABSENT), now.get(key, ABSENT), sums, (*path, text_of(key)))
            for key in keys
        }
        return {key: value for key, value in members.items() if value is not ABSENT}
    if kind in (list, tuple):
        return type(now)(_items(old, new, now, sums, path))
    if kind in (set, frozenset) and new - old <= now and not (old - new) & now:
        return now - (new - old) | (old - new)
    if kind is Decimal or {type(old), type(new), type(now)} <= {*NUMBERS}:
        if _is_counter(path, sums):
            return _sum(old, new, now, path)
        raise FieldChanged(path, " (if it is a counter, specify it with --add)")
    raise FieldChanged(path)


def _is_counter(path: Path, sums: Sequence[Path]) -> bool:
    patterns = (pattern for pattern in sums if len(pattern) == len(path))
    return any(all(part in ("*", name) for part, name in zip(pattern, path, strict=True)) for pattern in patterns)


def _sum(old: Any, new: Any, now: Any, path: Path) -> Any:
    """Gives `now` the difference back. Fractions are added as decimals, so that none is rounded."""
    if not any(isinstance(one, float) for one in (old, new, now)):
        return now + (old - new)
    try:
        total = _EXACT.add(decimal_of(now), _EXACT.subtract(decimal_of(old), decimal_of(new)))
    except Inexact:
        raise FieldChanged(path, ", and the sum has too many digits") from None
    if isfinite(total):
        return number_of(str(total) if total.as_tuple().exponent else f"{total}.0")
    if total.is_finite():
        raise FieldChanged(path, ", and the sum is too large for a float")
    return float(total)


def _items(old: Sequence[Any], new: Sequence[Any], now: Sequence[Any], sums: Sequence[Path], path: Path) -> list[Any]:
    """Removes the items that the repair added, brings back those that it removed, and undoes its changes of others."""
    if len(old) == len(new) == len(now) and match(new, old) is None:
        return _by_position(old, new, now, sums, path)
    kept: dict[int, tuple[int | None, Any]] = {at: (None, item) for at, item in enumerate(now)}  # with index in `old`
    pairs = list(zip(new, _places(new, old), _places(new, now), strict=True))
    for item, was, at in pairs:
        before = ABSENT if was is None else old[was]
        if at is None and not is_same(before, item):
            raise FieldChanged(path, ": an item that it added or changed is gone")
        if at is not None:
            kept[at] = was, undone(before, item, now[at], sums, (*path, str(at)))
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


def _by_position(
    old: Sequence[Any], new: Sequence[Any], now: Sequence[Any], sums: Sequence[Path], path: Path
) -> list[Any]:
    """Undoes the change of a list without IDs. Raises Leave if that might affect the wrong item."""

    def undo_at(index: int, item: Any) -> Any:
        return undone(old[index], new[index], item, sums, (*path, str(index)))

    items = [undo_at(index, item) for index, item in enumerate(now)]
    if positions.are_reliable(old, new, now, lambda field: _is_counter((*path, *field), sums)):
        return items
    with suppress(FieldChanged):  # the order is irrelevant if the repair made the same change to every item
        if all(is_same(undo_at(index, now[0]), items[0]) for index in range(len(now))):
            return items
    raise FieldChanged(path, ": its items have no IDs and may be in another order")


def _places(new: Sequence[Any], other: Sequence[Any]) -> Places:
    """Finds each item in another version of the list. Where no field tells them apart, only equal ones are found."""
    if (found := match(new, other)) is not None:
        return found.places
    free: dict[str, list[int]] = {}
    for at in reversed(range(len(other))):
        free.setdefault(repr(other[at]), []).append(at)
    return [places.pop() if (places := free.get(repr(item))) else None for item in new]
