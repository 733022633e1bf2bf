"""Decodes what users have stored, in a sandboxed process: it can't open files or sockets, and is killed at its limits
of time and memory. Stored bytes may be malicious, and a few megabytes may become gigabytes when they are decoded.

The node uses `Sandbox`, which starts the process when there is a task, and ends it when it was idle for a while. The
process runs `main`, gets tasks on stdin and answers on stdout, each message after its length:

    python -m lastgood_server.cluster.sandbox.process MEMORY_BYTES_MAX
"""

from __future__ import annotations

import asyncio
import re
import resource
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from math import isfinite
from struct import Struct
from time import perf_counter
from typing import IO, Any, Final, Literal
from unicodedata import normalize

import apsw
import msgspec

from lastgood.answers import FieldChange, Rows, StateDiff
from lastgood.memento.anything import ARRAY, READABLE, VALUE
from lastgood.memento.frame import Kind, Memento, MementoError, Unsavable, looks_like_memento
from lastgood.memento.placing import Placed, looks_placed, place, read_placed
from lastgood.memento.plain import NO_SCHEMA, pack_plain
from lastgood.memento.structs import encoded
from lastgood.sqlite.pages import FORMATS, NO_LOG, PagesFile
from lastgood.sqlite.texts import answer as read_rows
from lastgood.sqlite.texts import rows_of
from lastgood_server.cluster.units import check_names
from lastgood_server.node.archive.step import Back

LENGTH: Final = Struct(">I")
MEMORY_BYTES_MAX: Final = 2 << 30
SECONDS_MAX: Final = 10.0  # for one task
IDLE_S: Final = 60.0  # an idle process ends after this time

Piece = Callable[[int, int], Coroutine[Any, Any, bytes]]  # offset and length -> these bytes of a database


class Answered(msgspec.Struct, array_like=True):
    """Answer of the process. With the code `wanted` it is a question: `body` has the offset and length of bytes of the
    database that the process needs."""

    code: Outcome
    body: bytes


class Sandbox:
    """Gives tasks to one sandboxed process, one at a time. Loop thread only; another thread waits for the answers."""

    def __init__(
        self,
        *,
        seconds_max: float = SECONDS_MAX,
        memory_bytes_max: int = MEMORY_BYTES_MAX,
        module: str = "lastgood_server.cluster.sandbox.process",
    ) -> None:
        """`module`: the one that the process runs."""
        self._module = module
        self._seconds_max = seconds_max
        self._memory_bytes_max = memory_bytes_max
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = asyncio.Lock()
        self.waiting = 0  # tasks, including the one that is being done
        self._end: asyncio.TimerHandle | None = None

    async def do(self, task: msgspec.Struct, piece: Piece | None = None) -> bytes:
        """Executes a task. `piece`: reads the database of a `Query`. Raises StateRefusal if the task can't be done, or
        the process has reached a limit."""
        self.waiting += 1
        try:
            return await self._do(task, piece)
        finally:
            self.waiting -= 1

    async def _do(self, task: msgspec.Struct, piece: Piece | None) -> bytes:
        loop = asyncio.get_running_loop()

        def fetch(body: bytes) -> bytes:
            """Runs in the thread that waits for the process."""
            if piece is None:
                raise EOFError
            return asyncio.run_coroutine_threadsafe(piece(*msgspec.msgpack.decode(body)), loop).result()

        async with self._lock:
            if self._end is not None:
                self._end.cancel()
            late: asyncio.TimerHandle | None = None
            try:
                process = self._process or await self._started()
                late = loop.call_later(self._seconds_max, process.kill)
                answered = await asyncio.to_thread(_ask, process, msgspec.msgpack.encode(task), fetch)
            except BaseException as error:  # also if cancelled: the answer would be taken for that of the next task
                self.close()
                if not isinstance(error, OSError | EOFError):
                    raise
                words = f"more than {self._seconds_max:g} s or {self._memory_bytes_max >> 20} MiB"
                if isinstance(task, Query):
                    raise StateRefusal("too_large", f"this query takes {words}") from error
                raise StateRefusal("unsupported_media_type", f"to read this state takes {words}") from error
            finally:
                if late is not None:
                    late.cancel()
            self._end = loop.call_later(IDLE_S, self.close)
        if answered.code != "ok":
            raise StateRefusal(answered.code, answered.body.decode())
        return answered.body

    async def _started(self) -> subprocess.Popen[bytes]:
        """Starts a process and waits until it is ready. On a busy node its imports take seconds, which must not count
        for the task."""
        command = (sys.executable, "-P", "-m", self._module, str(self._memory_bytes_max))
        self._process = process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if process.stdout is not None:
            await asyncio.to_thread(_receive, process.stdout)
        return process

    def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.communicate()


