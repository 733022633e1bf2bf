"""Retires old fences, so that rollbacks of ever new prefixes do not accumulate in the table of bulk operations.

A *fence* is a bulk operation that raises epochs (node/tables/bulk.py). It refuses the stale handles of the spaces that
have not caught up with it. Once all of them have, each holds the new epoch itself, and the fence can be pruned.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Final

from lastgood_server.node.log.levels import CHEAP_FENCE_RETIREMENT
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space_cache import SpaceMetadata
from lastgood_server.node.tables.bulk import BulkBook, BulkEnd

# Apply depends on these: a change needs a new feature level (node/log/levels.py).
RECENT_FENCES_MAX: Final = 64  # These are not retired, because most of their spaces will catch up or be deleted anyway.
EXAMINED_PER_RETIRED: Final = 8  # limits the work of an entry when many fences have to stay
PENDING_PER_SPACE_MAX: Final = 8  # Catching up with more would load the snapshots of idle spaces into memory.


def retire_old_fences(registry: Registry, fences_max: int, catch_up: Callable[[str], object]) -> Iterator[None]:
    """Retires up to `fences_max` old fences, yielding after each space. `catch_up` receives a space's name.

    Each costs at most as much as a snapshot that is taken immediately. A fence of more spaces therefore stays until a
    newer one supersedes it, or until enough of them have been deleted. A fence also stays while one of its spaces has
    many pending operations. So do the snapshots of a release, because its rollback needs them.
    """
    book = registry.bulk
    fences = list(book.fences.values())
    old_fences = fences[: max(0, len(fences) - RECENT_FENCES_MAX)]
    if not old_fences:
        return
    needed_seqs = book.needed_seqs(registry.level)
    retired_count = 0
    start = book.seq * EXAMINED_PER_RETIRED % len(old_fences)  # Successive entries examine all fences in turn.
    for fence in (old_fences[start:] + old_fences[:start])[: fences_max * EXAMINED_PER_RETIRED]:
        if retired_count == fences_max:
            return
        is_needed = fence.seq in needed_seqs
        if isinstance(fence, BulkEnd) and not is_needed and (yield from _is_cheap_to_retire(registry, fence)):
            for space in _lagging_spaces(registry, fence):
                if space is not None:
                    catch_up(space.name)
                yield None
            book.retire_fence(fence)
            retired_count += 1
        yield None


def _is_cheap_to_retire(registry: Registry, fence: BulkEnd) -> Generator[None, None, bool]:
    spaces_max = registry.limits.update_spaces_max
    if not 0 < len(fence.uids) <= spaces_max and registry.count(fence.prefix) > spaces_max:
        return False
    if registry.level >= CHEAP_FENCE_RETIREMENT:
        book = registry.bulk
        last_blocker = _if_lagging(registry.metadata_of(book.blocking_uids.get(fence.seq)), fence)
        if last_blocker is not None and _has_many_pending(book, last_blocker):
            return False
        for space in _lagging_spaces(registry, fence):
            if space is not None and _has_many_pending(book, space):
                book.blocking_uids[fence.seq] = space.uid
                return False
            yield None
    return True


def _has_many_pending(book: BulkBook, space: SpaceMetadata) -> bool:
    return len(book.pending_for(space)) > PENDING_PER_SPACE_MAX


def _lagging_spaces(registry: Registry, fence: BulkEnd) -> Iterator[SpaceMetadata | None]:
    """Yields each space that has not caught up with the fence, and None for each other space that it examines.

    Deleted spaces do not count, because a restore gives them a new epoch.
    """
    for uid in fence.uids or [registry.spaces.uids[name] for name in registry.names_from("", fence.prefix)]:
        yield _if_lagging(registry.metadata_of(uid), fence)


def _if_lagging(space: SpaceMetadata | None, fence: BulkEnd) -> SpaceMetadata | None:
    is_lagging = space is not None and space.gone is None and space.seen < fence.seq and fence.covers(space)
    return space if is_lagging else None
