"""File system for SQLite: a database is a space, its journal is in memory, other files are on the local disk."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from ctypes import c_int64
from functools import partial
from itertools import count
from math import inf
from struct import Struct
from time import monotonic
from typing import Any, Final, NamedTuple, NoReturn
from weakref import WeakSet

import apsw

from lastgood import requests
from lastgood.answers import RolledBack, Written
from lastgood.answers import Turn as Taken
from lastgood.api.operation import TX_BYTES_MAX, TX_RANGES_MAX
from lastgood.api.spaces import WAIT_S_MAX
from lastgood.errors import (
    BadRequest,
    Conflict,
    Forbidden,
    LastgoodError,
    NotFound,
    OutsideWindow,
    RateLimited,
    StaleEpoch,
    StorageFull,
    TooLarge,
    Unauthorized,
    UpdateInProgress,
)
from lastgood.files.hidden_spaces import rewrite
from lastgood.loaded_states import Memory
from lastgood.names import is_snapshot_text, moment_text
from lastgood.space import Space, SyncSpace
from lastgood.sqlite.pages import FORMATS, NO_LOG, PagesFile
from lastgood.store import SyncStore

# ------------------------------------------------------------------
# The live database: writes of SQLite are kept here until its commit, which is one transaction of the space.
#
# SQLite syncs the file when it commits, but also when it has restored pages that it wrote too early. Only a commit
# changes the change counter in the first page (SQLite's own tests check that), so the counter tells them apart.

HEADER: Final = Struct(">16xH6xII")  # docs of SQLite, "database header": page size, change counter, pages
SCHEMA: Final = slice(40, 44)  # in the header: a number that changes with the schema
LARGE_BYTES_MAX: Final = 1 << 30  # changes are kept in memory until the commit
VERSION: Final = slice(24, 40)  # in the header: tells SQLite whether its cached pages are still valid
SETTLED: Final = {"journal_mode": "delete", "locking_mode": "normal"}
"""Fixed answers of these pragmas, whatever value they are given: a commit is atomic and on disk on a majority
anyway."""
TIMEOUT: Final = re.compile(r"\s*\+?\d+")

COMMIT_BYTES_MAX: Final = 64 << 10
_COMMITS: Final[deque[Commit]] = deque(maxlen=256)
"""Newest small commits of this process: its other connections need not fetch again what these have not changed."""
_WRITERS: Final[dict[tuple[str, int], WriteLease]] = {}  # of this process, by name and uid of spaces


class Commit(NamedTuple):
    """Commit that made version `after` (epoch and LVC) of a space from `before`."""

    space: tuple[str, str]
    before: tuple[int, int]
    after: tuple[int, int]
    size: int
    writes: Sequence[tuple[int, bytes]]

    @property
    def start(self) -> bytes:
        """First bytes of the database, with the counter that each commit changes."""
        return next(data for offset, data in self.writes if offset == 0)[: SCHEMA.stop]


class Patience:
    """Settings of one connection: how long it waits for the write lease, and how old its reads may be. Also the
    state of its present call."""

    def __init__(self) -> None:
        self.timeout_s = 5.0
        self.max_age_s = 0.0
        self.follow = True
        """Whether the connection may continue after a rollback of the space."""
        self.writes = False
        """The next transaction will write. It takes the lease before its first read, which is then up to date."""
        self.at_once = False
        """Whether that transaction may begin from the version that the connection knows, and take the lease with its
        commit."""
        self.reads = self.changes = False
        """Whether the present call returns rows to the program, or changes rows that the program has read."""
        self.transaction: int | None = None
        """Number of the transaction. In the DB-API it begins with the first read, in SQLite with the first change.
        None if each statement is a transaction."""
        self.refused: apsw.Error | None = None  # why a lock was refused: apsw drops the exception
        self._again: bool | None = None

    def ask_again(self, times: int) -> bool:
        """Tells SQLite whether to try again, after it did not get a lock at the beginning of a transaction."""
        again, self._again = self._again, None
        if again is None:  # the lock of a local file
            time.sleep(0.01)
            return times * 0.01 < self.timeout_s
        return again

    def outdated(self) -> NoReturn:
        self.writes = self._again = True
        conflict = Conflict("this transaction began to read before")
        self.refused = not_committed(conflict)
        raise self.refused from conflict

    def over(self) -> NoReturn:
        self._again = False
        locked = f"database is locked: others have been writing for {self.timeout_s:g} s"
        self.refused = _error(apsw.BusyError, apsw.SQLITE_BUSY, locked)
        raise self.refused from Conflict(locked)


class LiveFile(PagesFile):
    """Database file of a live space. A transaction reads the version that it found first, and commits only if that
    is still the latest."""

    xDeviceCharacteristics = staticmethod(  # noqa: N815
        partial(
            int, apsw.SQLITE_IOCAP_SAFE_APPEND | apsw.SQLITE_IOCAP_SEQUENTIAL | apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE
        )
    )

    def __init__(self, space: SyncSpace, patience: Patience) -> None:
        super().__init__(self._read, 0)
        self.space = space
        self._patience = patience
        self._memory = Memory(space._twin, pooled=True)
        self._read_in: int | None = None  # number of the transaction whose first read counts for its changes
        self._refusal: LastgoodError | None = None  # of a change in the present transaction: the space was rolled back
        self._refused_in: int | None = None
        self._lease: WriteLease | None = None
        self._undisturbed = False
        """Whether nobody else had written before the last transaction that took the lease."""
        self.unproven = False
        """Whether the last transaction began without asking the cluster for the newest version, and did not commit."""
        self.level = apsw.SQLITE_LOCK_NONE
        self.prepared = False
        """Everything is written. The commit waits for the other databases of the connection."""
        self._version = (0, 0)  # epoch and LVC
        self._seen_s = -inf  # the space had that version at this time, or later
        self._uid: int | None = None
        self._header = b""
        self._rollbacks = self._known = 0
        """Adds 2²⁰ for each rollback of the space since this file was opened.

        SQLite sees this added to the schema's number, which after a rollback may reach an earlier value again, with
        other tables.
        """
        self._changed = False
        self._written: dict[int, bytes] = {}
        self._written_bytes = self._written_stop = 0
        self._piece_bytes = 0  # length of all written pieces; -1 if they differ

    # ------------------------------------------------------------ locks

    def xLock(self, level: int) -> None:  # noqa: N802
        try:
            if level == apsw.SQLITE_LOCK_SHARED:
                waits, self._patience.writes = self._patience.writes, False
                alone = waits and self._patience.at_once and self._undisturbed
                self.unproven = alone and self._version[0] == self.space.epoch == self._memory.epoch
                taken = self._take_lease() if waits and not self.unproven else None
                if taken is None:
                    if not self.unproven:
                        self._look()
                else:
                    self._undisturbed = (taken.epoch, taken.lvc) == self._version
                    self._found((taken.epoch, taken.lvc), taken.uid, taken.size)
            else:
                self._follow()
                taken = self._take_lease() if self._lease is None and not self.unproven else None
                if taken is not None and (taken.epoch, taken.lvc) != self._version:
                    if taken.epoch != self._version[0]:
                        self._went_back(self._version[0], taken.epoch)
                    self._patience.outdated()
            self.level = level
            self.use()
        except BaseException:  # an interrupt too
            self._end_lease()
            self._seen_s = -inf
            raise

    def use(self) -> None:
        """Notes what the program reads. Raises if it changes rows that it only knows from before a rollback."""
        if self._patience.reads and self.level:
            if self._read_in is None or self._read_in != self._patience.transaction:
                self._memory.knows(*self._version)
                self._read_in = self._patience.transaction
        elif self._patience.changes and self.level >= apsw.SQLITE_LOCK_RESERVED:
            if self._refusal is not None:
                raise not_committed(self._refusal) from self._refusal
            self._check_known()

    def _check_known(self) -> None:
        """Raises if the program has read nothing since another client's rollback."""
        if self._version[0] not in (self._memory.epoch, self.space._twin._taken_back):
            self._went_back(self._memory.epoch, self._version[0])

    def begin(self) -> None:
        """Begins a separate transaction. After a refusal it may use what is there now."""
        if self._refused_in is None or self._refused_in != self._patience.transaction:
            self._refusal = None

    def xUnlock(self, level: int) -> None:  # noqa: N802
        self.level = level
        if level < apsw.SQLITE_LOCK_RESERVED:
            self._end_lease()
            self.forget()

    def _take_lease(self) -> Taken | None:
        """Takes the write lease. Returns None if there is none, or this thread has it for another connection, and
        would wait for itself. Then the first commit wins."""
        place = self.space.name, self.space.uid
        writer = _WRITERS.get(place)
        if writer is not None and writer.thread == threading.get_ident():
            return None
        self._lease = WriteLease(self.space)  # now, since an interrupt may come right after it was granted
        try:
            taken = self._lease.take(self._patience.timeout_s)
        except LastgoodError as error:
            raise not_committed(error) from error
        if taken is not None and not taken.taken:
            self._patience.over()
        _WRITERS[place] = self._lease
        return taken

    def _end_lease(self, *, committed: bool = False) -> None:
        if self._lease is not None:
            place = self.space.name, self.space.uid
            if _WRITERS.get(place) is self._lease:
                del _WRITERS[place]
            self._lease.end(committed=committed)
            self._lease = None

    def _follow(self) -> None:
        """Continues after a rollback of the space, if the program has read since.

        Refuses that within the block of a guard that was rolled back: the program would apply the rest of a migration
        to the state before it.
        """
        if self._version[0] == self.space.epoch:
            return
        try:
            if self._version[0] < self.space.epoch or not self._patience.follow:
                self._went_back(*sorted((self._version[0], self.space.epoch)))
            self.space._worker.run(self.space._twin._follow)
        except Conflict as error:  # another version of the program serves the space
            self._refuse(StaleEpoch(str(error)))
        except LastgoodError as error:
            self._refuse(error)

    def _went_back(self, read: int, there: int) -> NoReturn:
        self._refuse(StaleEpoch(f"the program read epoch {read}, but the current epoch is {there}"))

    def _refuse(self, error: LastgoodError) -> NoReturn:
        """Raises the error for SQLite. After an error that reports a rollback, the program may write to the present
        state."""
        self.unproven = False  # the program has to hear of it
        if isinstance(error, StaleEpoch):
            self._refusal, self._refused_in = error, self._patience.transaction
            with suppress(LastgoodError):
                now = self.space.info()
                self._memory.knows(now.epoch, now.lvc)
        raise not_committed(error) from error

    def went_back(self) -> bool:
        """Tells whether the space was rolled back since the last call."""
        if self.level == apsw.SQLITE_LOCK_NONE:
            self._look()
        known, self._known = self._known, self._rollbacks
        return known != self._rollbacks

    def _look(self) -> None:
        """Reads the version of the space. Cached pages stay valid if it has not changed."""
        now_s = monotonic()
        if now_s - self._seen_s < self._patience.max_age_s:
            return
        try:
            found = self.space.read_version(0, 0)
        except LastgoodError as error:
            raise not_read(error) from error
        self._found((found.epoch or 0, found.lvc or 0), found.uid, found.size or 0)
        self._seen_s = now_s

    def _found(self, version: tuple[int, int], uid: int | None, size: int) -> None:
        if version != self._version:
            went_back = self._uid is not None and version[0] != self._version[0]
            self._header = b""
            if not self._catch_up(version):
                self._blocks.clear()
            self._version, self._uid, self._size = version, uid, size
            if went_back:
                self._rollbacks += 1 << 20
                with suppress(apsw.Error):  # for guards and snapshots by the handle; a write raises the reason
                    self._follow()
            self._changed = True

    def _catch_up(self, version: tuple[int, int]) -> bool:
        """Applies what this process has committed since to the fetched blocks. Returns False if others have written
        too."""
        at = self._version
        for one in list(_COMMITS) if self._blocks else ():
            if one.before == at and one.space == self.space._twin._key:
                self._apply(one)
                at, self._header = one.after, one.start[: VERSION.stop]
        return at == version

    def _apply(self, commit: Commit) -> None:
        self._patch([*commit.writes, (0, _renumbered(commit.start, self._rollbacks))], commit.size)

    # ------------------------------------------------------------ reading

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        if offset == VERSION.start:
            if self._header and not self._changed:
                return self._header[VERSION]
            # After a rollback of the space the change counter may reach an earlier value again, for other pages.
            self._changed = False
            return os.urandom(amount)
        if not self._written:
            return super().xRead(amount, offset)
        found = self._written.get(offset)
        if found is not None and len(found) == amount:
            return found
        if found is None and self._piece_bytes == amount and offset % amount == 0:
            return super().xRead(amount, offset).ljust(min(amount, max(0, self.xFileSize() - offset)), b"\0")
        data = bytearray(super().xRead(amount, offset).ljust(amount, b"\0"))
        for at, piece in self._written.items():
            first, stop = max(at, offset), min(at + len(piece), offset + amount)
            if first < stop:
                data[first - offset : stop - offset] = piece[first - at : stop - at]
        return bytes(data[: max(0, self.xFileSize() - offset)])

    def _read(self, offset: int, length: int) -> bytes:
        try:
            found = self.space.read_version(offset, length, stale=True)
            if (found.epoch, found.lvc) != self._version:  # others have written since, or that node is behind
                found = self.space.read_version(offset, length, at_lvc=self._version[1])
        except LastgoodError as error:
            raise not_read(error) from error
        if found.uid != self._uid:
            raise apsw.IOError(f"space {self.space.name} was deleted and recreated")
        if offset:
            return found.data
        self._header = found.data[: VERSION.stop]
        return _renumbered(found.data, self._rollbacks)

    def xFileSize(self) -> int:  # noqa: N802
        return max(self._size, self._written_stop)

    # ------------------------------------------------------------ writing

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        if len(data) != self._piece_bytes or offset % len(data):
            self._piece_bytes = -1 if self._written or offset % len(data) else len(data)
        before = self._written.pop(offset, b"")  # the order matters where pieces of different sizes overlap
        self._written[offset] = bytes(data)
        self._written_stop = max(self._written_stop, offset + len(data))
        self._written_bytes += len(data) - len(before)
        if self._written_bytes > LARGE_BYTES_MAX:
            large = TooLarge(
                f"this transaction changes more than {LARGE_BYTES_MAX} bytes; split it into smaller transactions"
            )
            raise not_committed(large) from large

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: N802
        if op == apsw.SQLITE_FCNTL_SYNC:  # sent with `synchronous=off` too, unlike xSync
            if _counter(self._written.get(0, self._header)) == _counter(self._header):
                self.forget()
            elif pointer:
                self.prepared = True
            else:
                self.commit()
            return True
        if op == apsw.SQLITE_FCNTL_PRAGMA:
            pragma = apsw.VFSFcntlPragma(pointer)
            if pragma.name.lower() == "busy_timeout":
                if pragma.value is not None:
                    found = TIMEOUT.match(pragma.value)  # any other value means 0, as in SQLite
                    self._patience.timeout_s = int(found[0]) / 1000 if found else 0.0
                pragma.result = str(round(self._patience.timeout_s * 1000))
                return True
            if pragma.name.lower() in SETTLED and pragma.value is not None:
                pragma.result = SETTLED[pragma.name.lower()]
                return True
        if op == apsw.SQLITE_FCNTL_MMAP_SIZE:
            c_int64.from_address(pointer).value = 0
            return True
        return False

    def commit(self) -> None:
        """Commits as one transaction of the space. Drops the written pages, whatever the outcome."""
        header = self._written[0][: VERSION.stop]
        page_bytes, _, pages = HEADER.unpack_from(header)
        size = pages * (page_bytes if page_bytes > 1 else 65536)
        if header[FORMATS] != NO_LOG:  # copied from a file with a write-ahead log, which SQLite must not look for here
            first = self._written[0]
            self._written[0] = first[: FORMATS.start] + NO_LOG + first[FORMATS.stop :]
            self._changed = True
        self._written[0] = _renumbered(self._written[0], -self._rollbacks)
        writes = _joined(self._written, size)
        self.forget()
        self._check_known()  # for changes that no statement announces, such as a backup into the database
        now_s, self._seen_s = monotonic(), -inf
        epoch, lvc = self._version
        run, space = self.space._worker.run, self.space._twin
        done: Written | RolledBack
        turn = secrets.token_hex(8) if self.unproven else None

        async def send() -> Written:
            written = await space.tx(writes, size=size, if_lvc=lvc, if_epoch=epoch, turn=turn)
            if sum(len(data) for _, data in writes) <= COMMIT_BYTES_MAX:  # now: the next writer may have the lease
                _COMMITS.append(Commit(space._key, (epoch, lvc), (written.epoch, written.lvc), size, writes))
            return written

        try:
            if len(writes) <= TX_RANGES_MAX and sum(len(data) for _, data in writes) <= TX_BYTES_MAX:
                done = run(send if self._lease is None else partial(self._lease.commit, send))
            else:
                done = run(lambda: rewrite(space, writes, size, epoch=epoch, lvc=lvc))
        except LastgoodError as error:
            if self.unproven and isinstance(error, Conflict | StaleEpoch | BadRequest):  # the last from older nodes
                raise not_committed(error) from error  # the statement is repeated with the lease
            self._refuse(error)
        self.unproven = False
        self._end_lease(committed=True)
        self._memory.knows(done.epoch, done.lvc)
        self._read_in = None
        commit = Commit(space._key, (epoch, lvc), (done.epoch, done.lvc), size, writes)
        self._apply(commit)
        self._version, self._header, self._seen_s = commit.after, header, now_s

    def forget(self) -> None:
        """Drops all writes that are not committed."""
        self._written, self.prepared = {}, False
        self._written_bytes = self._written_stop = self._piece_bytes = 0