def _ask(process: subprocess.Popen[bytes], task: bytes, fetch: Callable[[bytes], bytes]) -> Answered:
    """Sends a task and returns its answer. Raises OSError or EOFError if the process ends first, and errors of
    `fetch`."""
    into, out = process.stdin, process.stdout
    if into is None or out is None:
        raise EOFError
    _send(into, task)
    while True:
        answered = msgspec.msgpack.decode(_receive(out), type=Answered)
        if answered.code != "wanted":
            return answered
        _send(into, fetch(answered.body))


def _send(into: IO[bytes], message: bytes) -> None:
    into.write(LENGTH.pack(len(message)) + message)
    into.flush()


def _receive(out: IO[bytes]) -> bytes:
    """Reads one message. Raises EOFError if the other side has ended."""
    return _exactly(out, LENGTH.unpack(_exactly(out, LENGTH.size))[0])


def _exactly(out: IO[bytes], size: int) -> bytes:
    """Reads `size` bytes. Raises EOFError if there are fewer."""
    found = out.read(size)
    if len(found) < size:
        raise EOFError
    return found


def _fetch(offset: int, length: int) -> bytes:
    """Asks the parent for bytes of the database. Runs in the sandboxed process."""
    _send(sys.stdout.buffer, msgspec.msgpack.encode(Answered("wanted", msgspec.msgpack.encode((offset, length)))))
    return _receive(sys.stdin.buffer)


def main(memory_bytes_max: int, tasks: Any = None, work: Callable[[Any], bytes] | None = None) -> None:
    """Answers tasks until the node closes stdin. `tasks` and `work`: type and function for the tasks of another module,
    in place of those below."""
    for limit, most in (
        (resource.RLIMIT_AS, memory_bytes_max),
        (resource.RLIMIT_NOFILE, 0),  # no new file, socket or pipe; those that are open stay open
        (resource.RLIMIT_FSIZE, 0),
        (resource.RLIMIT_CORE, 0),
    ):
        resource.setrlimit(limit, (most, most))
    decoder = msgspec.msgpack.Decoder(tasks or Task | Query)
    _send(sys.stdout.buffer, b"")
    while True:
        try:
            task = decoder.decode(_receive(sys.stdin.buffer))
            answered = Answered("ok", answer(task, _fetch) if isinstance(task, Query) else (work or do)(task))
        except StateRefusal as refusal:
            answered = Answered(refusal.code, str(refusal).encode())
        except (EOFError, MemoryError):
            return
        except Exception as error:  # our bug: must not be reported as a fault of the client's state
            answered = Answered("internal", f"{type(error).__name__}: {error}".encode())
        _send(sys.stdout.buffer, msgspec.msgpack.encode(answered))


# ------------------------------------------------------------------
# Tasks on states: they get the content of a space, and answer JSON or the writes of a transaction.

# A number that is not finite in msgpack, or bytes that look like one.
NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
TRACE_S: Final = 0.5  # for one `Trace`, because other tasks wait
TRACE_BYTES_MAX: Final = 8 << 20  # for all values together
# `wanted`: the process needs bytes of the database. All but this and `ok` are error codes of the API.
Outcome = Literal["ok", "bad_request", "not_found", "unsupported_media_type", "too_large", "internal", "wanted"]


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


class Traced(msgspec.Struct, array_like=True):
    """Answer to `Trace`. `values`: JSON of each value, newest first, with the number of the step before which the value
    was another one; None if there was no field. `done`: steps that were taken. `last`: the value after these."""

    values: list[tuple[int, bytes | None]]
    done: int
    last: bytes | None


