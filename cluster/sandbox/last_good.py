"""Finds the last good values in the past of a state, and puts them back into it. Runs in a sandboxed process
(cluster/sandbox/process.py).

python -m lastgood_server.cluster.sandbox lastgood_server.cluster.sandbox.last_good MEMORY_BYTES_MAX
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import closing
from time import perf_counter
from typing import Any, Final

import apsw
import msgspec
from msgspec.structs import replace

from lastgood.answers import FieldChange, StateDiff
from lastgood.memento.exact import number_of
from lastgood.memento.offenders import INT_MAX, INT_MIN
from lastgood.states.fields import ABSENT, changes, is_same, mask_of, member, picked, text_of
from lastgood.states.items import Rows, items_of, match
from lastgood_server.cluster.sandbox import process as sandbox
from lastgood_server.cluster.sandbox import sqlite_tables as tables
from lastgood_server.cluster.sandbox.judges import UNREADABLE, OlderStates, Question, decoded
from lastgood_server.cluster.sandbox.new_json import TOO_MANY_DIGITS, exceeds_digits
from lastgood_server.cluster.sandbox.parts import merged
from lastgood_server.cluster.sandbox.process import StateRefusal
from lastgood_server.cluster.sandbox.tasks import (
    BAD,
    GOOD,
    NOT_THERE,
    RETURNS,
    SAME,
    UNKNOWN,
    Check,
    Count,
    Counted,
    Counting,
    Differ,
    Job,
    Judge,
    Judged,
    Made,
    Task,
)
from lastgood_server.cluster.sandbox.where import Binding, ConditionError, Path, bindings, path_of
from lastgood_server.node.log.commands import pack_pages, writes_of

TOLD_MAX: Final = 3  # fields shown for one space
PAUSE_AFTER_S: Final = 1.0  # a task then answers with how far it got, long before the process would be ended


def do(task: Task) -> bytes:
    """Executes a task in the sandboxed process. Raises StateRefusal."""
    until_s = perf_counter() + PAUSE_AFTER_S
    try:
        with closing(tables.Reader()) as reader:
            if isinstance(task, Differ):
                states = ([decoded(one, reader, None) for one in pair] for pair in task.pairs)
                found = (_differing(*pair, *both) for pair, both in zip(task.pairs, states, strict=True))
                return msgspec.json.encode([StateDiff(*one) for one in found])
            only = None if isinstance(task, Judge) or task.only is None else task.only
            if only is not None and not only.strip("/"):
                raise ConditionError("only: name a field (gold, players/*/gold) or a table")
            where = None if isinstance(task, Count) else task.where
            question = Question(where, None if only is None else path_of(only), reader)
            if isinstance(task, Check):
                question.check()
                return b""
            if isinstance(task, Judge):
                judged = map(question.judge, task.contents)
                verdicts = [UNKNOWN if not one else BAD if True in one.values() else GOOD for one in judged]
                return msgspec.msgpack.encode(Judged(verdicts, [*question.unused]))
            if isinstance(task, Count):
                return msgspec.msgpack.encode([_counted(one, question, task.to_good, until_s) for one in task.spaces])
            return msgspec.msgpack.encode([_made(job, question, until_s) for job in task.jobs])
    except ConditionError as error:
        raise StateRefusal("bad_request", str(error)) from error
    except ValueError as error:
        if exceeds_digits(error):
            raise StateRefusal("bad_request", TOO_MANY_DIGITS) from error
        raise


class _Search:
    """Goes back over the steps of a job until each bad group of members has a good state, or time is up."""

    def __init__(self, job: Job, question: Question, bad: list[Binding], until_s: float) -> None:
        self.found: dict[Binding, bytes] = {}  # newest good content for each group
        self.used: list[int] = []
        self.good: dict[int, list[int]] = {}
        self.paused_at: int | None = None
        self.parts: list[
            tuple[bytes, bytes]
        ] = []  # before and after each rollback of a part that a found one is within
        older, wanted = OlderStates(question, job.content, bad), question.groups(dict.fromkeys(bad, True))
        groups, positions = [*wanted], {group: position for position, group in enumerate(wanted)}
        newer, passed, ahead = job.content, dict[int, tuple[int, bytes, bytes]](), sorted(job.parts)
        for number, (step, content) in enumerate(zip(job.steps, job.older(), strict=True)):
            if number > job.known and perf_counter() > until_s:
                self.paused_at = number
                return
            while ahead and ahead[-1][0] > step.lvc:
                made, to = ahead.pop()
                passed[made] = to, content, newer
            newer = content
            if number < job.known:  # judging these again could use up the time of every task
                good = [groups[position] for position in job.good.get(step.lvc, ()) if groups[position] in wanted]
            else:
                good = older.good(content, wanted) if job.counts(step.lvc) else []
            if good:
                self.good[step.lvc] = [positions[group] for group in good]
                self.found |= dict.fromkeys(good, content)
                self.used.append(number)
                self.parts += [passed.pop(made)[1:] for made, (to, *_) in [*passed.items()] if to < step.lvc]
                for group in good:
                    del wanted[group]
                if not wanted:
                    return


def _made(job: Job, question: Question, until_s: float) -> Made:
    """Finds the new content of a space in its past."""
    bad = [binding for binding, is_bad in question.judge(job.content).items() if is_bad]
    if not bad:
        return Made([], same=True)
    groups = [*question.groups(dict.fromkeys(bad, True))]
    if job.then is not None:
        return _new_content(job, question, groups, dict.fromkeys(groups, job.then))
    search = _Search(job, question, bad, until_s)
    if search.paused_at is not None:
        return Made(search.used, paused_at=search.paused_at, good=search.good)
    return replace(_new_content(job, question, groups, search.found, search.parts), used=search.used, good=search.good)


def _new_content(
    job: Job,
    question: Question,
    groups: list[Binding],
    found: dict[Binding, bytes],
    parts: Sequence[tuple[bytes, bytes]] = (),
) -> Made:
    """Combines the present content with the good ones. For `found` and `parts`, see `_Search`."""
    only = question.only
    if not found:
        return Made([], without=_texts(job, question, groups), has_part=_has_part(question, [job.content]))
    new, mended, left_out = next(iter(found.values())), set(found), ""
    try:
        if only is not None:
            new, mended, left_out = merged(job, only, found, question.reader)
    except (*UNREADABLE, apsw.Error, ValueError) as error:
        return Made([], without=_texts(job, question, groups), why=str(error))
    missing = _texts(job, question, [group for group in groups if group not in mended])
    if not mended:
        has_part = _has_part(question, [job.content, *dict.fromkeys(found.values())])
        return Made([], without=missing, why=left_out or NOT_THERE, has_part=has_part)
    if any(_returns(question, *both, job.content, new) for both in parts):
        return Made([], without=_texts(job, question, groups), why=RETURNS)
    is_combined = job.then is None and len(found) > 1 and True not in question.judge(new).values()
    made = _told(job, question, new, Made([], without=missing, left_out=left_out, is_combined=is_combined))
    return replace(made, why=SAME) if made.same and question.is_conditional and not left_out else made


def _has_part(question: Question, contents: list[bytes]) -> bool:
    only = question.only
    if only is None:
        return True
    states = map(question.state, contents)
    return any(only.find(state, one) is not ABSENT for state in states for one in bindings(state, only.lists))


def _returns(question: Question, *contents: bytes) -> bool:
    """Tells whether a new content brings back a value that an earlier rollback of a part took back. `contents`: before
    and after that rollback, the present one, and the new one."""
    before, after, now, new = (decoded(content, question.reader, None) for content in contents)
    mask = mask_of(after, before)
    values = zip(*(picked(version, after, mask) for version in (before, after, now, new)), strict=True)
    return any(
        (coming is not ABSENT or bad is ABSENT) and not is_same(coming, good) and not is_same(coming, present)
        for bad, good, present, coming in values
    )


def _texts(job: Job, question: Question, groups: list[Binding]) -> list[str]:
    """Names groups of members: by their keys, and items of lists by the field that tells them apart."""
    if not any(groups) or question.only is None:
        return [""] * len(groups)
    state, only, fields = question.state(job.content), question.only, dict[int, str | None]()

    def text(group: Binding) -> str:
        inner, found = state, []
        for names, key in zip(only.lists, group, strict=False):
            holder = Path(names).find(inner, ())
            if id(holder) not in fields:
                matched = match(items_of(holder), (), only.last) if isinstance(holder, list | Rows) else None
                fields[id(holder)] = matched and matched.field
            inner, field = member(holder, key), fields[id(holder)]
            found.append(text_of(key if field is None or member(inner, field) in (ABSENT, None) else inner[field]))
        return "/".join(found)

    return [*map(text, groups)]


def _told(job: Job, question: Question, new: bytes, made: Made) -> Made:
    size, old = job.page_size, job.content
    numbers = [
        at for at in range(-(-len(new) // size)) if new[at * size : (at + 1) * size] != old[at * size : (at + 1) * size]
    ]
    if not numbers and len(new) == len(old):
        return replace(made, same=True)
    differ, more = _differing(old, new, question.state(old), question.state(new))
    content = pack_pages([new[at * size : (at + 1) * size].ljust(size, b"\0") for at in numbers])
    return replace(made, size=len(new), pages=numbers, content=content, changes=msgspec.json.encode(differ), more=more)


def _differing(old: bytes, new: bytes, before: Any, after: Any) -> tuple[list[FieldChange], bool]:
    """Returns some fields that differ; none for content that only programs can read."""
    if (old and before is ABSENT) or (new and after is ABSENT):
        return [], False
    try:
        found, more = changes(before, after, TOLD_MAX)
        return [replace(one, before=_portable(one.before), after=_portable(one.after)) for one in found], more
    except RecursionError:
        return [], False
    except ValueError as error:
        if exceeds_digits(error):
            return [], False
        raise


def _portable(value: Any) -> Any:
    """Writes the numbers that msgpack would round or refuse as texts, because reports also travel in msgpack."""
    return value if value is ABSENT else json.loads(bytes(value), parse_int=_integer, parse_float=_fraction)


def _integer(text: str) -> int | str:
    return number if INT_MIN <= (number := int(text)) <= INT_MAX else text


def _fraction(text: str) -> float | str:
    return number if (number := float(text)) == number_of(text) else text


def _counted(space: Counting, question: Question, to_good: bool, until_s: float) -> Counted:
    """Finds the steps that changed a value which goes back."""
    job, new, settled = space.job, bytearray(space.job.content), set(space.settled)
    for offset, block in writes_of(space.made, job.page_size):
        new.extend(bytes(max(0, offset - len(new))))
        new[offset : offset + len(block)] = block
    now, restored = question.state(job.content), question.state(bytes(new[: space.made.size]))
    mask = mask_of(now, restored)
    good, newer, steps = [*picked(restored, now, mask)], [*picked(now, now, mask)], list[int]()
    keys = {name: rows for name, rows in (mask or {}).items() if rows is not None and type(member(now, name)) is dict}
    for number, (step, content) in enumerate(zip(job.steps, job.older(), strict=True)):
        if number > job.known and perf_counter() > until_s:
            return Counted(steps, number, sorted(settled))
        values = [*picked(question.state(content, keys), now, mask)]
        if number >= job.known and any(not is_same(values[at], newer[at]) for at in {*range(len(values))} - settled):
            steps.append(number)
        if to_good and job.counts(step.lvc):
            settled.update(at for at, value in enumerate(values) if is_same(value, good[at]))
        newer = values
    return Counted(steps, len(job.steps), sorted(settled))


if __name__ == "__main__":
    sandbox.main(int(sys.argv[1]), Task, do)
