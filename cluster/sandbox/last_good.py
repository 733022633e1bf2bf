"""Finds the last good values in the past of a state, and puts them back into it. Runs in a sandboxed process
(cluster/sandbox/process.py).

python -m lastgood_server.cluster.sandbox.last_good MEMORY_BYTES_MAX
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache, partial
from typing import Any, Final, Protocol, TypeAlias

import apsw
import msgspec

from lastgood.answers import FieldChange, StateDiff
from lastgood.memento.frame import MementoError, looks_like_memento
from lastgood.memento.placing import looks_placed, place
from lastgood_server.cluster.sandbox import process as sandbox
from lastgood_server.cluster.sandbox import sqlite_tables as tables
from lastgood_server.cluster.sandbox.fields import ABSENT, changes
from lastgood_server.cluster.sandbox.process import StateRefusal
from lastgood_server.cluster.sandbox.sql import DATABASE
from lastgood_server.cluster.sandbox.states import parse_state, plain_state, shown_state, with_state
from lastgood_server.cluster.sandbox.where import (
    Binding,
    Condition,
    ConditionError,
    Path,
    Present,
    bindings,
    is_query,
    member_text,
    parse,
    path_of,
    with_lists,
    with_members,
)
from lastgood_server.node.archive.step import Back
from lastgood_server.node.log.commands import pack_pages

TOLD_MAX: Final = 3  # fields shown for one space
GOOD, BAD, UNKNOWN = 0, 1, 2
NOT_THERE: Final = "it did not have that part then"
SAME: Final = "it was the same then"


class Check(msgspec.Struct, tag=True):
    """Task: check that a condition and a path are valid, before anything is read. Has no answer."""

    where: str | None
    only: str | None


class Judge(msgspec.Struct, tag=True):
    """Task: judge contents. Answers a byte for each: GOOD, BAD, or UNKNOWN if the condition does not apply to it."""

    contents: list[bytes]
    where: str


class Differ(msgspec.Struct, tag=True):
    """Task: compare pairs of contents. Answers JSON, a list of `StateDiff` with some of the fields that differ."""

    pairs: list[tuple[bytes, bytes]]


class Job(msgspec.Struct, array_like=True):
    """One space for `Mend`: its content, and either `then`, the content to go back to, or `steps` back over older
    states.

    `after` is set to undo an earlier rollback, and is the content that this rollback made. Parts that are equal in
    `after` and `then` keep their present values. `rolled_back`: ranges (first and last LVC) of older states that never
    count as good.
    """

    content: bytes
    page_size: int
    steps: list[Back]
    then: bytes | None = None
    after: bytes | None = None
    rolled_back: list[tuple[int, int]] = []


class Mend(msgspec.Struct, tag=True):
    """Task: make new contents. Answers msgpack with a `Made` for each job. `where`: condition for bad content; with
    None all content is bad. `only`: the part that goes back."""

    jobs: list[Job]
    where: str | None
    only: str | None


class Made(msgspec.Struct, array_like=True):
    """New content of a space: `size` bytes, in which these pages differ (see `Replacement`); without a size it stays.

    `used`: the steps that led to good states. `without`: members without a good value after any step; `""` for the
    whole state. `changes`: JSON of some of the fields that differ. `same`: nothing has to change.
    """

    used: list[int]
    size: int | None = None
    pages: list[int] = []
    content: bytes = b""
    changes: bytes = b"[]"
    more: bool = False
    without: list[str] = []
    same: bool = False
    why: str | None = None


Task: TypeAlias = Check | Judge | Mend | Differ


def is_readable(head: bytes) -> bool:
    """True if content that begins with `head` is a state or a SQLite database."""
    return looks_placed(head) or looks_like_memento(head) or head.startswith(DATABASE)


def do(task: Task) -> bytes:
    """Executes a task in the sandboxed process. Raises StateRefusal."""
    if isinstance(task, Differ):
        return msgspec.json.encode([StateDiff(*_differing(*pair, shown_state)) for pair in task.pairs])
    only = None if isinstance(task, Judge) or task.only is None else path_of(task.only)
    try:
        with closing(tables.Reader()) as reader:
            judge = judge_of(task.where, reader, only)
            if isinstance(task, Check):
                if task.only is not None and not task.only.strip("/"):
                    raise ConditionError("only: name a field (gold, players/*/gold) or a table")
                if isinstance(judge, _Databases):
                    judge.judge(_without_tables())  # raises an error for invalid SQL
                return b""
            if isinstance(task, Judge):
                return bytes(_verdict(judge, content) for content in task.contents)
            return msgspec.msgpack.encode([_made(job, judge, only, reader) for job in task.jobs])
    except ConditionError as error:
        raise StateRefusal("bad_request", str(error)) from error


def _verdict(judge: Judging, content: bytes) -> int:
    found = judge.judge(content)
    return UNKNOWN if not found else BAD if True in found.values() else GOOD


# ------------------------------------------------------------------
# Judges content: by a condition on states and tables, or by a query on databases.


class Judging(Protocol):
    @property
    def lists(self) -> tuple[str, ...]:
        """Pointers to the lists or maps that each `*` of its paths stands in."""

    def judge(self, content: bytes) -> dict[Binding, bool]:
        """Judges a content, with a verdict for each combination of members that `*` stands for. True: bad. Empty if the
        condition does not apply. Raises ConditionError."""

    def shown(self, content: bytes) -> Any:
        """Decodes a state, or of a database the tables that matter. Raises StateRefusal, MementoError."""


class _States:
    """Judges states by a condition. Without one, every state is bad."""

    def __init__(self, condition: Condition | None, reader: tables.Reader, only: Path | None) -> None:
        self.condition = condition
        self.lists = () if condition is None else condition.lists
        self._reader = reader
        self._tables = (frozenset() if condition is None else condition.tables) | _table_of(only)
        only = only or Path(("",))
        self._paths = Path((*self.lists, only.parts[-1])), only

    def shown(self, content: bytes) -> Any:
        """See `Judging`."""
        return _shown(content, self._reader, self._tables)

    def with_members(self, content: bytes) -> Any:
        """Decodes a state, with `Members` for the lists that matter."""
        state = self.shown(content)
        for path in self._paths:
            state = with_members(state, path)
        return state

    def judge(self, content: bytes, present: Present | None = None) -> dict[Binding, bool]:
        if self.condition is None:
            return {(): True}
        try:
            return self.condition.judge(self.with_members(content), present)
        except (StateRefusal, MementoError, RecursionError):
            return {}


def _table_of(only: Path | None) -> frozenset[str]:
    return frozenset() if only is None else frozenset([only.first])


def _shown(content: bytes, reader: tables.Reader, names: frozenset[str]) -> Any:
    if not content.startswith(DATABASE):
        return shown_state(content)
    try:
        return reader.state(content, names)
    except apsw.NoMemError as error:
        raise MemoryError from error
    except apsw.Error as error:
        raise StateRefusal("unsupported_media_type", f"that can't be read from the database: {error}") from error


class _Parts:
    """Judges an older state by putting its part `only` into the present state, and judging the result.

    Some members are bad regardless of that part, for example under `status == "broken"` when only gold goes back. For
    these it judges the older state itself.
    """

    def __init__(self, condition: Condition, judge: _States, content: bytes, only: Path) -> None:
        """`content`: the present one."""
        state = judge.with_members(content)
        self._condition, self._read, self._state, self._only = condition, judge.with_members, state, only
        self._now = [(binding, only.find(state, binding)) for binding in bindings(state, only.lists)]
        for binding, _ in self._now:
            only.put(state, binding, ABSENT)
        self._shared = _shared(condition.lists, only.lists)
        self._anyway = {binding[: self._shared] for binding, is_bad in condition.judge(state).items() if is_bad}

    def judge(self, content: bytes, present: Present) -> dict[Binding, bool]:
        """See `Judging`."""
        try:
            older = self._read(content)
        except (StateRefusal, MementoError, RecursionError):
            return {}
        for binding, now in self._now:
            then = self._only.find(older, binding)
            self._only.put(self._state, binding, now if then is ABSENT else then)
        return {
            binding: is_bad
            for state, anyway in ((self._state, False), (older, True))
            for binding, is_bad in self._condition.judge(state, present).items()
            if (binding[: self._shared] in self._anyway) == anyway
        }


class _Databases:
    """Judges databases by a query, which returns rows if something is bad."""

    lists: tuple[str, ...] = ()

    def __init__(self, query: str, reader: tables.Reader, only: Path | None) -> None:
        self._query, self._reader, self._tables = query, reader, _table_of(only)

    def shown(self, content: bytes) -> Any:
        """See `Judging`."""
        return _shown(content, self._reader, self._tables)

    def judge(self, content: bytes) -> dict[Binding, bool]:
        if not content.startswith(DATABASE):
            return {}
        try:
            return {(): next(iter(self._reader.open(content).execute(self._query)), None) is not None}
        except apsw.NoMemError as error:
            raise MemoryError from error
        except apsw.SQLError as error:
            if "no such table" in str(error) or "no such column" in str(error):
                return {}
            raise ConditionError(f"where: {error}") from error
        except apsw.AuthError as error:
            raise ConditionError(f"where: a query only reads this database: {error}") from error
        except apsw.Error:  # a damaged database
            return {}


def _without_tables() -> bytes:
    with closing(apsw.Connection(":memory:")) as db:
        db.execute("pragma user_version = 1")
        return db.serialize("main")


def judge_of(where: str | None, reader: tables.Reader, only: Path | None) -> _States | _Databases:
    """Makes the judge for a condition or a query. Raises ConditionError."""
    if where is not None and is_query(where):
        return _Databases(where, reader, only)
    condition = None if where is None else parse(where)
    if condition is not None and only is not None and only.first not in condition.tables:
        # SQLite takes both for one table, but their `*` would not stand for the same rows: all would go back.
        for name in condition.tables:
            if name.lower() == only.first.lower():
                raise ConditionError(f"where has {name!r} and only has {only.first!r}: write both in the same case")
    return _States(condition, reader, only)


# ------------------------------------------------------------------
# Finds the new content of a space in its past.


def _made(job: Job, judge: _States | _Databases, only: Path | None, reader: tables.Reader) -> Made:
    shared = 0 if only is None else _shared(judge.lists, only.lists)
    has_condition = not isinstance(judge, _States) or judge.condition is not None
    bad = [group for group, verdict in _groups(judge.judge(job.content), shared).items() if verdict]
    if not bad:
        return Made([], same=True)
    found: dict[Binding, bytes] = {}  # newest good state for each bad group of members
    used: list[int] = []
    if job.then is not None:
        found = dict.fromkeys(bad, job.then)
    else:
        judge_older = _judge_of_older(judge, job.content, only)
        for step, content in enumerate(_older(job)):
            if any(first < job.steps[step].lvc <= last for first, last in job.rolled_back):
                continue
            then = _groups(judge_older(content), shared)
            if good := [group for group in bad if then.get(group) is False and group not in found]:
                found |= dict.fromkeys(good, content)
                used.append(step)
            if len(found) == len(bad):
                break
    if not found:
        return Made(used, without=_texts(bad))
    new, mended = next(iter(found.values())), set(found)
    try:
        if only is not None and job.content.startswith(DATABASE):
            new, mended = _merged_database(job, only, found, reader)
        elif only is not None:
            new, mended = _merged_state(job, only, found)
    except (StateRefusal, MementoError, RecursionError, apsw.Error, ValueError) as error:
        return Made(used, without=_texts(bad), why=str(error))
    missing = _texts([group for group in bad if group not in mended])
    if not mended:
        return Made(used, without=missing, why=NOT_THERE)
    made = _told(job, new, used, missing, judge.shown)
    return msgspec.structs.replace(made, why=SAME) if made.same and has_condition else made


def _judge_of_older(
    judge: _States | _Databases, content: bytes, only: Path | None
) -> Callable[[bytes], dict[Binding, bool]]:
    """Returns the function that judges older versions of `content`."""
    if not isinstance(judge, _States) or judge.condition is None:
        return judge.judge
    older = judge if only is None else _Parts(judge.condition, judge, content, only)
    return partial(older.judge, present=cache(partial(judge.with_members, content)))


def _texts(groups: list[Binding]) -> list[str]:
    return ["/".join(member_text(member) for member in group) for group in groups]


def _groups(verdicts: dict[Binding, bool], shared: int) -> dict[Binding, bool]:
    """Joins verdicts whose first `shared` members are equal: bad if one of them is bad."""
    found: dict[Binding, bool] = {}
    for binding, verdict in verdicts.items():
        found[binding[:shared]] = verdict or found.get(binding[:shared], False)
    return found


def _shared(some: tuple[str, ...], others: tuple[str, ...]) -> int:
    """Counts the leading `*` that stand for the same members in both paths."""
    shared = 0
    while some[: shared + 1] == others[: shared + 1] and shared < min(len(some), len(others)):
        shared += 1
    return shared


def _older(job: Job) -> Iterator[bytes]:
    """Yields the older state after each step back."""
    pages = bytearray(job.content)
    for step in job.steps:
        for page, content in step.pages:
            start = page * job.page_size
            pages.extend(bytes(max(0, start - len(pages))))
            pages[start : start + job.page_size] = content.ljust(job.page_size, b"\0")
        pages.extend(bytes(max(0, step.size - len(pages))))
        yield bytes(memoryview(pages)[: step.size])


def _told(job: Job, new: bytes, used: list[int], missing: list[str], shown: Callable[[bytes], Any]) -> Made:
    size, old = job.page_size, job.content
    numbers = [at for at in range(-(-len(new) // size)) if new[at * size : (at + 1) * size] != old[at * size :][:size]]
    if not numbers and len(new) == len(old):
        return Made(used, without=missing, same=True)
    differ = _differing(old, new, shown)
    content = pack_pages([new[at * size :][:size].ljust(size, b"\0") for at in numbers])
    return Made(used, len(new), numbers, content, msgspec.json.encode(differ[0]), differ[1], missing)


def _differing(old: bytes, new: bytes, shown: Callable[[bytes], Any]) -> tuple[list[FieldChange], bool]:
    try:
        before, after = (shown(each) if each else ABSENT for each in (old, new))
        return changes(before, after, TOLD_MAX)
    except (StateRefusal, MementoError, RecursionError):  # other bytes, such as a database
        return [], False


# ------------------------------------------------------------------
# Puts one part of older states into the present one.


Merged: TypeAlias = tuple[bytes, set[Binding]]  # new content, and the groups of members that have got their part


def _merged_state(job: Job, only: Path, found: dict[Binding, bytes]) -> Merged:
    """Puts that part of older states into the present one. Raises StateRefusal, MementoError, ValueError."""
    memento, placed = parse_state(job.content)
    state = with_members(plain_state(memento), only)
    then = None if job.then is None else parse_state(job.then)[0]
    # In another version of a schema the field may have had another name.
    removes = memento is not None and then is not None and then.fingerprint == memento.fingerprint
    mended = _fill(state, only, found, _plain, job.after, removes=removes)
    if memento is None or not mended:
        return job.content, mended
    memento = with_state(memento, with_lists(state, only))
    if placed is None:  # its program reads it with `Memento.from_bytes`
        return bytes(memento), mended
    after, writes = place(memento, job.page_size, placed)
    new = bytearray(job.content)
    for offset, data in writes:
        new.extend(bytes(max(0, offset - len(new))))
        new[offset : offset + len(data)] = data
    new.extend(bytes(max(0, after.size - len(new))))
    return bytes(new[: after.size]), mended


def _plain(content: bytes) -> Any:
    return plain_state(parse_state(content)[0]) if content else ABSENT


def _merged_database(job: Job, only: Path, found: dict[Binding, bytes], reader: tables.Reader) -> Merged:
    """Puts a table, rows or values of older databases into the present one. Raises StateRefusal, apsw.Error,
    ValueError."""
    name, older = only.first, next(iter(found.values()))
    table, then = reader.table(job.content, name), reader.table(older, name)
    if only.parts[0].count("/") == 1 and not only.lists:
        if then is None and (table is None or job.then is None):
            return job.content, set()
        return _merged_table(job, older, table, then, reader), set(found)
    if table is None:
        raise StateRefusal("not_found", f"there is no table {name!r} now")
    column = Path((only.parts[-1][only.parts[-1].rfind("/") :],)).first
    if then is not None and column in then.columns and column not in table.columns:
        raise StateRefusal("not_found", f"table {name!r} has no column {column!r} now")
    read = partial(_rows, reader, name)
    rows = with_members(read(job.content), only)
    mended = _fill(rows, only, found, read, job.after, removes=job.then is not None and then == table)
    now, new = table.flat(read(job.content)), table.flat(with_lists(rows, only))
    return tables.with_rows(job.content, table, now, new), mended


def _rows(reader: tables.Reader, name: str, content: bytes) -> tables.State:
    return reader.state(content, [name]) if content.startswith(DATABASE) else {}


def _merged_table(
    job: Job, older: bytes, table: tables.Table | None, then: tables.Table | None, reader: tables.Reader
) -> bytes:
    """Puts a whole table back, also one that was dropped. `table`, `then`: its columns now and in the `older` database.
    Raises StateRefusal, apsw.Error, ValueError."""
    if then is None:
        return job.content if table is None else tables.without_table(job.content, table.name)
    if table is not None and table != then:
        raise StateRefusal("unsupported_media_type", f"table {then.name!r} had other columns then")
    if table is None or job.after is None or reader.table(job.after, table.name) != table:
        return tables.with_table(job.content, older, then)
    now, done, before = (table.flat(_rows(reader, table.name, one)) for one in (job.content, job.after, older))
    return tables.with_rows(job.content, table, now, _reverted(now, done, before))


def _fill(
    state: Any,
    only: Path,
    found: dict[Binding, bytes],
    read: Callable[[bytes], Any],
    after: bytes | None,
    *,
    removes: bool,
) -> set[Binding]:
    """Puts that part of older contents into a state, and returns the groups of members that received it. `after`: see
    `Job`. `removes`: delete a field that its map lacked in the older state. Raises ValueError."""
    done = ABSENT if after is None else with_members(read(after), only)
    olds: dict[int, Any] = {}
    mended, shared = set[Binding](), len(next(iter(found)))
    for binding in list(bindings(state, only.lists)):
        content = found.get(binding[:shared])
        if content is None:
            continue
        if id(content) not in olds:
            olds[id(content)] = with_members(read(content), only)
        old = olds[id(content)]
        now, then = only.find(state, binding), only.find(old, binding)
        here, there = only.spot(state, binding), only.spot(old, binding)
        if there is None or (then is ABSENT and (now is ABSENT or not removes or not only.parts[-1])):
            continue
        if here is None:
            raise ValueError("what that part was in is not there now: name that instead")
        holder, key = here[0], there[1] if now is ABSENT else here[1]  # a key that comes back keeps its type
        value = then if done is ABSENT else _reverted(now, only.find(done, binding), then)
        if value is ABSENT:
            holder.pop(key, None)
        else:
            holder[key] = value
        mended.add(binding[:shared])
    return mended


def _reverted(now: Any, done: Any, then: Any) -> Any:
    """Undoes in `now` a rollback's change from `then` to `done`, and keeps all other changes. Each value may be ABSENT.
    Raises ValueError."""
    if _is_same(done, then) or (now is ABSENT and done is not ABSENT):  # a value that was removed since stays removed
        return now
    if _is_same(now, done) or _is_same(now, then) or not isinstance(now, dict):
        return then
    if done is ABSENT:
        raise ValueError("a member or row that the rollback removed was made anew, and would be lost")
    if not isinstance(done, dict) or not isinstance(then, dict):
        return then
    found = {key: _reverted(*(one.get(key, ABSENT) for one in (now, done, then))) for key in now | then}
    return {key: value for key, value in found.items() if value is not ABSENT}


def _is_same(one: Any, other: Any) -> bool:
    """Compares values, of which `true` is not 1, and NaN is NaN, at any depth."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(map(_is_same, one.values(), map(other.get, one)))
    if isinstance(one, list):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return bool(one == other) or repr(one) == repr(other)


if __name__ == "__main__":
    sandbox.main(int(sys.argv[1]), Task, do)
