"""Questions about the cluster as its log has it: feature level, identity, time, and the outcomes of requests."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import WATCH_INDEX_JUMPS
from lastgood_server.node.log.results import EventRecord, Refusal, Replayed
from lastgood_server.node.reads.failures import failure_of, places_of
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.reads.scope import names_below
from lastgood_server.node.state.idempotency import KeyRow
from lastgood_server.node.tables.lineage import JUMP, recoveries


class ClusterReader(Reader):
    """All answers are as of the last applied entry."""

    @property
    def level(self) -> int:
        return self.registry.level

    @property
    def name(self) -> str | None:
        return self.registry.cluster_id

    @property
    def has_atomic_saves(self) -> bool:
        """Whether an atomic save has ever been committed."""
        return self.registry.has_atomic_saves

    def lineage_keys(self) -> list[str | None]:
        """Returns the keys of the clusters that this one was recovered from, oldest first, and then its own."""
        return [*(one.key for one in self.registry.lineage.ancestors), self.registry.cluster_key]

    def watch_index(self) -> int:
        """Returns the index of the present state. A recovered cluster uses the log indexes of lost entries again, so
        each recovery adds JUMP: then an index from before it is older than all known changes."""
        registry = self.registry
        jumps = recoveries(registry.counter) if registry.level >= WATCH_INDEX_JUMPS else 0
        return registry.applied_index + jumps * JUMP

    def time_ago(self, ago_ms: int, now_ms: int, wall_ms: int) -> int | None:
        """Returns what the leaders' clocks showed so long ago; None if they have shown that time twice."""
        return self.registry.jumps.ago(ago_ms, now_ms, wall_ms)

    @property
    def changes(self) -> int:
        """Changes of spaces since this state was loaded."""
        return self.registry.book.added

    @property
    def rare_events(self) -> Iterable[EventRecord]:
        """Kept events without those of snapshots, oldest first."""
        return self.registry.events.other_ring

    def name_slices(self, prefix: str) -> Iterator[list[str] | None]:
        """Finds the names of the spaces that begin with a prefix."""
        yield (yield from names_below(self.registry, prefix))

    # ------------------------------------------------------------ requests

    @property
    def stages(self) -> Collection[str]:
        """Large transactions that have parts in the log, and no commit yet."""
        return self.registry.stages.stages

    def outcome_of(self, ident: ops.Ident) -> Replayed | Refusal | None:
        """Returns what apply would answer to a retry; None if the request is new."""
        return self.registry.idempotency.peek(ident, self.registry.now_ms)

    def kept_under(self, idempotency_key: str) -> KeyRow | None:
        return self.registry.idempotency.keys.get(idempotency_key)

    def is_decided(self, operation: ops.LogOperation) -> bool:
        """Tells whether this is a retry, for which apply only repeats the outcome."""
        ident = getattr(operation, "ident", None)
        if isinstance(ident, ops.Authored | ops.WithCaller):
            ident = ident.ident
        return ident is not None and self.outcome_of(ident) is not None

    def places_of(self, operation: ops.LogOperation) -> int:
        """Returns the most bulk operations that the operation needs."""
        return places_of(self.registry, operation)

    def failure_of(self, operation: ops.LogOperation, now_ms: int, under_way: int = 0) -> str | None:
        """Names the request if apply may fail on it: see node/reads/failures.py."""
        return failure_of(self.registry, operation, now_ms, under_way)
