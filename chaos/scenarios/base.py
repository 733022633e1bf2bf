"""Definition of a fault scenario: a coroutine that injects faults through a `FaultDrill` until its time is over."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from lastgood_server.chaos.clients.workload import WorkloadShape
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.machines.setup import Machines


@dataclass(frozen=True)
class Scenario:
    """A named fault experiment, with the node settings, the workload and the capabilities that it needs."""

    name: str
    description: str
    run: Callable[[FaultDrill], Awaitable[None]]
    settings: Mapping[str, Any] = field(default_factory=dict)
    shape: WorkloadShape = field(default_factory=WorkloadShape)
    # The longest acceptable time without an acknowledged write, or None if the faults can cause a loss of quorum.
    gap_s_max: float | None = 10.0
    injects_faults: bool = True  # if so, a run without any fault proves nothing and fails
    needs: frozenset[str] | None = None  # see capabilities.py; None means that it uses proxies and runs anywhere
    rolling: bool = False  # whether the history is checked in pieces during the run, rather than only at the end
    seconds: float = 20.0  # the default duration
    own_clients: bool = False  # whether it has its own clients and checks, and a cluster with TLS and tokens
    machines_class: type[Machines] = Machines  # used only if it has `needs`


# The writes are large enough that a node needs a snapshot transfer after a few seconds offline.
PADDED_WORKLOAD = WorkloadShape(pad_bytes=12_288, big_bytes=1_500_000)

# The limits are small enough that checkpoints and compaction happen every few seconds.
SMALL_SETTINGS: Mapping[str, Any] = {
    "journal_bytes_max": 4 << 20,
    "checkpoint_bytes": 1 << 20,
    "checkpoint_interval_ms": 2_000,
    "ballast_bytes": 1 << 20,
    "heap_step_bytes": 4 << 20,
}

# These settings are for disks of 512 MiB that can fill up instantly. The ballast (reserved disk space) must cover the
# entries in flight (two batches and one multi-part write of the workload) and a journal segment. The undo log is
# limited because a snapshot transfer stores the old, the received and the new undo windows simultaneously.
# See "Disk space" in docs/limits.md.
DISK_FAULT_SETTINGS: Mapping[str, Any] = {**SMALL_SETTINGS, "ballast_bytes": 8 << 20, "undo_bytes_total": 64 << 20}