Task = Show | CompareStates | Replace | Trace


class StateRefusal(Exception):
    """Raised if a task can't be done with this content. `code` is one of the API's error codes."""

    def __init__(self, code: Outcome, detail: str) -> None:
        super().__init__(detail)
        self.code = code


def do(task: Task) -> bytes:
    """Executes a task. Raises StateRefusal."""
    try:
        if isinstance(task, Show):
            return json_of(field(shown_state(task.content), task.path))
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
    value, refused = _value(pages, size, task.path, records)
    readable = refused is None and size > 0
    found = Traced([], 0, None)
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
        older, unreadable = _value(pages, size, task.path, records)
        readable |= unreadable is None and size > 0
        if _differ(value, older):
            json = _json_or_none(value)
            nbytes += 0 if json is None else len(json)
            found.values.append((found.done, json))
        value = older
        found.done += 1
    if task.strict and refused is not None and not readable:
        raise refused
    found.last = _json_or_none(value)
    return found


def _value(pages: bytearray, size: int, path: str, records: Records) -> tuple[Any, StateRefusal | None]:
    """Returns the value of a field or database row, ABSENT if there is none; and the reason if the content can't be
    read."""
    if not size:
        return ABSENT, None
    try:
        if pages.startswith(DATABASE):
            return records.value(pages, size), None
        return field(shown_state(bytes(memoryview(pages)[:size])), path), None
    except NoSuchField:
        return ABSENT, None
    except StateRefusal as refusal:
        return ABSENT, refusal
    except (MementoError, RecursionError) as error:
        return ABSENT, StateRefusal("unsupported_media_type", str(error))


def _differ(value: Any, older: Any) -> bool:
    """Compares two values as people see them: those with the same JSON are equal."""
    if value is older or (type(value) is type(older) and value == older):
        return False
    return value is ABSENT or older is ABSENT or json_of(value) != json_of(older)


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
        raise StateRefusal("not_found", "nothing has been saved in this space yet")
    if memento.kind not in READABLE:
        words = f"the state is of codec {memento.kind.name.lower()} ({memento.schema})"
        raise StateRefusal("unsupported_media_type", f"{words}, which only the program can read")
    return READABLE[memento.kind](memento.payload)


def shown_state(content: bytes) -> Any:
    """Decodes a state for display."""
    memento = parse_state(content)[0]
    state = plain_state(memento)
    return in_texts(state) if memento is not None and NOT_FINITE.search(memento.payload) else state


def _replaced(task: Replace) -> bytes:
    memento, placed = parse_state(task.content, any_bytes=True)
    try:
        value = msgspec.json.decode(task.json)
        # A name that is there twice makes the text longer than its value. The search for it takes long, so it runs only
        # if that is likely.
        if task.json.count(b'":') != msgspec.json.encode(value).count(b'":') or rb"\u0022" in task.json:
            check_names(task.json.decode())
    except msgspec.DecodeError as error:
        if "truncated" not in str(error):
            raise
        # JavaScript writes "\ud83d" for a text that was cut within an emoji.
        raise ValueError("the JSON ends too early, or has half a character near its end") from None
    if memento is None:
        new = pack_plain(value, VALUE)
    else:
        old = plain_state(memento)
        if msgspec.json.decode(json_of(old)) != old:
            value = fitted(value, old)
        new = with_state(memento, value)
    after, writes = place(new, task.page_size, None if task.whole else placed)
    return msgspec.msgpack.encode((after.size, writes))


def with_state(memento: Memento, state: Any) -> Memento:
    """Packs a new state with the old schema and version, so that the program that saved it can still read it."""
    if memento.fingerprint == NO_SCHEMA and memento.schema != ARRAY:
        return pack_plain(state, memento.schema, exact=True)
    form = msgspec.msgpack if memento.kind is Kind.STRUCT else msgspec.json
    return msgspec.structs.replace(memento, payload=encoded(form, state, memento.schema))


