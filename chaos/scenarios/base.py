"""Definition of a fault scenario: a coroutine that injects faults into an `ArenaDrill` until its time is over."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from lastgood_server.chaos.clients.workload import Shape
from lastgood_server.chaos.drill import ArenaDrill


@dataclass(frozen=True)
class Scenario:
    """`settings` go to every node. `gap_s_max`: how long no write at all may be acknowledged while the faults go on,
    None when the scenario takes the majority away."""

    name: str
    about: str
    run: Callable[[ArenaDrill], Awaitable[None]]
    settings: Mapping[str, Any] = field(default_factory=dict)
    shape: Shape = field(default_factory=Shape)
    gap_s_max: float | None = 10.0
    hurts: bool = True  # a run in which no fault happened proves nothing
    needs: frozenset[str] | None = None  # capabilities (chaos/capabilities.py); None: runs on proxies, anywhere
    rolling: bool = False  # the scenario cuts the history at quiet points, and it is judged piece by piece
    seconds: float = 20.0  # default duration
    own_clients: bool = False  # the scenario has its own clients and verdict, and a cluster with TLS and tokens


# Writes so large that journals roll over and a node that was away for some seconds has to install.
PADDED = Shape(pad_bytes=12_288, big_bytes=1_500_000)

# Small enough that checkpoints and compaction happen every few seconds.
SMALL: Mapping[str, Any] = {
    "journal_bytes_max": 4 << 20,
    "checkpoint_bytes": 1 << 20,
    "checkpoint_interval_ms": 2_000,
    "ballast_bytes": 1 << 20,
    "heap_step_bytes": 4 << 20,
}

# Where a disk fills up from one moment to the next, the ballast has to cover the entries that are on their way: two
# batches and one write in parts, as the workload makes them, and a segment of the journal. And an install holds the old
# undo windows, what came and the new ones at once: docs/limits.md, "Disk space", for disks of 512 MiB.
ON_DISKS: Mapping[str, Any] = {**SMALL, "ballast_bytes": 8 << 20, "undo_bytes_total": 64 << 20}