def _counter(header: bytes) -> int:
    return int(HEADER.unpack_from(header)[1]) if header else 0


def _renumbered(start: bytes, by: int) -> bytes:
    """Returns the first bytes of a database with `by` added to the schema's number."""
    if not by or len(start) < SCHEMA.stop:
        return start
    number = (int.from_bytes(start[SCHEMA]) + by) % (1 << 32)
    return start[: SCHEMA.start] + number.to_bytes(4) + start[SCHEMA.stop :]


def _joined(written: dict[int, bytes], size: int) -> Sequence[tuple[int, bytes]]:
    """Joins neighbouring pieces, and drops those beyond the end. Returns all pieces unchanged if some overlap."""
    joined: list[tuple[int, list[bytes]]] = []
    stop = -1
    for offset in sorted(written):
        if offset >= size:
            break
        if offset < stop:
            return list(written.items())
        if offset > stop:
            joined.append((offset, []))
        joined[-1][1].append(written[offset])
        stop = offset + len(written[offset])
    return [(offset, b"".join(pieces)) for offset, pieces in joined]


# ------------------------------------------------------------------
# Write lease of a space. For the cluster's side see `cluster/service/writing/write_leases.py`.

AGAIN_S: Final = 0.25  # interval at which the client renews the lease


class WriteLease:
    """Write lease of one transaction. Any thread may use it. It ends with the commit of the transaction."""

    def __init__(self, space: SyncSpace) -> None:
        self._space: Space = space._twin
        self._worker = space._worker
        self._holder = secrets.token_hex(8)
        self._goes_on = True
        self._ended = False
        self._commit: asyncio.Task[Written] | None = None
        self.thread = threading.get_ident()  # looked up now, because gevent may patch it after this import

    def take(self, wait_s: float) -> Taken | None:
        """Waits for the lease. `taken` of the answer says whether it was granted; the rest describes the space.

        Returns None if there are no leases: the cluster does not support them, or this client may only read.
        """
        return self._worker.run(lambda: self._take(wait_s))

    async def _take(self, wait_s: float) -> Taken | None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            while self._goes_on:  # an interrupt may already have ended the lease
                waited_s = loop.time() - began_s
                left_s = min(max(0.0, wait_s - waited_s), WAIT_S_MAX)
                found: Taken = await self._say("waiting", wait_s=left_s, waited_s=waited_s)
                if found.taken:
                    loop.call_later(AGAIN_S, self._go_on)
                    return found
                if loop.time() - began_s >= wait_s:
                    self._end()
                    return found
            return None
        except (Forbidden, NotFound):
            self._goes_on = False
            return None
        except BaseException:
            self._end()
            raise

    async def commit(self, send: Callable[[], Coroutine[Any, Any, Written]]) -> Written:
        """Commits, and continues if the caller is interrupted. The lease is kept until then, or the next transaction
        would conflict."""
        if self._ended:  # an interrupt has already ended the lease
            raise asyncio.CancelledError
        self._commit = self._space.store.background.start(send())
        try:
            return await asyncio.shield(self._commit)
        finally:
            if self._commit.done():
                self._commit = None  # its error refers to this frame

    def _say(self, state: Any, **rest: float) -> asyncio.Future[Taken]:
        asked = requests.TakeTurn(space=self._space.name, holder=self._holder, state=state, **rest)
        return self._space.store.stream.ask(asked)

    def _go_on(self) -> None:
        if self._goes_on:
            asyncio.get_running_loop().call_later(AGAIN_S, self._go_on)
            self._tell("writing")

    def _tell(self, state: str) -> None:
        with suppress(RuntimeError):  # the client was closed
            self._say(state).add_done_callback(lambda told: told.cancelled() or told.exception())

    def _end(self) -> None:
        if self._commit is not None and not self._commit.done():
            self._commit.add_done_callback(lambda _: self._end())
            return
        self._goes_on, self._ended = False, True
        self._tell("ended")

    def end(self, *, committed: bool) -> None:
        if committed:
            self._goes_on = False
        else:
            with suppress(RuntimeError):
                self._worker.loop.call_soon_threadsafe(self._end)


