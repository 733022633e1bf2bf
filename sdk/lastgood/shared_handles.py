"""Detects that a save would overwrite the work of another task or thread that uses the same handle.

A handle has one version, which each load and save advances, so the nodes cannot detect this. The handle therefore
numbers its *events*: its saves of loaded objects, and its loads of a newer version. A loaded object is outdated for a
caller if another caller has caused an event since it was last loaded or saved, and its save is refused.

The origin of any other object is unknown: it may be a constant, or a copy of the latest state. It is never refused and
outdates nothing. An overwrite that involves such an object only causes a warning.

The `default` of a load may be a constant too, so it counts as loaded only once the program has modified it. A program
may use such an object again after a conflict, so it is never outdated for a caller that has loaded the latest version.

A thread other than the main one may belong to a pool and serve many requests, so it does not identify a caller. Its
save of a loaded object that is no longer the latest therefore causes a warning.

A *late save* is one that had an unknown outcome, and turned out to be committed. An object that was loaded after such a
save began, but without its changes, is refused until its caller has been told so and has loaded again.

Dicts and lists cannot be referenced weakly, and the ID of a freed object is reused, so the objects are kept alive. A
periodic sweep releases those that the program no longer references, and the oldest ones beyond the limits. The table is
shared by all handles, so that the limits hold for the process. It needs no lock, because dict operations are atomic.
"""

import asyncio
import threading
import weakref
from dataclasses import dataclass
from sys import getrefcount
from typing import Any, Final

from lastgood.memento.anything import pack_anything

OBJECTS_MAX: Final = 8_192
BYTES_MAX: Final = 64 << 20  # the encoded size of all remembered objects
# A sweep is due once this many bytes have been added, so that its cost is small compared with that of encoding them.
SWEEP_BYTES_MIN: Final = 16 << 10
SWEEP_BYTES_PER_OBJECT: Final = 256
ENTRY_BYTES: Final = 256  # added to the size of each object
# Python shares such values between unrelated parts of a program, so their identity says nothing about their origin.
_SHARED_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, tuple, frozenset})

type Caller = "weakref.ref[Any]"  # a task or a thread; unlike an ID, the reference is never reused
# The object, its handle, its event number (None unless a load returned it), its size, its version number, a record if
# it is a default, and one if it was loaded while a save had an unknown outcome.
type _Entry = "tuple[object, HandleHistory, int | None, int, int, _Default | None, UncertainLoad | None]"


@dataclass(slots=True)
class UncertainLoad:
    """Describes a load that happened while saves had an unknown outcome. Such saves are numbered from 0."""

    lvc: int
    earlier_save_count: int
    was_refused: bool = False  # whether saving the loaded object has raised Conflict


@dataclass(slots=True)
class _Default:
    """Records whether the program has modified the `default` that a load returned."""

    loaded_digest: int
    is_modified: bool = False


def _digest(value: object) -> int:
    try:
        return hash(bytes(pack_anything(value)))
    except Exception:  # the value may need a codec, and a load must not fail because its default cannot be saved
        return hash(repr(value))


