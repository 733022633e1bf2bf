"""Applies every committed command once, in order, and a few at a time, so that heartbeats never wait for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.proposals import Proposals
from lastgood_server.cluster.consensus.seams import (
    ApplyJob,
)
from lastgood_server.node.log.commands import (
    BadCommand,
)
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.heap import HeapFull
from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation, invariant

# Errors of this node only. Other nodes may have applied and acknowledged the entry, so no node may skip it.
OWN_TROUBLE: Final = (BadCommand, FailStop, HeapFull, MemoryError, OSError)
REPLAYED: Final = "; it was committed before this start"


class ApplyQueue:
    """Applies committed entries to the machine. A long one runs as a job in slices; it counts as applied, and the next
    one begins, when the job is done."""

    def __init__(
        self, core: CoreState, membership: Membership, proposals: Proposals, on_lost: Callable[[Exception], None]
    ) -> None:
        self._core = core
        self._membership = membership
        self._proposals = proposals
        self._on_lost = on_lost
        self._job: tuple[int, int, ApplyJob] | None = None  # index, term, job
        self.paused = False  # a copied state is being installed: entries applied now would be missing in it
        self.halted_at = 0  # entry that this node failed to apply before its start; it does not try again
        self.replays_to = core.journal.log.committed  # an earlier run may have applied the entries up to here

    @property
    def job_running(self) -> bool:
        """True while the machine is between two versions. A job that waits for a repair has paused between two
        operations."""
        return self._job is not None and not self.job_waits

    @property
    def has_more(self) -> bool:
        """True if another tick at once is useful. For a job that waits for a repair the regular ticks are enough."""
        if self._job is not None:
            return not self.job_waits
        core = self._core
        may_go_on = core.engine.behind and not self.paused and not core.state_invalid
        return may_go_on and core.engine.applied < self._limit()

    def _limit(self) -> int:
        """Index of the last entry that may be applied."""
        commit = self._core.visible_commit()
        return min(commit, self.halted_at - 1) if self.halted_at else commit

    @property
    def job_waits(self) -> bool:
        """True if the running job has to wait until a page is repaired."""
        return self._job is not None and bool(getattr(self._job[2], "waiting", False))

    def run(self) -> None:
        """Applies one bounded slice: at most `apply_entries_max` entries, for about `apply_budget_s`."""
        core = self._core
        engine = core.engine
        ends_at = core.io.now() + core.settings.apply_budget_s
        if self._job is not None and not self._step_job():
            return
        following, limit = engine.applied + 1, self._limit()
        if following > limit or self.paused or core.state_invalid:
            return
        settings, log = core.settings, core.journal.log
        stop = min(limit + 1, following + settings.apply_entries_max)
        while following < stop:
            for command, index, term in log.entries(following, stop, core.apply_bytes):
                if index != following:
                    raise InvariantViolation("entries apply in order", index=index, following=following)
                self._apply(index, term, command)
                following += 1
                # Checked after every entry: one may have a thousand operations, and hundreds wait after a restart.
                # tests/unit/cluster/consensus/test_core.py::test_a_turn_that_applies_ends_in_time
                if self._job is not None or core.state_invalid or core.io.now() > ends_at:
                    return

    def _apply(self, index: int, term: int, command: bytes) -> None:
        core = self._core
        if len(command) == 1 or index <= core.machine.applied_index:
            # The engine's own entries, and those that the checkpoint covers.
            self._applied(index, term, None)
            return
        try:
            result = core.machine.apply(index, term, command)
        except (LocalCorruption, Corrupt) as error:
            self._lost(error)
            return
        except OWN_TROUBLE:
            raise
        except Exception as error:
            raise self._unappliable(index, error) from error
        if result is None:
            raise InvariantViolation("apply answers every command", index=index)
        if hasattr(result, "step"):
            self._job = (index, term, result)
            self._step_job()
        else:
            self._applied(index, term, result)

    def _step_job(self) -> bool:
        invariant(self._job is not None, "a job to step")
        index, term, job = self._job  # type: ignore[misc]
        try:
            result = job.step(self._core.settings.job_budget_ms)
        except (LocalCorruption, Corrupt) as error:
            self._lost(error)
            return False
        except OWN_TROUBLE:
            raise
        except Exception as error:
            raise self._unappliable(index, error) from error
        if result is None:
            return False
        self._job = None
        self._applied(index, term, result)
        return True

    def _unappliable(self, index: int, error: Exception) -> InvariantViolation:
        """Makes the error that halts the node at this entry. cluster/storage/skips.py reads this text, with the
        machine's note on what it was doing."""
        doing = "".join(f" ({note})" for note in getattr(error, "__notes__", ())[-1:])
        replayed = REPLAYED if index <= self.replays_to else ""
        return InvariantViolation(f"entry {index} can't be applied{doing}: {type(error).__name__}: {error}{replayed}")

    def _lost(self, error: Exception) -> None:
        """Copies another node's state, because this one's is damaged and an entry is half applied."""
        self._job = None
        self._on_lost(error)

    def _applied(self, index: int, term: int, result: Any) -> None:
        core = self._core
        core.engine.applied = index
        self._membership.on_applied(index)
        self._proposals.complete(index, term, result)

    def jumped(self) -> None:
        """Drops the running job after another state was installed."""
        self._job = None
