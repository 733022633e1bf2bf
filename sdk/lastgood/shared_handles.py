"""Detects that a save would overwrite the work of another task or thread that uses the same handle.

A handle has one version, which each load and save advances, so the nodes cannot detect this. The handle therefore
numbers its *events*: its saves of loaded objects, and its loads of a newer version. A loaded object is outdated for a
caller if another caller has caused an event since it was last loaded or saved, and its save is refused.

The origin of any other object is unknown: it may be a constant, or a copy of the latest state. It is never refused and
outdates nothing. An overwrite that involves such an object only causes a warning.

Dicts and lists cannot be referenced weakly, and the ID of a freed object is reused, so the objects are kept alive. A
periodic sweep releases those that the program no longer references, and the oldest ones beyond the limits. The table is
shared by all handles, so that the limits hold for the process. It needs no lock, because dict operations are atomic.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from sys import getrefcount
from typing import Any, Final, TypeAlias

OBJECTS_MAX: Final = 8_192
BYTES_MAX: Final = 64 << 20  # the encoded size of all remembered objects
# A sweep is due once this many bytes have been added, so that its cost is small compared with that of encoding them.
SWEEP_BYTES_MIN: Final = 16 << 10
SWEEP_BYTES_PER_OBJECT: Final = 256
ENTRY_BYTES: Final = 256  # added to the size of each object
# Python shares such values between unrelated parts of a program, so their identity says nothing about their origin.
_SHARED_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, tuple, frozenset})

Caller: TypeAlias = "weakref.ref[Any]"  # a task or a thread; unlike an ID, the reference is never reused
# The object, its handle, its event number (None unless it was loaded), its size and its version number.
_Entry: TypeAlias = "tuple[object, HandleHistory, int | None, int, int]"


def current_caller() -> Caller:
    """Returns the running task, or the thread if there is none. Compare the results with `is`."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    return weakref.ref(task or threading.current_thread())


class _RecentObjects:
    """The objects that were loaded or saved most recently, each with the last handle that did so."""

    __slots__ = ("bytes_until_sweep", "entries")

    def __init__(self) -> None:
        self.entries: dict[int, _Entry] = {}  # by the object's ID, least recent first
        self.bytes_until_sweep = SWEEP_BYTES_MIN

    def sweep(self) -> None:
        entry: tuple[Any, ...] = ([],)
        unused_reference_count = getrefcount(entry[0])  # that of an object which only its entry references
        kept_count = 0
        kept_bytes = 0
        for key, entry in reversed(self.entries.copy().items()):
            is_in_use = getrefcount(entry[0]) > unused_reference_count
            if is_in_use and kept_count < OBJECTS_MAX and kept_bytes + entry[3] <= BYTES_MAX:
                kept_count += 1
                kept_bytes += entry[3]
            else:
                self.entries.pop(key, None)
        self.bytes_until_sweep = SWEEP_BYTES_MIN + SWEEP_BYTES_PER_OBJECT * kept_count


recent_objects: Final = _RecentObjects()


class HandleHistory:
    """Records which callers have loaded and saved which objects through one handle."""

    __slots__ = (
        "_event_number",
        "_informed_callers",
        "_last_caller",
        "_last_event_by_others",
        "_latest_id",
        "_version_number",
    )

    def __init__(self) -> None:
        self._last_caller: Caller | None = None
        self._event_number = 0
        self._last_event_by_others = 0  # the number of the last event that `_last_caller` did not cause
        self._version_number = 0  # counts all saves, and the loads of a newer version
        self._latest_id = 0  # that of the object which was last loaded or saved; the table may have released it
        self._informed_callers = weakref.WeakSet[object]()  # those that have loaded or saved the latest version

    def record_load(self, value: object, size_bytes: int, caller: Caller, *, is_newer: bool, is_default: bool) -> None:
        """A default does not count as a loaded object, because it may be a constant of the program."""
        if is_newer:
            self._record_event(caller)
            self._record_version()
        self._remember(value, size_bytes, caller, is_loaded=not is_default)

    def record_save(self, value: object, size_bytes: int, caller: Caller) -> None:
        is_loaded = self._event_number_of(value) is not None
        if is_loaded:
            self._record_event(caller)
        self._record_version()
        self._remember(value, size_bytes, caller, is_loaded=is_loaded)

    def is_outdated(self, value: object, caller: Caller) -> bool:
        """Returns whether saving `value` would certainly discard what another caller has saved or loaded since."""
        event_number = self._event_number_of(value)
        last_event_by_others = self._last_event_by_others if caller is self._last_caller else self._event_number
        return event_number is not None and event_number < last_event_by_others

    def is_latest(self, value: object) -> bool:
        """Returns whether `value` was loaded or saved as the handle's latest version."""
        entry = recent_objects.entries.get(id(value))
        return entry is not None and entry[1] is self and entry[4] == self._version_number

    def may_overwrite(self, value: object, caller: Caller) -> bool:
        """Returns whether the latest version is that of another caller, and `value` is not known to be based on it."""
        is_latest = self.is_latest(value) or id(value) == self._latest_id
        return self._version_number > 0 and not is_latest and caller() not in self._informed_callers

    def _event_number_of(self, value: object) -> int | None:
        entry = recent_objects.entries.get(id(value))
        return entry[2] if entry is not None and entry[1] is self else None

    def _record_event(self, caller: Caller) -> None:
        if caller is not self._last_caller:
            self._last_caller = caller
            self._last_event_by_others = self._event_number
        self._event_number += 1

    def _record_version(self) -> None:
        self._version_number += 1
        self._informed_callers.clear()

    def _remember(self, value: object, size_bytes: int, caller: Caller, *, is_loaded: bool) -> None:
        if (task_or_thread := caller()) is not None:
            self._informed_callers.add(task_or_thread)
        if type(value) in _SHARED_TYPES:
            self._latest_id = 0
            return
        self._latest_id = id(value)
        table = recent_objects
        key = id(value)
        table.entries.pop(key, None)
        if table.bytes_until_sweep < 0:
            table.sweep()
        table.entries[key] = value, self, self._event_number if is_loaded else None, size_bytes, self._version_number
        table.bytes_until_sweep -= size_bytes + ENTRY_BYTES
