"""Makes a state from the JSON that the user's code answers. Values that it has not touched stay exactly as they were.

JSON has no times, bytes, sets or tuples, and only texts as keys. Many languages also turn 5.0 into 5, round long
numbers, and sort keys. So each value of the answer is compared with the one that it came from. No I/O.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

from lastgood.memento import exact
from lastgood.memento.exact import NUMBERS, Number, decimal_of
from lastgood.repair.outcome import Leave
from lastgood.repair.saved import Saved
from lastgood.states.fields import fitted
from lastgood.states.items import match

NOW, BEFORE, AFTER = range(3)
EXACT_MAX: Final = 1 << 53  # a double holds all integers below this
_LONG_NUMBER: Final = re.compile(rb"[:,\[](-?[0-9][0-9.]{15,299}(?:[eE][-+]?[0-9]+)?)(?=[,\]}])")
_SEQUENCES: Final = (list, tuple, set, frozenset)
_sorted_json: Final = msgspec.json.Encoder(enc_hook=exact.as_raw, order="sorted").encode


class Answer(NamedTuple):
    """`now`: JSON of the repaired state. `echoed`: JSON of other states that a script has returned, which show how its
    language treats numbers; None for a function, which gets exact integers, and floats."""

    now: bytes
    echoed: Sequence[bytes] | None = None


class _Old(NamedTuple):
    """A value that the user's code got: with its type, and as JSON had it. `is_origin`: the new value came from this
    one; otherwise it is only of the same kind. `state`: NOW, BEFORE, AFTER, or higher for a deleted space."""

    value: Any
    shown: Any
    state: int
    is_origin: bool = True

    def members(self) -> dict[str, tuple[Any, _Old]]:
        """Returns key and value of each member of a map, by the text of the key."""
        if len(self.value) != len(self.shown):
            raise Leave("two keys of a map in its state have the same text in JSON")
        both = zip(self.value.items(), self.shown.items(), strict=True)
        return {name: (key, _Old(value, shown, self.state, self.is_origin)) for (key, value), (name, shown) in both}

    def items(self) -> list[_Old]:
        return [_Old(*pair, self.state, self.is_origin) for pair in zip(self.value, self.shown, strict=True)]


def state_of(answer: Answer, states: Sequence[Saved | None], sent: Callable[[], Iterable[bytes]]) -> Any:
    """Returns the answer with the types of `states`, which are `now`, `before`, `after` and those of deleted spaces.
    `sent`: yields the JSON that the user's code got. Raises Leave, and DecodeError or ValueError for invalid JSON."""
    olds = [_Old(state.value, state.shown, number) for number, state in enumerate(states) if state is not None]
    msgspec.json.decode(answer.now)  # refuses numbers beyond the range of a float
    return _Fitting(answer, olds, sent).fit(exact.decode(answer.now), olds)