# ------------------------------------------------------------------
# Fields of plain data: finds one by its JSON pointer (RFC 6901), and those that differ between two states.

ABSENT: Final[Any] = msgspec.UNSET


class NoSuchField(LookupError):
    """Raised if a pointer leads nowhere. The text names the missing part."""


def field(state: Any, pointer: str) -> Any:
    """Finds the field that the pointer names. Raises NoSuchField, and ValueError for an invalid pointer."""
    if pointer and not pointer.startswith("/"):
        raise ValueError(f"path: {pointer!r:.80} is no JSON pointer, which is empty or begins with /")
    at = ""
    for part in pointer.split("/")[1:]:
        name = part.replace("~1", "/").replace("~0", "~")
        try:
            state = state[int(name)] if isinstance(state, list) and name.isdigit() else _member(state, name)
        except (KeyError, IndexError, TypeError):
            raise NoSuchField(f"there is no {at}/{part}"[:200]) from None
        at += f"/{part}"
    return state


def _member(state: Any, name: str) -> Any:
    """Finds a member by the text of its key, because JSON writes all keys as text."""
    if not isinstance(state, dict):
        raise TypeError(name)
    return state[key_of(state, name)]


def key_of(state: dict[Any, Any], name: str) -> Any:
    """Finds a key by its text, also if that is composed of other characters, as names from macOS are. Raises
    KeyError."""
    if name in state:
        return name
    keys = _keys(state)
    if name not in keys and not name.isascii():
        alike = [text for text in keys if normalize("NFC", text) == normalize("NFC", name)]
        name = alike[0] if len(alike) == 1 else name
    return keys[name]


def json_of(value: Any) -> bytes:
    """Encodes a value. Keys that JSON does not have, such as positions, become text with the JSON of the key:
    `{"[3,4]": "water"}`."""
    return msgspec.json.encode(value, enc_hook=_unknown)


def _unknown(value: Any) -> str:
    """Text for a value or key that JSON does not have."""
    as_key = value is None or isinstance(value, bool | tuple | frozenset)
    return json_of(value).decode() if as_key else str(value)


def in_texts(state: Any) -> Any:
    """Replaces NaN and the infinities by text, in place, because JSON would write null. Then NaN also equals NaN."""
    top = [state]
    todo: list[Any] = [top]
    while todo:
        holder = todo.pop()
        for key, value in holder.items() if isinstance(holder, dict) else enumerate(holder):
            if isinstance(value, dict | list):
                todo.append(value)
            elif isinstance(value, float) and not isfinite(value):
                holder[key] = "NaN" if value != value else "Infinity" if value > 0 else "-Infinity"
    return top[0]


def _text(key: Any) -> str:
    return key if isinstance(key, str) else json_of(key).decode().strip('"')


def _keys(state: dict[Any, Any]) -> dict[str, Any]:
    """Maps the text of each key to the key. Raises ValueError if two keys have the same text."""
    keys = {_text(key): key for key in state}
    if len(keys) < len(state):
        both = next(key for key in state if keys[_text(key)] is not key)
        raise ValueError(
            f"{both!r:.80} and {keys[_text(both)]!r:.80} are both keys of a map, and JSON has one text for them"
        )
    return keys


