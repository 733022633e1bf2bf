"""A write pipeline over fake consensus, disks and event loop."""

from collections.abc import Callable
from typing import Any

from lastgood_server.cluster.service.writing.batcher import Batcher, BatchLimits, EntryTimestamper
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.node.log.results import Refusal


class Scripted:
    """Consensus that keeps what was proposed until the test ends it."""

    def __init__(self) -> None:
        self.proposed: list[tuple[bytes, Callable[[Any], None]]] = []

    def propose(self, command: bytes, done: Callable[[Any], None]) -> None:
        self.proposed.append((command, done))


class Room:
    full = False
    quorum_lacks_disk_space = False
    cannot_commit = False
    is_journal_hung = False

    def refusal(self, raw: bytes) -> Refusal:
        return Refusal("storage_full", "no room")

    def can_accept(self, raw: bytes) -> bool:
        return not self.full


class Ticks:
    """`call_soon` whose next tick the test runs."""

    def __init__(self) -> None:
        self.due: list[Callable[[], None]] = []

    def run(self) -> None:
        due, self.due = self.due, []
        for call in due:
            call()


def make(
    in_flight: int = 1, after_replies: Callable[[], None] = lambda: None
) -> tuple[WritePipeline, Scripted, Room, Ticks]:
    consensus, room, ticks = Scripted(), Room(), Ticks()
    pipeline = WritePipeline(
        batcher=Batcher(BatchLimits(1 << 20, 100, 1 << 20, 3, in_flight)),
        stamper=EntryTimestamper(lambda: 7.0),
        proposer=consensus,
        disks=room,
        wall_ms=lambda: 42,
        call_soon=lambda call: ticks.due.append(call),
        after_replies=after_replies,
    )
    return pipeline, consensus, room, ticks