class _Fitting:
    def __init__(self, answer: Answer, states: list[_Old], sent: Callable[[], Iterable[bytes]]) -> None:
        self._answer, self._states, self._sent = answer, states, sent
        self._by_print: dict[frozenset[str], dict[Hashable, _Old]] = {}

    def fit(self, new: Any, olds: list[_Old]) -> Any:
        """`olds`: values that `new` may have come from, the most likely first."""
        if not isinstance(new, dict | list):
            return self._scalar(new, olds)
        olds = [old for old in olds if type(old.shown) is type(new) and isinstance(old.value, (dict, *_SEQUENCES))]
        if olds and olds[0].is_origin and new == olds[0].shown and _sorted_json(new) == _sorted_json(olds[0].shown):
            return olds[0].value
        before = _of(BEFORE, olds)
        if before is not None and before.is_origin and new == before.shown and not _is_untouched(new, olds):
            olds = [before]  # it was copied from there
        return self._map(new, olds or self._like(new)) if isinstance(new, dict) else self._list(new, olds)

    def _map(self, new: dict[str, Any], olds: list[_Old]) -> dict[Any, Any]:
        members = [old.members() for old in olds]
        keys = dict(zip(new, new, strict=True))
        if typed := next((old.value for old in olds if old.value), None):  # new keys get the type of the others
            unknown = [name for name in new if not any(name in one for one in members)]
            keys |= zip(unknown, fitted(dict.fromkeys(unknown), typed), strict=False)
        found = {}
        for name in dict.fromkeys([*(members[0] if members else ()), *new]):
            if name in new:
                known = [one[name] for one in members if name in one]
                found[known[0][0] if known else keys[name]] = self.fit(new[name], [old for _, old in known])
        return found

    def _list(self, new: list[Any], olds: list[_Old]) -> Any:
        prints = [*map(_print_of, new)]
        origins, likely = [list[_Old]() for _ in new], [list[_Old]() for _ in new]
        for old in olds:
            items = old.items()
            places = _places(new, prints, old.shown)
            rest = iter(sorted({*range(len(items))} - {*places.values()}))
            for at in range(len(new)):
                if at in places:
                    origins[at].append(items[places[at]])
                elif (place := next(rest, None)) is not None:  # changed in its place, or replaced
                    likely[at].append(items[place]._replace(is_origin=False))
                elif items:
                    likely[at].append(items[-1]._replace(is_origin=False))
        found = [
            self.fit(item, known or self._equal(item) or others)
            for item, known, others in zip(new, origins, likely, strict=True)
        ]
        with suppress(TypeError):  # such an item can't be in a set
            return type(_typical(new, olds).value)(found) if olds else found
        return found

    def _scalar(self, new: Any, olds: list[_Old]) -> Any:
        if type(new) in NUMBERS:
            return self._number(new, [old for old in olds if type(old.value) in NUMBERS], olds)
        for old in olds:
            if type(old.shown) is type(new) and old.shown == new:
                return old.value
        return fitted(new, _typical(new, olds).value) if olds and new is not None else new

    def _number(self, new: float, numbers: list[_Old], olds: list[_Old]) -> Any:
        old = numbers[0] if numbers else None
        if not self._keeps_digits(new):
            new = self._unrounded(new, numbers)
        if old is None:
            return fitted(new, olds[0].value) if olds and isinstance(olds[0].value, Decimal) else new
        is_alike = (type(new) is int) == (type(old.value) is int)
        if new == old.value and is_alike:
            return old.value
        if self._keeps_points or abs(new) >= EXACT_MAX or new != int(new):
            return old.value if new == old.value and not self._keeps_points else new
        return self._whole_number(new, old, _of(BEFORE, numbers))

    def _whole_number(self, new: float, old: _Old, before: _Old | None) -> Any:
        """Chooses between 5 and 5.0 for a script that may not tell them apart. The current type does not decide alone,
        because it may be part of the corruption."""
        if before is not None and new == before.value:
            return before.value
        if type(old.value) is int:
            return new if before is not None and type(before.value) is not int else int(new)
        if before is None:
            is_float = new == old.value or not old.is_origin or old.state != NOW
        else:
            is_float = type(before.value) is not int or (new == old.value and self._drops_points)
        return (old.value if new == old.value else float(new)) if is_float else new

    def _unrounded(self, new: float, numbers: list[_Old]) -> Any:
        """Finds the number that a double was made from. Raises Leave if there are several."""
        double, is_short_integer = _print_of(new), type(new) is int and abs(new) < EXACT_MAX
        for old in numbers if abs(new) < EXACT_MAX else numbers[:1]:
            if old.is_origin and _print_of(old.value) == double:
                return new if old.value == new and type(old.value) is not Number else old.value
        for old in numbers if type(new) is not int else ():
            if isinstance(old.value, float) and _is_cut(new, old.value) and self._cuts_fractions:
                return old.value
        found = () if is_short_integer else self._long_numbers.get(double, ())
        if len(found) > 1:
            raise Leave(f"the script rounds numbers, so its {new} may be {' or '.join(map(str, sorted(found)))}")
        return next(iter(found), float(new) if type(new) is Number else new)

    # ------------------------------------------------------------ what the language of a script does to numbers

    @cached_property
    def _numbers(self) -> list[float]:
        states = map(exact.decode, (self._answer.now, *(self._answer.echoed or ())))
        return [one for one in _within([*states]) if type(one) in NUMBERS]

    @cached_property
    def _keeps_points(self) -> bool:
        """Whether the script tells 5 from 5.0: its answer has both kinds."""
        if self._answer.echoed is None:
            return True
        return len({type(one) is int for one in self._numbers if abs(one) < 1e15 and one == int(one)}) == 2

    @cached_property
    def _drops_points(self) -> bool:
        """For a script whose answer has only one kind of whole number: whether it has seen the other kind in a state
        that is intact or that it has returned, and therefore probably prints 5.0 as 5."""
        echoes = any(state != b"null" for state in self._answer.echoed or ())
        shown = [state.shown for state in self._states if state.state == BEFORE or (echoes and state.state == AFTER)]
        return any(isinstance(number, float) and number.is_integer() for number in _within(shown))

    @cached_property
    def _cuts_fractions(self) -> bool:
        """Whether the script may print at most 15 digits of a float, as Perl and Lua do."""
        floats = (float(one) for one in self._numbers if type(one) is not int)
        return self._answer.echoed is not None and all(float(f"{one:.15g}") == one for one in floats)

    def _keeps_digits(self, number: float) -> bool:
        """Tells whether the script has exact long numbers of this kind. Many have such integers, and round others."""
        return (type(number) is int and abs(number) >= EXACT_MAX and int in self._exact) or Number in self._exact

    @cached_property
    def _exact(self) -> set[type]:
        """Types of the numbers in the answer that are not the text of a double."""
        if self._answer.echoed is None:
            return {int}
        long = (one for one in self._numbers if (type(one) is Number or abs(one) >= EXACT_MAX) and abs(one) < 1e300)
        return {type(one) for one in long if not _is_double(one)}

    @cached_property
    def _long_numbers(self) -> dict[Hashable, list[float]]:
        """Long numbers that the script got, by the double that they are rounded to."""
        found: dict[Hashable, list[float]] = {}
        for text in {text for piece in self._sent() for text in _LONG_NUMBER.findall(piece)}:
            with suppress(msgspec.DecodeError, ValueError):  # it stood within a string
                same = found.setdefault(_print_of(number := exact.decode(text)), [])
                same += [] if number in same else [number]
        return found

    # ------------------------------------------------------------ maps that come from another place

    @cached_property
    def _maps(self) -> dict[frozenset[str], list[_Old]]:
        """All maps of the states, by their keys."""
        found: dict[frozenset[str], list[_Old]] = {}
        todo = deque(state._replace(is_origin=False) for state in self._states)
        while todo:
            old = todo.popleft()
            if isinstance(old.value, dict):
                found.setdefault(frozenset(old.shown), []).append(old)
                todo += (member for _, member in old.members().values())
            elif isinstance(old.value, _SEQUENCES):
                todo += old.items()
        return found

    def _equal(self, new: Any) -> list[_Old]:
        """Finds an equal map anywhere in the states, such as an item that another player had."""
        if not isinstance(new, dict):
            return []
        if (keys := frozenset(new)) not in self._by_print:
            self._by_print[keys] = {_print_of(old.shown): old for old in self._maps.get(keys, [])[::-1]}
        found = self._by_print[keys].get(_print_of(new))
        return [] if found is None else [found]

    def _like(self, new: dict[str, Any]) -> list[_Old]:
        """Finds an equal map, or else one with the same keys."""
        alike = self._maps.get(frozenset(new), [])
        return self._equal(new) or [old for root in self._states if (old := _of(root.state, alike)) is not None]