# ------------------------------------------------------------------
# Errors for SQLite when the cluster refuses. The cluster's error is the cause of the exception.


# For each kind of error: the exception, its code, and the words in front of the text. The first match counts.

WENT_BACK: Final = "the database was rolled back after this transaction began: "
_Answers = tuple[tuple[Any, type[apsw.Error], int, str], ...]
# All of these make SQLite roll back the transaction. Only after an I/O error it may have been committed, as on a disk.
COMMIT: Final[_Answers] = (
    # Not the plain "busy" code, which would mean that the same COMMIT may succeed later.
    (Conflict, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, "another client has written since this transaction began: "),
    (RateLimited, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, ""),
    (StaleEpoch, apsw.ReadOnlyError, apsw.SQLITE_READONLY_DBMOVED, WENT_BACK),
    (Forbidden | Unauthorized, apsw.ReadOnlyError, apsw.SQLITE_READONLY, ""),
    (StorageFull | TooLarge | UpdateInProgress, apsw.FullError, apsw.SQLITE_FULL, ""),
    (BadRequest, apsw.SQLError, apsw.SQLITE_ERROR, ""),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR_FSYNC, ""),
)
READ: Final[_Answers] = (
    (OutsideWindow, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, "too much was written since this transaction began: "),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR_READ, ""),
)
OPEN: Final[_Answers] = (
    (NotFound, apsw.CantOpenError, apsw.SQLITE_CANTOPEN, ""),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR, ""),
)