def current_caller() -> Caller:
    """Returns the running task, or the thread if there is none. Compare the results with `is`."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    return weakref.ref(task or threading.current_thread())


def _may_be_pooled(caller: Caller) -> bool:
    task_or_thread = caller()
    return isinstance(task_or_thread, threading.Thread) and task_or_thread is not threading.main_thread()


def _unused_reference_count() -> int:
    """Returns the reference count of an object that only its entry references."""
    entry: tuple[Any, ...] = ([],)
    return getrefcount(entry[0])


_UNUSED_REFERENCE_COUNT: Final = _unused_reference_count()


class _RecentObjects:
    """The objects that were loaded or saved most recently, each with the last handle that did so."""

    __slots__ = ("bytes_until_sweep", "entries", "newest_key")

    def __init__(self) -> None:
        self.entries: dict[int, _Entry] = {}  # by the object's ID, least recent first
        self.bytes_until_sweep = SWEEP_BYTES_MIN
        self.newest_key = 0

    def release_newest_if_unused(self) -> None:
        """Frees a discarded state before the next is decoded. Otherwise their number would trigger a collection."""
        key = self.newest_key
        entry = self.entries.get(key)
        if entry is not None and getrefcount(entry[0]) <= _UNUSED_REFERENCE_COUNT:
            self.entries.pop(key, None)
            entry[1].forget_id(key)
            self.bytes_until_sweep += entry[3] + ENTRY_BYTES

    def sweep(self) -> None:
        kept_count = 0
        kept_bytes = 0
        for key, entry in reversed(self.entries.copy().items()):
            is_in_use = getrefcount(entry[0]) > _UNUSED_REFERENCE_COUNT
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
        "_copy_saver",
        "_event_number",
        "_informed_callers",
        "_last_caller",
        "_last_event_by_others",
        "_last_uncertain_load",
        "_late_save",
        "_latest_id",
        "_spared_reader",
        "_version_number",
    )

    def __init__(self) -> None:
        self._last_caller: Caller | None = None
        self._event_number = 0
        self._last_event_by_others = 0  # the number of the last event that `_last_caller` did not cause
        self._version_number = 0  # counts all saves, and the loads of a newer version
        self._latest_id = 0  # that of the object which was last loaded or saved; the table may have released it
        self._informed_callers = weakref.WeakSet[object]()  # those that have loaded or saved the latest version
        self._late_save: tuple[int, int] | None = None  # the number of the last one, and the LVC that it created
        self._last_uncertain_load: UncertainLoad | None = None
        self._copy_saver: Caller | None = None  # the caller of the last save, unless that caused an event
        # A caller, an event that does not count for it, and the last one that does.
        self._spared_reader: tuple[Caller | None, int, int] = (None, 0, 0)

    def record_load(
        self,
        value: object,
        size_bytes: int,
        caller: Caller,
        *,
        is_newer: bool,
        is_default: bool,
        uncertain_load: UncertainLoad | None = None,
    ) -> None:
        self._last_uncertain_load = uncertain_load
        if is_newer:
            self._record_event(caller)
            self._record_version()
        default = None
        if is_default and type(value) not in _SHARED_TYPES:
            _, known_default = self._origin_of(value)
            default = known_default or _Default(_digest(value))
            if self.is_latest(value):  # the program passed the object that it has been saving, which misses nothing
                uncertain_load = self._uncertain_load_of(value)
        self._remember(value, size_bytes, caller, self._event_number, default, uncertain_load)

    def detect_modified_default(self, value: object) -> None:
        """Must be called when a save encodes `value`."""
        _, default = self._origin_of(value)
        if default is not None and not default.is_modified:
            default.is_modified = _digest(value) != default.loaded_digest

    def record_save(self, value: object, size_bytes: int, caller: Caller) -> None:
        loaded_event_number, default = self._origin_of(value)
        is_loaded = loaded_event_number is not None
        if is_loaded:
            self._record_event(caller)
        self._copy_saver = None if is_loaded else caller
        self._record_version()
        event_number = self._event_number if is_loaded or default is not None else None
        self._remember(value, size_bytes, caller, event_number, default, self._uncertain_load_of(value))

    def attribute_version_to_last_saver(self, reader: Caller) -> None:
        """Records the load of a late save as an event that outdates nothing for its saver or for this reader."""
        if self._copy_saver is not None:
            previous_event = self._last_event_of_others(reader)
            self._record_event(self._copy_saver)
            self._spared_reader = reader, self._event_number, previous_event

    def _last_event_of_others(self, caller: Caller) -> int:
        event_number = self._last_event_by_others if caller is self._last_caller else self._event_number
        reader, spared_event, previous_event = self._spared_reader
        return previous_event if caller is reader and event_number == spared_event else event_number

    def record_late_save(self, save_number: int, lvc: int) -> None:
        self._late_save = save_number, lvc

    def lacks_late_save(self, value: object) -> bool:
        """Returns whether `value` was loaded after the late save began, but before it was committed."""
        return self._late_save is not None and self._missed_late_save(self._uncertain_load_of(value))

    def refuse_if_lacks_late_save(self, value: object, caller: Caller, handle_lvc: int) -> bool:
        """Returns whether saving `value` must raise Conflict because of a late save, and records that it does."""
        if self._late_save is None:
            return False
        load = self._uncertain_load_of(value)
        if load is None or not self._missed_late_save(load):
            return False
        if load.was_refused and handle_lvc > load.lvc and caller() in self._informed_callers:
            load.earlier_save_count = 0  # as after any Conflict, the program may have merged a newer state into it
            return False
        load.was_refused = True
        self._informed_callers.discard(caller())
        return True

    def may_lack_late_save(self, value: object) -> bool:
        """Returns whether `value` is of unknown origin, and may be a copy of a load that missed the late save."""
        event_number, _ = self._origin_of(value)
        is_unknown = event_number is None and not self.is_latest(value)
        return is_unknown and self._missed_late_save(self._last_uncertain_load)

    def _missed_late_save(self, load: UncertainLoad | None) -> bool:
        if load is None or self._late_save is None:
            return False
        save_number, lvc = self._late_save
        return save_number < load.earlier_save_count and load.lvc < lvc

    def _uncertain_load_of(self, value: object) -> UncertainLoad | None:
        entry = recent_objects.entries.get(id(value))
        return entry[6] if entry is not None and entry[1] is self else None

    def is_outdated(self, value: object, caller: Caller) -> bool:
        """Returns whether saving `value` would certainly discard what another caller has saved or loaded since."""
        event_number, default = self._origin_of(value)
        if event_number is None or event_number >= self._last_event_of_others(caller):
            return False
        return default is None or caller() not in self._informed_callers

    def is_latest(self, value: object) -> bool:
        """Returns whether `value` was loaded or saved as the handle's latest version."""
        entry = recent_objects.entries.get(id(value))
        return entry is not None and entry[1] is self and entry[4] == self._version_number

    def may_overwrite(self, value: object, caller: Caller) -> bool:
        """Returns whether the latest version may be another caller's, and `value` is not known to be based on it."""
        if self._version_number == 0 or self.is_latest(value) or id(value) == self._latest_id:
            return False
        event_number, _ = self._origin_of(value)
        return caller() not in self._informed_callers or (event_number is not None and _may_be_pooled(caller))

    def forget_id(self, object_id: int) -> None:
        """Must be called before an object is freed, because an unrelated one may then get its ID."""
        if self._latest_id == object_id:
            self._latest_id = 0

    def _origin_of(self, value: object) -> tuple[int | None, _Default | None]:
        """Returns the event number at which `value` was last loaded or saved, and its record if it is a default.

        The number is None unless the value counts as loaded.
        """
        entry = recent_objects.entries.get(id(value))
        if entry is None or entry[1] is not self:
            return None, None
        default = entry[5]
        return entry[2] if default is None or default.is_modified else None, default

    def _record_event(self, caller: Caller) -> None:
        if caller is not self._last_caller:
            self._last_caller = caller
            self._last_event_by_others = self._event_number
        self._event_number += 1

    def _record_version(self) -> None:
        self._version_number += 1
        self._informed_callers.clear()

    def _remember(
        self,
        value: object,
        size_bytes: int,
        caller: Caller,
        event_number: int | None,
        default: _Default | None,
        uncertain_load: UncertainLoad | None,
    ) -> None:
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
        table.entries[key] = value, self, event_number, size_bytes, self._version_number, default, uncertain_load
        table.newest_key = key
        table.bytes_until_sweep -= size_bytes + ENTRY_BYTES