def _of(state: int, olds: list[_Old]) -> _Old | None:
    return next((old for old in olds if old.state == state), None)


def _is_untouched(new: Any, olds: list[_Old]) -> bool:
    return olds[0].state == NOW and olds[0].is_origin and _print_of(new) == _print_of(olds[0].shown)


def _typical(new: Any, olds: list[_Old]) -> _Old:
    """Returns the value whose type `new` gets. If the type changed during the incident, a repaired value gets its
    earlier type back."""
    before, after = _of(BEFORE, olds), _of(AFTER, olds)
    if before is None or before.value is None or type(before.value) is type(olds[0].value):
        return olds[0]
    changed_later = after is not None and type(after.value) is type(before.value)
    return olds[0] if changed_later or _is_untouched(new, olds) else before


def _is_double(number: float) -> bool:
    """Tells whether some language prints a double with these digits."""
    double = float(number)
    return decimal_of(number) in (Decimal(double), Decimal(repr(double)), Decimal(f"{double:.17g}"))


def _is_cut(new: float, old: float) -> bool:
    """Tells whether a float is the first 14 or 15 digits of another. A short one may be rounded on purpose."""
    return float(new) in (float(f"{old:.14g}"), float(f"{old:.15g}")) and float(f"{new:.9g}") != float(new)


def _within(value: Any) -> Iterator[Any]:
    """Yields all values in a JSON value that are neither maps nor lists."""
    todo = [value]
    while todo:
        if isinstance(value := todo.pop(), dict | list):
            todo += value.values() if isinstance(value, dict) else value
        else:
            yield value


def _print_of(value: Any) -> Hashable:
    """Returns a fingerprint of a JSON value, which stays the same when a script has passed the value on."""
    if isinstance(value, dict):
        return frozenset((name, _print_of(inner)) for name, inner in value.items())
    if isinstance(value, list):
        return tuple(map(_print_of, value))
    if isinstance(value, bool):
        return bool, value
    if type(value) is Number:
        return float(value)
    return float(value) if isinstance(value, int) and abs(value) < 1e300 else value


def _places(new: list[Any], prints: list[Hashable], old: list[Any]) -> dict[int, int]:
    """Finds items in the list that they came from: equal ones, first at the same index, then others by their ids."""
    old_prints = [*map(_print_of, old)]
    places = {at: at for at, (one, other) in enumerate(zip(prints, old_prints, strict=False)) if one == other}
    free: dict[Hashable, list[int]] = {}
    for place in reversed(range(len(old))):
        if place not in places:
            free.setdefault(old_prints[place], []).append(place)
    places |= {at: free[one].pop() for at, one in enumerate(prints) if at not in places and free.get(one)}
    if len(places) < len(new) and (found := match(new, old)) is not None:
        taken = {*places.values(), None}
        places = {
            at: place for at, place in enumerate(found.places) if place is not None and place not in taken
        } | places
    return places