def _answer(known: _Answers, error: LastgoodError) -> apsw.Error:
    _, kind, code, words = next(row for row in known if isinstance(error, row[0]))
    return _error(kind, code, f"{words}{error}")


def _error(kind: type[apsw.Error], code: int, text: str) -> apsw.Error:
    error = kind(text)
    error.extendedresult = code  # type: ignore[attr-defined]
    return error


not_committed, not_read, not_opened = partial(_answer, COMMIT), partial(_answer, READ), partial(_answer, OPEN)


# ------------------------------------------------------------------
# The files that SQLite opens, some of which are spaces.

_NUMBERS: Final = count(1)


class MemoryFile(PagesFile):
    """Journal in memory. SQLite needs it for rollbacks within a transaction; it is never needed after a crash."""

    xDeviceCharacteristics = LiveFile.xDeviceCharacteristics  # noqa: N815

    def __init__(self) -> None:
        self._bytes = bytearray()

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        return bytes(self._bytes[offset : offset + amount])

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        self._bytes.extend(bytes(max(0, offset - len(self._bytes))))
        self._bytes[offset : offset + len(data)] = data

    def xTruncate(self, size: int) -> None:  # noqa: N802
        del self._bytes[size:]

    def xFileSize(self) -> int:  # noqa: N802
        return len(self._bytes)