def fitted(new: Any, old: Any) -> Any:
    """Converts the JSON value `new` to the types of `old`, because JSON has no times, bytes and sets, and only text as
    keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        keys, kinds = _keys(old), set(map(type, old))
        return {
            keys[name] if name in keys else _key(name, kinds): fitted(inner, old[keys[name]]) if name in keys else inner
            for name, inner in new.items()
        }
    if isinstance(old, list) and isinstance(new, list):
        return [fitted(inner, old[min(at, len(old) - 1)]) for at, inner in enumerate(new)] if old else new
    if isinstance(old, float) and new in ("NaN", "Infinity", "-Infinity"):
        return float(new)
    if old is None or isinstance(old, str | int | float | dict | list):
        return new
    return old if msgspec.json.decode(json_of(old)) == new else _made(new, type(old), new)


def _key(name: str, kinds: set[type]) -> Any:
    """Gives a new key the type of all others, if possible: where players have numbers, a new player gets a number
    too."""
    if len(kinds) != 1 or str in kinds:
        return name
    (kind,) = kinds
    try:
        return _made(msgspec.json.decode(name), kind, name)
    except msgspec.DecodeError:
        return _made(name, kind, name)


def _made(new: Any, kind: type, otherwise: Any) -> Any:
    try:
        return msgspec.convert(new, kind)
    except (msgspec.ValidationError, TypeError):
        return otherwise


def changes(before: Any, after: Any, limit: int) -> tuple[list[FieldChange], bool]:
    """Returns at most `limit` fields that differ, in their order, and whether there are more."""
    found = list(islice(_changes(before, after, ""), limit + 1))
    return found[:limit], len(found) > limit


def _changes(before: Any, after: Any, path: str) -> Iterator[FieldChange]:
    todo: list[Iterator[tuple[str, Any, Any]]] = [iter([(path, before, after)])]
    while todo:  # not recursive, because a state may be nested deeper than Python's stack
        entry = next(todo[-1], None)
        if entry is None:
            todo.pop()
            continue
        at, old, new = entry
        if isinstance(old, dict) and isinstance(new, dict):
            todo.append(_members(at, old, new))
        elif isinstance(old, list) and isinstance(new, list):
            todo.append(_items(at, old, new))
        elif type(old) is not type(new) or old != new:
            yield FieldChange(at, *(each if each is ABSENT else msgspec.Raw(json_of(each)) for each in (old, new)))


def _members(at: str, old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[tuple[str, Any, Any]]:
    for key in [*old, *(key for key in new if key not in old)]:
        name = _text(key).replace("~", "~0").replace("/", "~1")
        yield f"{at}/{name}", old.get(key, ABSENT), new.get(key, ABSENT)


def _items(at: str, old: list[Any], new: list[Any]) -> Iterator[tuple[str, Any, Any]]:
    """Compares two lists. If items were inserted or removed, only these differ, not all that follow."""
    first, last = 0, 0
    if len(old) != len(new):
        shorter = min(len(old), len(new))
        while first < shorter and old[first] == new[first]:
            first += 1
        while last < shorter - first and old[-1 - last] == new[-1 - last]:
            last += 1
    for number in range(first, max(len(old), len(new)) - last):
        yield (
            f"{at}/{number}",
            old[number] if number < len(old) - last else ABSENT,
            new[number] if number < len(new) - last else ABSENT,
        )


# ------------------------------------------------------------------
# SQL in a sandboxed process. It requests the pages that it needs, and can't write, attach or load anything.

ANSWER_BYTES_MAX: Final = 8 << 20
CACHE_KIB: Final = 32 << 10
READ_ACTIONS: Final = {apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_FUNCTION, apsw.SQLITE_RECURSIVE}
INFO_PRAGMAS: Final = ("table_info", "table_xinfo", "table_list", "index_list", "index_info", "index_xinfo",
                       "foreign_key_list", "integrity_check", "quick_check", "page_count", "user_version")  # fmt: skip
# Pragmas of full-text tables. They are allowed without a value; with one they would be changes.
VALUE_PRAGMAS: Final = ("data_version", "encoding", "page_size")
WRITE_ACTIONS: Final = {apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
RTREE_TABLES: Final = ("_node", "_rowid", "_parent")  # ends of their names; an R-tree prepares writes even for reads


class Query(msgspec.Struct, tag=True):
    """Task: run a query. Answers JSON of the rows. The process requests the `size` bytes of the database as it needs
    them."""

    size: int
    lvc: int
    query: str
    params: Any
    limit: int


class Pages(apsw.VFS):
    """File system for SQLite that has one file, the database, and can't write."""

    def __init__(self, file: PagesFile) -> None:
        self._file = file
        super().__init__("pages", "")

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            raise apsw.CantOpenError("only the database itself is opened")
        flags[1] = apsw.SQLITE_OPEN_READONLY
        return self._file

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        return name

    def xAccess(self, path: str, flags: int) -> bool:  # noqa: N802
        return False


