"""Model of the past: each version of each space with its time, author and bytes. Part of `truth.py`.

It judges what nodes tell of old moments. They may refuse one; `rooms.py` says which they must not refuse.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lastgood_server.node.log.commands import Authored, LogOperation
from lastgood_server.node.machine import StateMachine

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth

STATES: Final = "6 old states"
TIMES: Final = "6 old times"
AUTHORS: Final = "6 old authors"
SMALL_BYTES: Final = 4_096
SAMPLED_MS: Final = 2_000  # a time may mean a large state that had ended so long before


class Made(NamedTuple):
    at_ms: int
    program: str | None
    content: bytes


def ms_of(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


class PastTruth:
    """Needs the same wall clock on all nodes, and no adopted states."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.versions: dict[int, list[Made]] = defaultdict(list)  # by uid and LVC
        self.wall_ms = 0  # of the newest entry
        self._program: str | None = None  # of the present operation

    # ---------------------------------------------------------------- the log

    def begin(self, operation: LogOperation, wall_ms: int, machine: StateMachine) -> None:
        ident = getattr(operation, "ident", None)
        author = ident.author if isinstance(ident, Authored) else None
        author = machine.registry.authors.get(author) if isinstance(author, int) else author
        self.wall_ms, self._program = wall_ms, None if author is None else author.program

    def created(self, space: SpaceTruth, source: SpaceTruth | None) -> None:
        """`source`: of a fork."""
        if source is not None:
            self.versions[space.uid] = self.versions[source.uid][: space.lvc + 1]
        self._add(space, b"")

    def recalled(self, index: int, space: SpaceTruth, lvc: int, hidden: SpaceTruth) -> None:
        """A leader has written that version into a hidden space, and the space goes back to it."""
        if self.versions[hidden.uid][-1].content != self.versions[space.uid][lvc].content:
            self._truth.bad(STATES, f"entry {index}: {space.name} gets bytes that it did not have at lvc {lvc}")

    def wrote(self, space: SpaceTruth, writes: Iterable[tuple[int, Any]], size: int | None) -> None:
        content = self.versions[space.uid][-1].content
        for offset, block in writes:
            content = content[:offset].ljust(offset, b"\0") + bytes(block) + content[offset + len(block) :]
        self._add(space, content if size is None else content[:size].ljust(size, b"\0"))

    def went_back(self, space: SpaceTruth, lvc: int) -> None:
        self._add(space, self.versions[space.uid][lvc].content)

    def _add(self, space: SpaceTruth, content: bytes) -> None:
        if space.lvc == len(self.versions[space.uid]):  # else only its epoch has changed
            self.versions[space.uid].append(Made(self.wall_ms, self._program, content))

    def lvc_at(self, uid: int, at_ms: int) -> int:
        """Returns -1 for a time before the space was made."""
        return sum(made.at_ms <= at_ms for made in self.versions[uid]) - 1

    def is_small(self, uid: int) -> bool:
        """Tells whether all states of the space were."""
        return all(len(made.content) <= SMALL_BYTES for made in self.versions[uid])

    # ---------------------------------------------------------------- answers

    def state(self, node: str, space: SpaceTruth, lvc: int, read: Any) -> None:
        """Judges the answer to a read of that version."""
        made = self.versions[space.uid][lvc : lvc + 1]
        if (read.uid, read.lvc) != (space.uid, lvc) or [read.data] != [one.content for one in made]:
            shown = f"{len(read.data)} bytes of uid {read.uid} lvc {read.lvc}"
            self._truth.bad(STATES, f"{node} shows {shown} that {space.name} did not have at lvc {lvc}")

    def time(self, node: str, space: SpaceTruth, at_ms: int, lvc: int) -> None:
        """Judges the version that a node has taken for a time."""
        right = self.lvc_at(space.uid, at_ms)
        oldest = right if self.is_small(space.uid) else self.lvc_at(space.uid, at_ms - SAMPLED_MS)
        if not oldest <= lvc <= right:
            self._truth.bad(TIMES, f"{node} takes lvc {lvc} for {space.name} at {at_ms} ms, it was lvc {right}")

    def listed(self, node: str, space: SpaceTruth, rows: list[dict[str, Any]]) -> None:
        """Judges a list of versions."""
        for row in rows:
            made = self.versions[space.uid][row["lvc"]]
            told, right = (ms_of(row["at"]), row.get("program"), row["size"]), (*made[:2], len(made.content))
            if told != right:
                self._truth.bad(AUTHORS, f"{node} lists lvc {row['lvc']} of {space.name} as {told}, it was {right}")

    def counted(self, node: str, space: SpaceTruth, lvcs: range, by: list[dict[str, Any]]) -> None:
        """Judges counts by author, which have to include the changes that made these versions. They may begin at an
        earlier moment, and call authors unknown."""
        versions, told = self.versions[space.uid], {row["program"]: row["count"] for row in by}
        right = Counter(versions[lvc].program for lvc in lvcs)
        missing = sum(max(0, count - told.get(program, 0)) for program, count in right.items() if program)
        if missing > told.get(None, 0):
            self._truth.bad(AUTHORS, f"{node} counts {told} for {lvcs} of {space.name}, there were {dict(right)}")
        for row in (row for row in by if row["program"] and row["first"] and row["last"]):
            first_ms, last_ms = ms_of(row["first"]), ms_of(row["last"])
            own = sum(made.program == row["program"] and first_ms <= made.at_ms <= last_ms for made in versions[1:])
            if row["count"] > own:
                self._truth.bad(AUTHORS, f"{node} counts {row} in {space.name}, there were {own}")
