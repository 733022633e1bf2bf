"""Tasks on saved states, for a sandboxed process. They get the content of a space, and answer JSON or the writes of a
transaction.

The node itself decodes small states of plain values (lastgood/memento/small.py): one page of msgpack takes at most a
millisecond, and little memory, whatever its bytes are.
"""

from __future__ import annotations

import re
import sys
from contextlib import closing, suppress
from time import perf_counter
from typing import Any, Final

import msgspec

from lastgood.answers import StateDiff
from lastgood.memento import small
from lastgood.memento.anything import READABLE, VALUE, with_state
from lastgood.memento.frame import Memento, MementoError, Unsavable, looks_like_memento
from lastgood.memento.offenders import DEPTH_MAX
from lastgood.memento.placing import Placed, looks_placed, place, read_placed
from lastgood.memento.plain import pack_plain
from lastgood.states.fields import (
    ABSENT,
    NoSuchField,
    aligned,
    changes,
    field,
    fitted,
    in_texts,
    is_same,
    json_of,
    key_in,
    may_pass_lists,
    member,
    names_of,
)
from lastgood_server.cluster.sandbox.process import StateRefusal, attempt, main
from lastgood_server.cluster.sandbox.sql import DATABASE, Records
from lastgood_server.cluster.units import check_names
from lastgood_server.node.archive.step import Back

# A number that is not finite in msgpack, or bytes that look like one.
NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
NOTHING_SAVED: Final = "nothing has been saved in this space yet"
TRACE_S: Final = 0.5  # for one `Trace`, because other tasks wait
TRACE_BYTES_MAX: Final = 8 << 20  # for all values together

_of_json: Final = msgspec.json.Decoder().decode
_to_json: Final = msgspec.json.Encoder().encode
_of_msgpack: Final = msgspec.msgpack.Decoder().decode


class Show(msgspec.Struct, tag=True):
    """Task: show a field. Answers the JSON of the field that the pointer names."""

    content: bytes
    path: str = ""


class CompareStates(msgspec.Struct, tag=True):
    """Task: compare two states. Answers JSON with the fields that differ."""

    before: bytes
    after: bytes
    limit: int = 100


class Replace(msgspec.Struct, tag=True):
    """Task: replace the state in `content` by that JSON. Answers msgpack of the writes: (size, [(offset, data), …]).

    `whole`: writes everything, whatever the space has.
    """

    content: bytes
    json: bytes
    page_size: int = 4096
    whole: bool = False


class Trace(msgspec.Struct, tag=True):
    """Task: find the values that a field has had, from `content` back over the steps, or some of them. Answers msgpack
    of `Traced`."""

    content: bytes
    page_size: int
    path: str
    steps: list[Back]
    limit: int
    strict: bool  # refuse if none of the contents is a state
    anchor: bytes | None = None  # the content whose items the indexes of the path mean, if it is not `content`


class Traced(msgspec.Struct, array_like=True):
    """Answer to `Trace`. `values`: JSON of each value, newest first, with the number of the step before which the value
    was another one; None if there was no field. `done`: steps that were taken. `last`: the value after these."""

    values: list[tuple[int, bytes | None]]
    done: int
    last: bytes | None
    has_index: bool = False  # the path leads through a list


Task = Show | CompareStates | Replace | Trace


class Many(msgspec.Struct, tag=True):
    """Task: all of these. Answers msgpack of a list with an `Answered` for each."""

    tasks: list[Task]


def do(task: Task | Many) -> bytes:
    """Executes a task. Raises StateRefusal."""
    try:
        if isinstance(task, Show):
            return json_of(field(shown_state(task.content), task.path))
        if isinstance(task, Many):
            return msgspec.msgpack.encode([attempt(do, one) for one in task.tasks])
        if isinstance(task, CompareStates):
            before, after = (shown_state(each) for each in (task.before, task.after))
            return msgspec.json.encode(StateDiff(*changes(before, after, task.limit)))
        if isinstance(task, Trace):
            return msgspec.msgpack.encode(_traced(task))
        return _replaced(task)
    except NoSuchField as error:
        raise StateRefusal("not_found", str(error)) from error
    except Unsavable as error:
        raise StateRefusal("bad_request", str(error)) from error
    except (MementoError, RecursionError) as error:
        raise StateRefusal("unsupported_media_type", str(error)) from error
    except ValueError as error:
        raise StateRefusal("bad_request", str(error)) from error


def _traced(task: Trace) -> Traced:
    with closing(Records(task.path)) as records:
        return _traced_back(task, records)


def _traced_back(task: Trace, records: Records) -> Traced:
    until_s = perf_counter() + TRACE_S
    pages, size = bytearray(task.content), len(task.content)
    anchor = _anchor(task)
    value, refused = _value(pages, size, task.path, anchor, records)
    json, readable = _json_or_none(value), refused is None and size > 0
    found = Traced([], 0, None, anchor is not ABSENT)
    nbytes = 0
    for step in task.steps:
        if found.done and (perf_counter() > until_s or len(found.values) >= task.limit or nbytes > TRACE_BYTES_MAX):
            break
        size = step.size
        for page, content in step.pages:
            start = page * task.page_size
            pages.extend(bytes(max(0, start - len(pages))))
            pages[start : start + task.page_size] = content.ljust(task.page_size, b"\0")
        pages.extend(bytes(max(0, size - len(pages))))
        older, unreadable = _value(pages, size, task.path, anchor, records)
        readable |= unreadable is None and size > 0
        older_json = _json_or_none(older)
        # Values are compared as people see them: by their JSON, in which the order of a map does not count.
        if json != older_json and not (len(json or b"") == len(older_json or b"") and _is_reordered(value, older)):
            nbytes += len(json or b"")
            found.values.append((found.done, json))
        value, json = older, older_json
        found.done += 1
    if task.strict and refused is not None and not readable:
        raise refused
    if task.strict and value is ABSENT and not found.values and "*" in names_of(task.path):  # it may be a key
        raise StateRefusal(
            "bad_request", f"path: a log is of one field, so name a member in place of * in {task.path!r:.80}"
        )
    found.last = json
    return found