def answer(task: Query, fetch: Callable[[int, int], bytes]) -> bytes:
    """Runs a query. Raises StateRefusal, and MemoryError."""
    began = perf_counter()
    pages = Pages(PagesFile(fetch, task.size))
    db = apsw.Connection("database", flags=apsw.SQLITE_OPEN_READONLY, vfs="pages")
    try:
        restrict(db)
        columns, rows, more = _read(db, task)
    except apsw.NoMemError as error:
        raise MemoryError from error
    except apsw.AuthError as error:
        raise StateRefusal("bad_request", f"a query only reads this database: {error}") from error
    except (apsw.NotADBError, apsw.CorruptError) as error:
        raise StateRefusal("unsupported_media_type", f"the space holds no whole SQLite database: {error}") from error
    except (apsw.Error, TypeError) as error:
        raise StateRefusal("bad_request", str(error)) from error
    finally:
        db.close(True)
        pages.unregister()
    took_ms = round((perf_counter() - began) * 1000, 3)
    return msgspec.json.encode(Rows(columns=columns, rows=rows, more=more, lvc=task.lvc, took_ms=took_ms))


def restrict(db: apsw.Connection) -> None:
    """Lets a connection only read its database."""
    db.execute(f"pragma temp_store = memory; pragma cache_size = -{CACHE_KIB}")
    db.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    db.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    db.authorizer = _authorize


def _read(db: apsw.Connection, task: Query) -> tuple[list[str], list[Any], bool]:
    """Returns columns, rows as JSON, and whether there are more rows than the limits allow."""
    columns: list[str] = []
    statements = 0

    def begun(cursor: apsw.Cursor, sql: str, params: object) -> bool:
        nonlocal statements
        statements += 1
        if statements > 1:
            raise StateRefusal("bad_request", "the query has more than one statement")
        columns.extend(name for name, *_ in cursor.get_description())
        return True

    cursor = db.cursor()
    cursor.exec_trace = begun
    rows: list[Any] = []
    size = 0
    cursor.execute(task.query, task.params)
    for row in rows_of(cursor, task.query, task.params, columns, "replace"):
        if len(rows) == task.limit:
            return columns, rows, True
        encoded = msgspec.Raw(msgspec.json.encode(row))
        size += len(encoded)
        if size > ANSWER_BYTES_MAX and rows:
            return columns, rows, True
        if size > ANSWER_BYTES_MAX:
            raise StateRefusal("too_large", f"the first row has {size} bytes, an answer at most {ANSWER_BYTES_MAX}")
        rows.append(encoded)
    return columns, rows, False


def _authorize(action: int, first: str | None, second: str | None, schema: str | None, trigger: str | None) -> int:
    if action in READ_ACTIONS:
        return apsw.SQLITE_OK
    if action == apsw.SQLITE_PRAGMA and (first in INFO_PRAGMAS or (first in VALUE_PRAGMAS and second is None)):
        return apsw.SQLITE_OK
    if action in WRITE_ACTIONS and (first or "").endswith(RTREE_TABLES):  # the database itself is opened read-only
        return apsw.SQLITE_OK
    return apsw.SQLITE_DENY


# ------------------------------------------------------------------
# Values of a database row in one version after another: TABLE/KEY, or TABLE/KEY/COLUMN for one of its values.

DATABASE: Final = b"SQLite format 3\0"
HEADER_BYTES: Final = 100
CHANGES: Final = slice(24, 28)  # in the header: SQLite compares this to notice writes of others
SCHEMA: Final = slice(40, 44)  # … and this to notice changed tables
CHANGES_AGAIN: Final = slice(92, 96)  # the size in the header is valid if this equals CHANGES
TABLES_NAMED: Final = 10  # in an error message


