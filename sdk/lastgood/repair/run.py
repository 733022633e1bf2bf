"""One run of a repair or of its undo. Three rules make it safe without "all or none":

1. All spaces are checked before one is changed.
2. A space is saved only if it still has the state that the new one was made from. Otherwise that is made again.
3. A name repairs a space at most once. The record announces each save, and the save has a `tx_id`. Before it saves, a
   run looks for that id in all versions since the announcement: a killed run, or one that is only slow, may have saved.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from lastgood.answers import SpaceInfo
from lastgood.connection.calls import if_there
from lastgood.errors import (
    BadRequest,
    Conflict,
    NotFound,
    OutsideWindow,
    RangeNotSatisfiable,
    StaleEpoch,
    TooLarge,
    Unavailable,
    UnsupportedMediaType,
)
from lastgood.memento import exact
from lastgood.memento.frame import Memento
from lastgood.memento.placing import place
from lastgood.names import is_space_name, pointer, several
from lastgood.repair import record as lines
from lastgood.repair.answers import state_of
from lastgood.repair.menders import Mender
from lastgood.repair.outcome import Leave, Progress, Repaired, RepairedSpace, RepairFailed
from lastgood.repair.past import Codec, FixedMoment, PastStates, Place, Spool, Version, read_past
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.repair.record import Record, Saving
from lastgood.repair.saved import Saved, check_size
from lastgood.repair.undo import undone
from lastgood.repair.versions import is_in_update, rollbacks, version_named
from lastgood.states.fields import changes, in_texts, is_same, names_of

AT_ONCE: Final = 8  # spaces
ATTEMPTS_MAX: Final = 50  # to save one space
UPDATE_WAITS_S: Final = (0.2, 0.8, 2.0)  # guards of running programs are short, and a busy service always has some
EXAMPLES_MAX: Final = 20
CHANGES_MAX: Final = 5  # of an example
# Errors that concern only one space, which is then left.
OF_A_SPACE: Final = (
    Leave,
    RecursionError,
    NotFound,
    OutsideWindow,
    RangeNotSatisfiable,
    TooLarge,
    UnsupportedMediaType,
)

MomentLike: TypeAlias = str | int | datetime | timedelta
Check: TypeAlias = Callable[[RepairHandle, SpaceInfo], Awaitable["_SpaceChange | None"]]


class _Updating(Leave):
    """The space is in an open update, whose rollback would take the repair with it."""

    def __init__(self) -> None:
        super().__init__("an update of it is open")


class _Now(NamedTuple):
    """The present state of a space, with a handle that may save over it."""

    space: RepairHandle
    lvc: int
    state: Saved


@dataclass(slots=True)
class _SpaceChange:
    """How to change one space. `make`: returns the new value for a present state. `check_epoch`: raises Leave if a
    rollback forbids the change. `made`: the new state for the version that was checked."""

    make: Callable[[Saved], Awaitable[Any]]
    check_epoch: Callable[[RepairHandle], Awaitable[None]]
    uid: int
    epoch: int
    made: tuple[int, Place] | None = None


class Asked(NamedTuple):
    """Which spaces a repair is for, and what its code gets of them: see `Store.repair`."""

    prefix: str | None
    names: Iterable[Any] | None
    since: MomentLike
    until: MomentLike | None = None
    steps: bool = False
    or_before: bool = False
    rolled_back_too: bool = False


async def repair(
    store: RepairClient,
    name: str,
    mender: Mender,
    asked: Asked,
    *,
    dry_run: bool,
    progress: Progress | None,
    codec: Codec = zlib,
) -> Repaired:
    """See `Store.repair`. `codec`: for the temporary file."""
    prefix, names, since, until, steps, or_before, rolled_back_too = asked
    if (prefix is None) == (names is None):
        raise ValueError("specify either spaces or a prefix")
    first, last = await FixedMoment.of(store, since), None if until is None else await FixedMoment.of(store, until)
    if last is not None and first.time and last.time and last.time < first.time:
        raise BadRequest(f"until ({until}) is before since ({since})")
    began = [] if first.time is None else [first.time]  # for other moments, times that are not later

    async def check(space: RepairHandle, info: SpaceInfo) -> _SpaceChange | None:
        start = await first.version(space, or_before=or_before)
        if first.time is None and start is not None and start.made:
            began[:] = [max([*began, datetime.fromisoformat(start.made)])]
        end: Version | None = Version(info.lvc, info.size)
        if last is not None:
            end = await last.version(space, or_before=or_before)
        for moment, version in ((first, start), (last, end)):
            if moment and moment.time and version and datetime.fromisoformat(info.created) > moment.time:
                raise Leave("it has since been deleted and recreated")
        if start is not None and end is not None and end.lvc < start.lvc and not (first.time and last and last.time):
            raise Leave(f"its version at until (lvc:{end.lvc}) is before that at since (lvc:{start.lvc})")
        if end is None or (not end.size if start is None else end.lvc <= start.lvc):
            return None

        async def check_epoch(space: RepairHandle) -> None:
            if not rolled_back_too and await rollbacks(space, 0 if start is None else start.lvc, first.time):
                raise Leave("it was rolled back since, so its damage may be gone (--rolled-back-too repairs it)")

        await check_epoch(space)
        past = await read_past(space, run.spool, start, end, steps=steps)
        return _SpaceChange(partial(_mended, mender, past), check_epoch, info.uid, info.epoch)

    with closing(_Run(store, name, progress, Spool(codec), is_undo=False)) as run:
        await run.record.load()
        chosen = await _below(store, prefix) if prefix is not None else _named(names)
        await run.check(chosen, check)
        if prefix is not None:
            async for one in store.deleted_spaces(prefix):
                if began and datetime.fromisoformat(one.deleted) < began[0]:
                    break
                if not one.name.startswith(lines.PREFIX) and one.name not in run.record.repaired:
                    run.leave(one.name, "it was deleted since")
            if not chosen and not run.left:
                raise NotFound(f"no space begins with {prefix!r}")
        return await run.finish(dry_run=dry_run)


async def undo(
    store: RepairClient, name: str, *, add: Iterable[str], dry_run: bool, progress: Progress | None
) -> Repaired:
    """See `Store.undo_repair`."""
    sums = [names_of(pointer(path)) for path in several(add)]

    async def check(space: RepairHandle, info: SpaceInfo) -> _SpaceChange | None:
        line = await run.repair_of(space.name)
        if line.uid != info.uid:
            raise Leave("it was deleted and recreated since the repair")
        if not line.states:
            raise Leave("a run was interrupted at this space, and the states around its save are no longer kept")
        states, lvc = run.spool.put(line.states), line.lvc

        async def check_epoch(space: RepairHandle) -> None:
            if any(to < lvc for to in await rollbacks(space, lvc)):
                raise Leave("it was rolled back since the repair")

        async def make(now: Saved) -> Any:
            old, new = map(Saved, lines.unpack_states(run.spool.get(states)))
            return undone(old.value, new.value, now.value, sums)

        await check_epoch(space)
        return _SpaceChange(make, check_epoch, info.uid, info.epoch)

    with closing(_Run(store, name, progress, Spool(), is_undo=True)) as run:
        await run.record.load()
        if not run.record.exists:
            raise NotFound(f"there is no repair {name!r}, or it has changed nothing")
        await run.check(sorted({*run.record.repaired, *run.record.saving, *run.record.undone}), check)
        return await run.finish(dry_run=dry_run)


def _named(names: Iterable[Any] | None) -> list[str]:
    found = sorted({str(getattr(one, "name", one)) for one in several(names)})
    for name in found:
        if not is_space_name(name):
            raise BadRequest(f"{name!r:.140} is not a valid space name")
    return found


async def _below(store: RepairClient, prefix: str) -> list[str]:
    """Lists the spaces below a prefix. Raises Unavailable if those of one cluster of a fleet would be missing."""
    found = [one.name async for one in store.spaces(prefix) if not one.name.startswith(lines.PREFIX)]
    fleet = await store.fleet()
    for cluster, why in {} if fleet is None else fleet.down.items():
        raise Unavailable(f"cluster {cluster} did not respond, so its spaces can't be checked: {why}")
    return found


async def _mended(mender: Mender, past: PastStates, now: Saved) -> Any:
    answer = await mender(past.space, past.line(now))
    try:
        return state_of(answer, [now, *filter(None, past.states())], partial(past.line, now))
    except msgspec.DecodeError as error:
        raise RepairFailed(f"{past.space}: the response cannot be saved as JSON: {error}") from None


class _Run:
    """Checks spaces, then saves them."""

    def __init__(
        self, store: RepairClient, name: str, progress: Progress | None, spool: Spool, *, is_undo: bool
    ) -> None:
        lines.check_name(name)
        self._store, self._progress, self._is_undo = store, progress, is_undo
        self._repair_id = f"repair:{name}"
        self._tx_id = f"undo:{name}" if is_undo else self._repair_id
        self.record, self.spool = Record(store, name), spool
        self.left: dict[str, str] = {}
        self._seen: set[str] = set()
        self._earlier: set[str] = set()
        self._plans: dict[str, _SpaceChange] = {}  # of spaces that are to change, or have
        self._examples: dict[str, RepairedSpace] = {}
        self._inherited: dict[str, Saving] = {}  # saves that another run has announced, as far as they were looked for
        self._found: dict[str, lines.Line] = {}  # lines that another run has not written after its save
        self._turn = asyncio.Lock()  # the user's code gets one space at a time
        self._failure: Exception | None = None
        self._saved = 0

    def close(self) -> None:
        self.spool.close()

    def leave(self, name: str, why: str) -> None:
        self._seen.add(name)
        self.left[name] = why
        self._drop(name)

    def _drop(self, name: str) -> None:
        self._plans.pop(name, None)
        self._examples.pop(name, None)

    async def repair_of(self, name: str) -> lines.Repaired:
        found = self._found.get(name)
        return found if isinstance(found, lines.Repaired) else await self.record.repair_of(name)

    async def _each(self, phase: str, names: Sequence[str], work: Callable[[str], Awaitable[None]]) -> None:
        """Works on a few spaces at a time. After an error those under way are finished, so that none stays in doubt."""
        done, updating = 0, list[str]()

        async def go_on(queue: Iterable[str], *, is_last: bool) -> None:
            nonlocal done
            for name in queue:
                try:
                    self._check_going()
                    try:
                        await work(name)
                    except OF_A_SPACE as why:
                        if why is self._failure:
                            raise
                        if isinstance(why, _Updating) and not is_last:
                            updating.append(name)
                            continue
                        self.leave(name, getattr(why, "detail", None) or str(why))
                    done += 1
                    if self._progress is not None:
                        self._progress(phase, done, len(names))
                except Exception as error:
                    self._failure = self._failure or error
                    return

        queue = iter(names)
        for wait_s in (*UPDATE_WAITS_S, None):
            await asyncio.gather(*(go_on(queue, is_last=wait_s is None) for _ in range(AT_ONCE)))
            self._check_going()
            if not updating or wait_s is None:
                return
            queue, updating = iter(updating), []
            await asyncio.sleep(wait_s)

    def _check_going(self) -> None:
        if self._failure is not None:
            raise self._failure

    async def _open(self, name: str) -> tuple[RepairHandle, SpaceInfo]:
        """Returns a handle that saves as the space's owner, if it has one."""
        info = await if_there(self._store.space_info(name))
        if info is None:
            raise Leave("there is no such space, or it was deleted")
        space = await self._store._plain_handle(info)
        space.owner = info.owner
        return space, info

    # ------------------------------------------------------------ checking

    async def check(self, names: Sequence[str], check: Check) -> None:
        """Finds the new state of each space. Writes nothing."""
        self._seen = {*names}
        try:
            await self._each("checked", names, partial(self._check, check))
        except Exception as error:
            error.add_note("nothing was changed")
            raise

    async def _check(self, check: Check, name: str) -> None:
        if (saving := self.record.saving.get(name)) is not None:
            space, info = await self._open(name)
            if (line := await self._outcome(space, saving, info.lvc)) is None:
                self._inherited[name] = replace(saving, uid=info.uid, lvc=info.lvc)
            else:
                self._found[name] = line
        found = self._found.get(name)
        is_repaired = name in self.record.repaired if found is None else isinstance(found, lines.Repaired)
        if is_repaired != self._is_undo:
            if is_repaired or found is not None or name in self.record.undone:
                self._earlier.add(name)
            return
        space, info = await self._open(name)
        if info.state == "updating":
            raise _Updating
        if (plan := await check(space, info)) is None:
            return
        now = await self._now(space, plan)
        async with self._turn:
            new = await self._make(plan, now)
        if new is not None:
            plan.made = now.lvc, self.spool.put(bytes(new))
            self._plans[name] = plan
            self._show(now, new)

    async def _now(self, space: RepairHandle, plan: _SpaceChange) -> _Now:
        """Reads the present state. Raises Leave if that must not be changed."""
        while True:
            found = await space.read_version()
            if found.settled is not True or found.epoch != space.epoch:
                space, info = await self._open(space.name)
                if info.state == "updating":
                    raise _Updating
            if found.epoch == space.epoch:
                break
        if space.uid != plan.uid:
            raise Leave("it was deleted and recreated during the repair")
        if space.epoch != plan.epoch:
            await plan.check_epoch(space)
            plan.epoch = space.epoch
        check_size(len(found.data))
        return _Now(space, found.lvc or 0, Saved(found.data))

    async def _make(self, plan: _SpaceChange, now: _Now) -> Memento | None:
        """Returns the new state; None if the space needs no change."""
        if plan.made is not None and plan.made[0] == now.lvc:
            return Memento.from_bytes(self.spool.get(plan.made[1]))
        self._check_going()
        try:
            value = await plan.make(now.state)
        except (Leave, RecursionError):
            raise
        except Exception as error:  # of the user's code, whatever its class; tasks that wait must not ask it again
            self._failure = self._failure or error
            raise
        if is_same(value, now.state.value):
            return None
        new = now.state.holding(value)
        check_size(len(new))
        return new

    def _show(self, now: _Now, new: Memento) -> None:
        """Notes what differs, if the space is among the first."""
        name, examples = now.space.name, self._examples
        if name in examples or len(examples) < EXAMPLES_MAX or name < max(examples):
            before, after = (in_texts(Saved(bytes(one)).value) for one in (now.state.memento, new))
            raw = msgspec.json.encode(RepairedSpace(name, *changes(before, after, CHANGES_MAX)))
            examples[name] = exact.decoder(RepairedSpace)(raw)
            if len(examples) > EXAMPLES_MAX:
                del examples[max(examples)]

    # ------------------------------------------------------------ saving

    async def finish(self, *, dry_run: bool) -> Repaired:
        """Saves the spaces that were checked, unless this is a dry run."""
        if not dry_run:
            # Announcements are renewed, because the undo log will lose the versions that were looked at.
            for line in (*self._found.values(), *self._inherited.values()):
                await self.record.add(line)
            try:
                await self._each("saved", sorted(self._plans), self._save)
            except Exception as error:
                error.add_note(
                    f"{self._saved:,} of {len(self._plans):,} spaces were saved; run the repair again to resume"
                )
                raise
        examples = [self._examples[name] for name in sorted(self._examples)]
        left = dict(sorted(self.left.items()))
        return Repaired(len(self._seen), sorted(self._plans), len(self._earlier), left, examples)

    async def _save(self, name: str) -> None:
        space, info = await self._open(name)
        saving = self._inherited.get(name) or Saving(name, info.uid, info.lvc, self._tx_id)
        await self.record.add(saving)
        try:
            line = await self._save_announced(space, saving)
        except Exception as error:
            if isinstance(error, OF_A_SPACE) or error is self._failure:  # no save has an unknown outcome
                await self._retract(name)
            raise
        if line is None:
            self._drop(name)
        await (self._retract(name) if line is None else self.record.add(line))
        # No condition of a save can exclude an update, which may have begun while the user's code ran.
        if isinstance(line, lines.Repaired) and await if_there(is_in_update(space, line.lvc)):
            raise Leave("an update began just before its save: if that is rolled back, repair it under another name")

    async def _retract(self, name: str) -> None:
        """Notes that this run has not saved. The announcement of another run stays, because that may still be alive."""
        await self.record.add(self._inherited.get(name) or lines.Unchanged(name))

    async def _save_announced(self, space: RepairHandle, saving: Saving) -> lines.Line | None:
        """Saves a space, and returns its line for the record; None if it needs no change any more."""
        name, plan = space.name, self._plans[space.name]
        for _ in range(ATTEMPTS_MAX):
            async with self._turn:  # a state that waited for the user's code would be outdated more often
                now = await self._now(space, plan)
                try:
                    if (line := await self._outcome(now.space, saving, now.lvc)) is not None:
                        return line
                except Leave:
                    if name in self._inherited:
                        raise
                    await self.record.add(replace(saving, lvc=now.lvc))  # fails if another run has taken over
                space, saving = now.space, replace(saving, lvc=now.lvc)
                if name in self._inherited:
                    self._inherited[name] = saving
                new = await self._make(plan, now)
            if new is None:
                return None
            self._show(now, new)  # not after the save, when an error would pass for "not saved"
            placed, writes = place(new, space.page_size, now.state.placed)
            with suppress(Conflict, StaleEpoch):
                written = await space.tx(writes, size=placed.size, if_lvc=now.lvc, tx_id=self._tx_id)
                self._saved += 1
                if self._is_undo:
                    return lines.Undone(name)
                return lines.Repaired(name, space.uid, written.lvc, lines.pack_states(now.state.memento, new))
        raise Leave(f"other clients saved it first, {ATTEMPTS_MAX} times in a row")

    async def _outcome(self, space: RepairHandle, saving: Saving, upto: int) -> lines.Line | None:
        """Returns the line for an announced save if that is among the versions up to `upto`, else None. Raises Leave
        if that is no longer known."""
        if space.uid != saving.uid:
            raise Leave("a run was interrupted at this space, which has since been recreated")
        lvc = await version_named(space, saving.tx_id, saving.lvc, upto)
        if lvc is None or saving.tx_id != self._repair_id:
            return None if lvc is None else lines.Undone(space.name)
        states = b""
        with suppress(OutsideWindow):
            old, new = [Saved(await space.read(at_lvc=at)).memento for at in (lvc - 1, lvc)]
            states = lines.pack_states(old, new)
        return lines.Repaired(space.name, space.uid, lvc, states)
