"""Finds the base of a state by the identity of its object, and forgets the states that the program has dropped.

Dicts, lists and Structs cannot be referenced weakly, and the ID of a freed object is reused, so they are kept alive
until a sweep finds that nothing else references them. The table needs no lock, because dict operations are atomic.
"""

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from random import Random
from sys import getrefcount
from typing import Any, Final
from weakref import ref

from lastgood.client.saving.bases import Base, SpaceKey
from lastgood.client.saving.reachability import is_only_held_by

# A sweep is due once this many bytes have been added, so that its cost is small compared with that of decoding them.
SWEEP_BYTES_MIN: Final = 16 << 10
SWEEP_BYTES_PER_OBJECT: Final = 256
ENTRY_BYTES: Final = 256  # added to the size of each object
UNSEEN_SIZE_FACTOR: Final = 4  # an `Unseen` may have a path and a row for each object of its state
# Searching an object for unused cycles costs several times as much as decoding it. A load therefore searches only
# random objects of its own size class, which is a power of two, and earns only a share of a search. Each search that
# frees an object pays for two more, so the credit suffices once a third of the objects of a class are unused.
SEARCHES_PER_LOAD: Final = 1 / 16
SEARCHES_MAX: Final = 3  # limits the pause that a load causes
SEARCH_REFERENCES_MIN: Final = 1 << 15  # a state may have grown since its load
OTHER_SPACES_MAX: Final = 1024  # for an object that is saved to many spaces, such as a template
_SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, complex, Decimal, str, bytes})
_NO_BASE: Final = Base(("", ""))  # for an object that has neither been loaded nor saved

type AmendNote = Callable[[bytes, bytes], bytes]
"""Receives the stored note and the one that a save would keep, and returns the note to save. It may refuse the save."""


def has_identity(value: object) -> bool:
    """Python shares numbers, strings and the like within a program, so their identity says nothing of their origin."""
    cls = type(value)
    return bool(value) if cls in (tuple, frozenset) else cls not in _SCALAR_TYPES and not issubclass(cls, Enum)


@dataclass(slots=True)
class _Entry:
    holder: Any  # the object, or a weak reference to it
    base: Base
    size_bytes: int
    other_bases: dict[SpaceKey, Base] | None = None  # for the further spaces to which the object was saved
    amend_note: AmendNote | None = None

    def is_unused(self) -> bool:
        return getrefcount(self.holder) <= _UNUSED_REFERENCE_COUNT and type(self.holder) is not ref


_UNUSED_REFERENCE_COUNT: Final = getrefcount((_unused_entry := _Entry([], _NO_BASE, 0)).holder)


class _KnownStates:
    """The objects that the clients of this process have returned or saved."""

    def __init__(self) -> None:
        self.entries: dict[int, _Entry] = {}  # by the object's ID
        self._added_bytes = 0  # the size of the objects that have been kept alive since the last sweep
        self._sweep_at_bytes = SWEEP_BYTES_MIN
        self._held_keys = defaultdict[int, list[int]](list)  # by size class, as of the last sweep
        self._search_credits = defaultdict[int, float](float)  # by size class
        self._rng = Random(0)
        self._newest_key = 0

    def add(self, value: object, base: Base, size_bytes: int) -> None:
        """Records an object, or replaces its base for that space."""
        if type(value) is not dict and not has_identity(value):  # the first test only saves time
            return
        self.sweep_if_due()
        key = self._newest_key = id(value)
        earlier = self.entries.get(key)
        # The members that an `Unseen` references may lead back to the object, so a weak reference would never die.
        is_weak = type(value).__weakrefoffset__ and base.unseen is None
        if earlier is not None and earlier.base.space != base.space and earlier.base is not _NO_BASE:
            others = earlier.other_bases = earlier.other_bases or {}
            others[base.space] = base
            if len(others) > OTHER_SPACES_MAX:
                with suppress(RuntimeError):  # another thread is adding one
                    others.pop(next(iter(others)), None)
            return
        holder = ref(value, lambda _: self.entries.pop(key, None)) if is_weak else value
        size_bytes = size_bytes * (1 if base.unseen is None else UNSEEN_SIZE_FACTOR) + ENTRY_BYTES
        if holder is value and (earlier is None or size_bytes > 2 * earlier.size_bytes):
            self._added_bytes += size_bytes
            size_class = size_bytes.bit_length()
            self._search_credits[size_class] += SEARCHES_PER_LOAD
            if self._search_credits[size_class] >= 1 and self._held_keys[size_class]:
                self._release_unused_cycles(size_class)
        entry = self.entries[key] = _Entry(holder, base, size_bytes)
        if earlier is not None:
            entry.other_bases, entry.amend_note = earlier.other_bases, earlier.amend_note

    def set_amend_note(self, value: object, amend_note: AmendNote) -> None:
        """Makes every save or put of this object amend the note."""
        if id(value) not in self.entries:
            self.add(value, _NO_BASE, 0)
        self.entries[id(value)].amend_note = amend_note

    def amend_note_of(self, value: object) -> AmendNote | None:
        entry = self.entries.get(id(value))
        return None if entry is None else entry.amend_note

    def find(self, value: object, space: SpaceKey) -> Base | None:
        entry = self.entries.get(id(value))
        if entry is None:
            return None
        return entry.base if entry.base.space == space else (entry.other_bases or {}).get(space)

    def record_save(self, value: object, base: Base, size_bytes: int) -> None:
        """Updates the entry of an object that has outgrown its size class, or must no longer be held weakly."""
        entry = self.entries.get(id(value))
        if entry is None or entry.base is not base:
            return
        if size_bytes > 2 * entry.size_bytes or (base.unseen is not None and entry.holder is not value):
            self.add(value, base, size_bytes)

    def release_newest_if_unused(self) -> None:
        """Frees a discarded state before the next is decoded. Otherwise their number would trigger a collection."""
        key = self._newest_key
        entry = self.entries.get(key)
        if entry is not None and entry.is_unused():
            self.entries.pop(key, None)
            self._added_bytes -= entry.size_bytes

    def sweep_if_due(self) -> None:
        if self._added_bytes <= self._sweep_at_bytes:
            return
        self._added_bytes = 0
        held_keys = defaultdict[int, list[int]](list)
        for key, entry in self.entries.copy().items():
            if entry.is_unused():
                self.entries.pop(key, None)
            elif type(entry.holder) is not ref and key != self._newest_key:
                held_keys[entry.size_bytes.bit_length()].append(key)
        self._held_keys = held_keys
        self._sweep_at_bytes = SWEEP_BYTES_MIN + SWEEP_BYTES_PER_OBJECT * len(self.entries)

    def _release_unused_cycles(self, size_class: int) -> None:
        keys = self._held_keys[size_class]
        credit = min(self._search_credits[size_class], SEARCHES_MAX)
        with suppress(ValueError, IndexError):  # no key is left; another thread may have taken the last one
            for _ in range(SEARCHES_MAX):
                if credit < 1:
                    break
                key = keys.pop(self._rng.randrange(len(keys)))
                if (entry := self.entries.get(key)) is None:
                    continue
                if entry.is_unused():  # this needs no search
                    self.entries.pop(key, None)
                    continue
                del entry
                if is_only_held_by(self.entries, key, references_max=SEARCH_REFERENCES_MIN + (2 << size_class)):
                    self.entries.pop(key, None)
                    credit += 2
                else:
                    credit -= 1
        self._search_credits[size_class] = credit


known_states: Final = _KnownStates()
