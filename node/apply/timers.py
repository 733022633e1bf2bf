"""Fires timers and expires idle sessions and idempotency keys as replicated time advances.

Thousands may be due simultaneously, after a pause or because they were created together, so the work is divided into
slices, between which the event loop may run other tasks. The deadlines of updates are handled by `Updater.expire`.
"""

import heapq
from collections.abc import Iterator
from typing import Final

from lastgood_server.node.state.registry import (
    DELETED_SPACE_TTL,
    PREPARED_ROLLBACK_TTL,
    SNAPSHOT_INTERVAL,
    SNAPSHOT_TTL,
    Registry,
)
from lastgood_server.node.writes.catalogue import Catalogue

EXPIRED_KEYS_PER_SLICE: Final = 64


def run_due_timers(registry: Registry, catalogue: Catalogue) -> Iterator[None]:
    """Runs everything that is due at `registry.now_ms`, yielding between slices."""
    now_ms = registry.now_ms
    # A timer is stale if its subject no longer needs it.
    if registry.has_stale_timers:
        yield from registry.drop_stale_timers()
    while registry.timers and registry.timers[0][0] <= now_ms:
        # The subject is a space's uid, a bulk operation's number or a stage's name, depending on the kind.
        due_ms, kind, subject, snapshot_id = heapq.heappop(registry.timers)
        if kind == SNAPSHOT_TTL:
            catalogue.expire_snapshot(int(subject), snapshot_id)
        elif kind == SNAPSHOT_INTERVAL:
            space = registry.by_uid.get(int(subject))
            if space is not None:
                yield from space.table.materialize_in_slices()  # Finishes work that a rollback has deferred.
            catalogue.take_interval_snapshot(int(subject), due_ms)
        elif kind == DELETED_SPACE_TTL:
            yield from catalogue.purge_if_expired(int(subject))
        elif kind == PREPARED_ROLLBACK_TTL:
            registry.bulk.expire(int(subject))
        else:  # STAGE_TTL
            next_due_ms = registry.stages.expire(str(subject), now_ms)
            if next_due_ms is not None:
                registry.set_timer(next_due_ms, kind, subject)
        yield
    while registry.idempotency.expire_session(now_ms):  # The leader proposes no tick for idle sessions.
        yield
    while registry.idempotency.expire_keys(now_ms, EXPIRED_KEYS_PER_SLICE):
        yield
