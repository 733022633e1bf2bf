"""Models the history of each space: the time, author and content of every version. It is a part of `truth.py`.

The model checks the responses to reads of history. A node may refuse such a read; `rooms.py` checks that it serves the
versions that it must retain.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lastgood_server.node.log.commands import Authored, LogOperation
from lastgood_server.node.machine import StateMachine

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth

# `truth.bad(rule, text)` records a violation. The 6 is the number of the invariant in docs/internals/architecture.md.
STATES_RULE: Final = "6 old states"
TIMES_RULE: Final = "6 old times"
AUTHORS_RULE: Final = "6 old authors"
SMALL_STATE_BYTES_MAX: Final = 4_096  # A read by time must be exact for states up to this size.
# Large states are sampled, so a read by time may return a state that was replaced this long before.
SAMPLING_LAG_MS_MAX: Final = 2_000


class Version(NamedTuple):
    at_ms: int
    program: str | None
    content: bytes


def parse_time_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


class PastTruth:
    """Records every version of every space.

    It requires equal wall clocks on all nodes, and does not model content that is copied from another space.
    """

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.versions: dict[int, list[Version]] = defaultdict(list)  # by uid and LVC
        self.wall_ms = 0  # the time of the newest log entry
        self._program: str | None = None  # the author of the current operation

    # ---------------------------------------------------------------- recording the log

    def begin(self, operation: LogOperation, wall_ms: int, machine: StateMachine) -> None:
        """Records the time and the author of the operation that is about to be modelled."""
        ident = getattr(operation, "ident", None)
        author = ident.author if isinstance(ident, Authored) else None
        if isinstance(author, int):
            author = machine.registry.authors.get(author)
        self.wall_ms = wall_ms
        self._program = None if author is None else author.program

    def created(self, space: SpaceTruth, source: SpaceTruth | None) -> None:
        """Records a new space. A fork inherits the history of its `source`."""
        if source is not None:
            self.versions[space.uid] = self.versions[source.uid][: space.lvc + 1]
        self._add_version(space, b"")

    def recalled(self, index: int, space: SpaceTruth, lvc: int, hidden_space: SpaceTruth) -> None:
        """Checks a rollback to an archived version, whose content the leader has first written to a hidden space."""
        if self.versions[hidden_space.uid][-1].content != self.versions[space.uid][lvc].content:
            self._truth.bad(STATES_RULE, f"entry {index}: {space.name} gets bytes that it did not have at lvc {lvc}")

    def wrote(self, space: SpaceTruth, writes: Iterable[tuple[int, Any]], size: int | None) -> None:
        """Records the version that a transaction has produced."""
        content = self.versions[space.uid][-1].content
        for offset, block in writes:
            content = content[:offset].ljust(offset, b"\0") + bytes(block) + content[offset + len(block) :]
        self._add_version(space, content if size is None else content[:size].ljust(size, b"\0"))

    def went_back(self, space: SpaceTruth, lvc: int) -> None:
        """Records the version that a rollback to `lvc` has produced."""
        self._add_version(space, self.versions[space.uid][lvc].content)

    def _add_version(self, space: SpaceTruth, content: bytes) -> None:
        if space.lvc == len(self.versions[space.uid]):  # Otherwise, only the epoch has changed.
            self.versions[space.uid].append(Version(self.wall_ms, self._program, content))

    def lvc_at(self, uid: int, at_ms: int) -> int:
        """Returns the version that was current at a time, or -1 if the space did not exist yet."""
        return sum(version.at_ms <= at_ms for version in self.versions[uid]) - 1

    def is_small(self, uid: int) -> bool:
        """Returns whether no version of the space has exceeded `SMALL_STATE_BYTES_MAX`."""
        return all(len(version.content) <= SMALL_STATE_BYTES_MAX for version in self.versions[uid])

    # ---------------------------------------------------------------- checking responses

    def check_state(self, node: str, space: SpaceTruth, lvc: int, read: Any) -> None:
        """Checks the response to a read of version `lvc`."""
        # The list is empty if that version has never existed.
        expected_contents = [version.content for version in self.versions[space.uid][lvc : lvc + 1]]
        if (read.uid, read.lvc) != (space.uid, lvc) or [read.data] != expected_contents:
            description = f"{len(read.data)} bytes of uid {read.uid} lvc {read.lvc}"
            self._truth.bad(STATES_RULE, f"{node} shows {description} that {space.name} did not have at lvc {lvc}")

    def check_time(self, node: str, space: SpaceTruth, at_ms: int, lvc: int) -> None:
        """Checks the version to which a node has resolved a time."""
        exact_lvc = self.lvc_at(space.uid, at_ms)
        oldest_allowed_lvc = (
            exact_lvc if self.is_small(space.uid) else self.lvc_at(space.uid, at_ms - SAMPLING_LAG_MS_MAX)
        )
        if not oldest_allowed_lvc <= lvc <= exact_lvc:
            self._truth.bad(
                TIMES_RULE, f"{node} takes lvc {lvc} for {space.name} at {at_ms} ms, it was lvc {exact_lvc}"
            )

    def check_listing(self, node: str, space: SpaceTruth, rows: list[dict[str, Any]]) -> None:
        """Checks the time, author and size of each version in a `listVersions` response."""
        for row in rows:
            version = self.versions[space.uid][row["lvc"]]
            actual = (parse_time_ms(row["at"]), row.get("program"), row["size"])
            expected = (version.at_ms, version.program, len(version.content))
            if actual != expected:
                self._truth.bad(
                    AUTHORS_RULE, f"{node} lists lvc {row['lvc']} of {space.name} as {actual}, it was {expected}"
                )

    def check_author_counts(self, node: str, space: SpaceTruth, lvcs: range, rows: list[dict[str, Any]]) -> None:
        """Checks the numbers of changes per author, which must include the changes that produced `lvcs`.

        A node may start counting at an earlier moment, and may report an author as unknown (None).
        """
        versions = self.versions[space.uid]
        reported_counts = {row["program"]: row["count"] for row in rows}
        expected_counts = Counter(versions[lvc].program for lvc in lvcs)
        unattributed_count = sum(
            max(0, count - reported_counts.get(program, 0)) for program, count in expected_counts.items() if program
        )
        if unattributed_count > reported_counts.get(None, 0):
            self._truth.bad(
                AUTHORS_RULE,
                f"{node} counts {reported_counts} for {lvcs} of {space.name}, there were {dict(expected_counts)}",
            )
        for row in rows:
            if not (row["program"] and row["first"] and row["last"]):
                continue
            first_ms = parse_time_ms(row["first"])
            last_ms = parse_time_ms(row["last"])
            true_count = sum(
                version.program == row["program"] and first_ms <= version.at_ms <= last_ms for version in versions[1:]
            )
            if row["count"] > true_count:
                self._truth.bad(AUTHORS_RULE, f"{node} counts {row} in {space.name}, there were {true_count}")