def _anchor(task: Trace) -> Any:
    """Returns the state whose items the path means; ABSENT if it leads through no list."""
    names = names_of(task.path)
    with suppress(StateRefusal, MementoError, RecursionError):
        state = inner = shown_state(task.anchor or task.content) if may_pass_lists(names) else ABSENT
        for name in names:
            if isinstance(inner, list):
                return state
            inner = member(inner, key_in(inner, name))
    return ABSENT


def _value(pages: bytearray, size: int, path: str, anchor: Any, records: Records) -> tuple[Any, StateRefusal | None]:
    """Returns the value of a field or database row, ABSENT if there is none; and the reason if the content can't be
    read."""
    if not size:
        return ABSENT, None
    try:
        if pages.startswith(DATABASE):
            return records.value(pages, size), None
        state, names = shown_state(bytes(memoryview(pages)[:size])), names_of(path)
        return field(state if anchor is ABSENT else aligned(state, anchor, names, names[-1]), path), None
    except NoSuchField:
        return ABSENT, None
    except StateRefusal as refusal:
        return ABSENT, refusal
    except (MementoError, RecursionError) as error:
        return ABSENT, StateRefusal("unsupported_media_type", str(error))


def _is_reordered(value: Any, older: Any) -> bool:
    return bool(value == older) and is_same(value, older)  # the first is much faster, and seldom true


def _json_or_none(value: Any) -> bytes | None:
    return None if value is ABSENT else json_of(value)


def parse_state(content: bytes, *, any_bytes: bool = False) -> tuple[Memento | None, Placed | None]:
    """Finds the saved state in the content of a space, and how its parts are placed in pages, if they are. Returns
    (None, None) for an empty space. Raises StateRefusal for other bytes, unless `any_bytes` allows them."""
    if looks_placed(content):
        placed = read_placed(content)
        return placed.memento, placed
    if looks_like_memento(content):
        return Memento.from_bytes(content), None
    if content and not any_bytes:
        raise StateRefusal("unsupported_media_type", f"the space holds {len(content)} bytes that are no saved state")
    return None, None


def plain_state(memento: Memento | None) -> Any:
    """Decodes a state to plain data. Raises StateRefusal if there is none, or only its own program can read it."""
    if memento is None:
        raise StateRefusal("not_found", NOTHING_SAVED)
    if memento.kind not in READABLE:
        words = f"the state is of codec {memento.kind.name.lower()} ({memento.schema})"
        raise StateRefusal("unsupported_media_type", f"{words}, which only the program can read")
    return READABLE[memento.kind](memento.payload)


def shown_state(content: bytes) -> Any:
    """Decodes a state for display."""
    if (payload := small.payload_of(content)) is not None and not NOT_FINITE.search(payload):
        return _of_msgpack(payload)
    memento = parse_state(content)[0]
    state = plain_state(memento)
    return in_texts(state) if memento is not None and NOT_FINITE.search(memento.payload) else state


def show_small(content: bytes, path: str) -> bytes | None:
    """Does what `Show` does, for a small state of plain values. Returns None for other contents and for all errors."""
    payload = small.payload_of(content)
    if payload is None or NOT_FINITE.search(payload):
        return None
    try:
        state = _of_msgpack(payload)
        return _to_json(field(state, path) if path else state)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError, NoSuchField):
        return None


def replace_small(content: bytes, json: bytes, *, came_as_json: bool) -> bytes | None:
    """Returns the content that `Replace` would make, if both states are small and have only the types of JSON. Returns
    None for others and for all errors. `came_as_json`: this function has made `content`."""
    try:
        if content and not came_as_json:
            payload = small.payload_of(content)
            if payload is None or _of_json(_to_json(old := _of_msgpack(payload))) != old:
                return None
        return small.content_of(_parse(json), is_plain=json.count(b"[") + json.count(b"{") < DEPTH_MAX)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError):
        return None


def _parse(json: bytes) -> Any:
    """Decodes the JSON of a new state. Raises ValueError."""
    try:
        value = _of_json(json)
        # A name that is there twice makes the text longer than its value. The search for it takes long, so it runs only
        # if that is likely.
        again = _to_json(value)
        if again != json and (json.count(b'":') != again.count(b'":') or rb"\u0022" in json):
            check_names(json.decode())
    except msgspec.DecodeError as error:
        if "truncated" not in str(error):
            raise
        # JavaScript writes "\ud83d" for a text that was cut within an emoji.
        raise ValueError("the JSON ends too early, or has half a character near its end") from None
    return value


def _replaced(task: Replace) -> bytes:
    memento, placed = parse_state(task.content, any_bytes=True)
    value = _parse(task.json)
    if memento is None:
        new = pack_plain(value, VALUE)
    else:
        old = plain_state(memento)
        if msgspec.json.decode(json_of(old)) != old:
            value = fitted(value, old)
        new = with_state(memento, value)
    after, writes = place(new, task.page_size, None if task.whole else placed)
    return msgspec.msgpack.encode((after.size, writes))


if __name__ == "__main__":
    main(int(sys.argv[1]), Task | Many, do)