class SpaceVFS(apsw.VFS):
    """File system of one connection, which can attach other spaces by name, or as of a moment with
    `file:NAME?at=@good`."""

    _together = ""
    """Name of the common journal of a transaction over several databases.

    The garbage collector may empty this object before its connection rolls back. So `xDelete` and `xAccess` must then
    need no more than this default.
    """

    def __init__(self, store: SyncStore, *given: SyncSpace) -> None:
        self.name = f"lastgood-{next(_NUMBERS)}"
        self._store = store
        self._given = {space.name: space for space in given}
        self._databases: WeakSet[PagesFile] = WeakSet()
        self.patience = Patience()
        super().__init__(self.name, "")

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        kind = flags[0]
        if kind & apsw.SQLITE_OPEN_MAIN_DB:
            try:
                made = self._database(name, flags)
            except LastgoodError as error:
                raise not_opened(error) from error
            self._databases.add(made)
            return made
        if kind & apsw.SQLITE_OPEN_SUPER_JOURNAL:
            self._together = _text(name)
        if kind & (apsw.SQLITE_OPEN_SUPER_JOURNAL | apsw.SQLITE_OPEN_MAIN_JOURNAL):
            flags[1] = kind
            return MemoryFile()
        return super().xOpen(name, flags)

    def _database(self, name: apsw.URIFilename, flags: list[int]) -> PagesFile:
        at, space_name = name.uri_parameter("at"), name.filename()
        read_only = at is not None or bool(flags[0] & apsw.SQLITE_OPEN_READONLY)
        flags[1] = apsw.SQLITE_OPEN_READONLY if read_only else flags[0]
        space = self._given.get(space_name)
        if space is None:
            space = opened(self._store, space_name, create=bool(flags[0] & apsw.SQLITE_OPEN_CREATE))
        return LiveFile(space, self.patience) if at is None else _past(space, at)

    @property
    def live(self) -> list[LiveFile]:
        return [file for file in self._databases if isinstance(file, LiveFile)]

    def unproven(self) -> bool:
        """Tells whether the last statement has to be repeated, because it knew only an earlier version for sure."""
        found = [file for file in self.live if file.unproven]
        for file in found:
            file.unproven = file._undisturbed = False
        return bool(found)

    @property
    def several(self) -> bool:
        return len(self._databases) > 1

    def went_back(self) -> bool:
        """Tells whether one of the databases was rolled back since the last call."""
        return any(file.went_back() for file in self._databases)

    def xDelete(self, name: str, sync: bool) -> None:  # noqa: N802
        """Commits a transaction over several databases: SQLite does that by deleting their common journal. Only one
        space may have changes."""
        if name != self._together:
            return
        changed = [file for file in self.live if file.prepared]
        if len(changed) > 1:
            for file in changed:
                file.forget()
            names = " and ".join(sorted(file.space.name for file in changed))
            refused = BadRequest(f"a transaction can change only one space, but this one would change {names}")
            raise not_committed(refused) from refused
        for file in changed:
            file.commit()
        self._together = ""

    def xAccess(self, path: str, flags: int) -> bool:  # noqa: N802
        """Tells whether the common journal exists: then SQLite rolls back each database. A crash leaves no journals."""
        return path == self._together

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        return name


def opened(store: SyncStore, name: str, *, create: bool) -> SyncSpace:
    """Opens a space, and creates it only if it is missing: clients that may only read can't send a request to
    create."""
    try:
        return store.space(name)
    except NotFound:
        if not create:
            raise
        return store.space(name, create=True)


def _past(space: SyncSpace, at: str) -> PagesFile:
    """Opens the database as of a moment, for reading."""
    lvc, snapshot = None, None
    if at.startswith("lvc:"):
        lvc = int(at[4:])
    elif is_snapshot_text(moment_text(at)):
        snapshot = space.get_snapshot(at).id  # the label may be used again later
    else:
        then = space.moment(at)
        lvc, snapshot = (then.lvc, None) if then.snapshot is None else (None, then.snapshot)

    def fetch(offset: int, length: int) -> bytes:
        try:
            return space.read(offset, length, at_lvc=lvc, snapshot=snapshot)
        except LastgoodError as error:
            raise not_read(error) from error

    size = space.read_version(0, 1, at_lvc=lvc, snapshot=snapshot).size
    return PagesFile(fetch, size or 0)


def _text(name: Any) -> str:
    return name.filename() if isinstance(name, apsw.URIFilename) else str(name)