class ChangingFile(PagesFile):
    """Database file whose content is replaced between two statements. Changes the header each time, so that SQLite
    drops what it has cached."""

    xDeviceCharacteristics = staticmethod(partial(int, 0))  # noqa: N815

    def __init__(self) -> None:
        super().__init__(lambda offset, length: b"", 0)
        self._pages, self._header, self._version = bytearray(), b"", 0

    def replace_content(self, pages: bytearray, size: int) -> None:
        self._pages, self._size, self._version = pages, size, self._version + 1
        header, version = pages[:HEADER_BYTES], self._version.to_bytes(4, "big")
        if header[CHANGES] == header[CHANGES_AGAIN]:
            header[CHANGES_AGAIN] = version
        header[FORMATS], header[CHANGES], header[SCHEMA] = NO_LOG, version, version
        self._header = bytes(header)

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        stop = min(offset + amount, self._size)
        return self._header[offset:stop] + bytes(self._pages[max(offset, HEADER_BYTES) : stop])


class Records:
    """Reads the row that a JSON pointer names, from different versions of a database."""

    def __init__(self, path: str) -> None:
        self._names = [part.replace("~1", "/").replace("~0", "~") for part in path.split("/")[1:]]
        self._file = ChangingFile()
        self._vfs: Pages | None = None

    def close(self) -> None:
        if self._vfs is not None:
            self._db.close(True)
            self._vfs.unregister()

    def value(self, pages: bytearray, size: int) -> Any:
        """Returns the row or value in this version of the database; ABSENT if there is none. Raises StateRefusal."""
        self._file.replace_content(pages, size)
        try:
            if self._vfs is None:
                self._vfs = Pages(self._file)
                self._db = apsw.Connection("database", flags=apsw.SQLITE_OPEN_READONLY, vfs="pages")
                restrict(self._db)
            return self._found()
        except apsw.NoMemError as error:
            raise MemoryError from error
        except apsw.Error as error:
            raise StateRefusal("unsupported_media_type", f"that can't be read from the database: {error}") from error

    def _found(self) -> Any:
        table, *rest = self._names or [""]
        columns = self._rows("select name, pk from pragma_table_xinfo(?) where hidden <> 1", [table])
        if not columns:
            raise StateRefusal("not_found", self._no_table(table))
        key = [name for name, place in sorted(columns, key=lambda column: column[1]) if place] or ["rowid"]
        if not len(key) <= len(rest) <= len(key) + 1:
            form = "/".join([table, *(name.upper() for name in key)])
            raise StateRefusal("bad_request", f"a row of table {table!r} is named {form}, a value of it {form}/COLUMN")
        wanted = rest[len(key) :]
        if wanted and wanted[0] not in (names := [name for name, _ in columns]):
            raise StateRefusal("not_found", f"table {table!r} has no column {wanted[0]!r}: it has {', '.join(names)}")
        where = " and ".join(f"{quoted(name)} = ?" for name in key)
        asked = f"select * from {quoted(table)} where {where}"
        texts = rest[: len(key)]
        numbers = [int(text) if re.fullmatch("-?[0-9]{1,18}", text) else text for text in texts]
        # A column with a type converts the text; one without distinguishes 17 from '17'.
        rows = self._rows(asked, texts) or (numbers != texts and self._rows(asked, numbers))
        if not rows:
            return ABSENT
        row = in_texts({name: _plain_value(value) for (name, _), value in zip(columns, rows[0], strict=True)})
        return row[wanted[0]] if wanted else row

    def _rows(self, sql: str, bindings: list[Any]) -> list[tuple[Any, ...]]:
        return list(read_rows(self._db, sql, bindings, errors="replace").rows)

    def _no_table(self, name: str) -> str:
        tables = [table for (table,) in self._rows("select name from pragma_table_list where type = 'table'", [])]
        known = [table for table in tables if not table.startswith("sqlite_")]
        named = ", ".join(known[:TABLES_NAMED]) + (" …" if len(known) > TABLES_NAMED else "")
        missing = f"there is no table {name!r}" if name else "a row is named TABLE/KEY"
        return f"{missing}: the database has {named or 'none'}. Of one that it had name a moment, too (SPACE@MOMENT)"


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _plain_value(value: Any) -> Any:
    """Marks bytes, which JSON does not have, so that they are not taken for text."""
    return {"base64": b64encode(value).decode()} if isinstance(value, bytes) else value


if __name__ == "__main__":
    main(int(sys.argv[1]))
