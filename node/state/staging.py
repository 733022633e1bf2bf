"""Holds the parts of transactions that are too large for a single log entry.

The parts are staged under a common name, in any order, and have no effect until the transaction collects them. A stage
remains until it is dropped, or until it expires because no further part has arrived.
"""

from collections.abc import Sequence
from typing import Final

from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.state.image import StageImage
from lastgood_server.node.tables.rows import Rows

Writes = list[tuple[int, memoryview]]  # (offset in the space, data)

WRITE_OVERHEAD_BYTES: Final = 64  # counted for each staged write, in addition to its data


def _staged_bytes(writes: Sequence[tuple[int, bytes | memoryview]]) -> int:
    return sum(len(block) for _, block in writes) + WRITE_OVERHEAD_BYTES * len(writes)


class StagedParts:
    """The parts of one staged transaction. They expire at the replicated time `due_ms`, which each new part extends."""

    __slots__ = ("due_ms", "nbytes", "parts")

    def __init__(self) -> None:
        # Part number -> writes as (offset, data). The lists must not be modified, because checkpoints refer to them.
        self.parts: dict[int, list[tuple[int, bytes]]] = {}
        self.nbytes = 0
        self.due_ms = 0


class StagingArea:
    """Stores all staged transactions by name, and limits their total size."""

    def __init__(self, limits: StateLimits) -> None:
        self.limits = limits
        self.stages: dict[str, StagedParts] = {}
        self.nbytes = 0
        self.table = Rows[str, StageImage](self._image, self.stages.keys)

    def _image(self, name: str) -> StageImage | None:
        stage = self.stages.get(name)
        # The data is shared, because copying 64 MiB here would delay heartbeats.
        return None if stage is None else StageImage(stage.due_ms, dict(stage.parts))

    def add(self, name: str, part: int, writes: Writes, now_ms: int) -> Refusal | int:
        """Stores a part, replacing any previous one with the same number. Returns the stage's expiry time."""
        nbytes = _staged_bytes(writes)
        stage = self.stages.get(name)
        old_writes = stage.parts.get(part) if stage is not None else None
        old_bytes = _staged_bytes(old_writes) if old_writes is not None else 0
        if self.nbytes + nbytes - old_bytes > self.limits.stage_bytes_max:
            return Refusal("rate_limited", f"{self.nbytes} bytes are staged, at most {self.limits.stage_bytes_max}")
        if stage is None:
            stage = self.stages[name] = StagedParts()
        # The data is copied, because the views would keep the entire Raft entry in memory.
        stage.parts[part] = [(offset, bytes(block)) for offset, block in writes]
        stage.nbytes += nbytes - old_bytes
        self.nbytes += nbytes - old_bytes
        stage.due_ms = now_ms + self.limits.stage_ttl_ms
        self.table.changed.add(name)
        return stage.due_ms

    def collect(self, name: str, part_count: int) -> Writes | Refusal:
        """Returns the writes of the first `part_count` parts in order, or a refusal if a part is missing.

        The stage remains until `drop` is called.
        """
        stage = self.stages.get(name)
        stored_parts = stage.parts if stage is not None else {}
        # With N stored parts, one of the first N + 1 numbers is missing, so a huge `part_count` costs nothing.
        missing_part = next(
            (part for part in range(min(part_count, len(stored_parts) + 1)) if part not in stored_parts), None
        )
        if missing_part is not None:
            detail = (
                f"part {missing_part} of {part_count} staged under {name!r} went with a former leader; "
                "nothing was changed"
            )
            return Refusal("no_leader", detail)
        return [(offset, memoryview(block)) for part in range(part_count) for offset, block in stored_parts[part]]

    def restore(self, images: dict[str, StageImage]) -> None:
        """Loads the stages of a checkpoint."""
        for name, image in images.items():
            for part, writes in image.parts.items():
                self.add(name, part, [(offset, memoryview(block)) for offset, block in writes], now_ms=0)
            self.stages[name].due_ms = image.due_ms
        self.table.take_changed()  # Restored stages do not count as changes.

    def drop(self, name: str) -> None:
        stage = self.stages.pop(name, None)
        if stage is not None:
            self.nbytes -= stage.nbytes
            self.table.changed.add(name)

    def expire(self, name: str, now_ms: int) -> int | None:
        """Removes a stage if it has expired. Otherwise, returns the time at which to check it again."""
        stage = self.stages.get(name)
        if stage is None:
            return None
        if stage.due_ms > now_ms:
            return stage.due_ms
        self.drop(name)
        return None
