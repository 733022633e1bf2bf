"""Reconstructs an earlier version of one page, for a member whose own copy is corrupt or lost.

It uses this node's snapshots and before-images. The result may be wrong, so the receiver must verify its digest.

`page >> 8` is the number of a page's leaf in the page table, and `page & 255` is its index in that leaf.
"""

from collections.abc import Iterator
from typing import Final

from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.pages.page_table import Leaves
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import (
    ROLLBACK,
)

RECORDS_PER_SLICE: Final = 64


def page_content_candidates(registry: Registry, uid: int, page: int, version: int) -> Iterator[bytes | None]:
    """Yields candidates for the content of a page, the most likely first, and None where other work may run.

    Must run on the event loop that applies the log. The space may change during a yield, which does not invalidate the
    work so far.

    One version can have several candidates. If a transaction writes a page and then truncates it, the untruncated page
    is retained for undoing, and both copies have the version of that transaction.
    """
    space = registry.by_uid.get(uid)
    if space is None:
        return
    snapshot_leaves = [snapshot.leaves for snapshot in space.snapshots.values()]
    # The undo window retains the leaves that each rollback or truncation replaced, keyed by the LVC of that change.
    for leaves in (space.table.leaves, *snapshot_leaves, *space.window.retained.values()):
        page_version, content = _read_page(space.heap, leaves, page)
        if page_version == version and page >> 8 in leaves:
            yield bytes(content)
    if page >> 8 in space.table.leaves:
        yield from _undo_page(registry, space, page, version)


def _read_page(heap: Heap, leaves: Leaves, page: int) -> tuple[int, bytearray]:
    """Returns the page's version and bytes. An absent page has slot 0 and reads as zeros."""
    leaf = leaves.get(page >> 8)
    slot = leaf.slot_of[page & 255] if leaf is not None else 0
    start = slot * heap.page_size
    content = bytearray(heap.view[start : start + heap.page_size] if slot else heap.zeros)
    return leaf.version_of[page & 255] if leaf is not None else 0, content


def _undo_page(registry: Registry, space: SpaceState, page: int, version: int) -> Iterator[bytes | None]:
    """Applies undo records to a copy of one page until it has the requested version.

    Unlike `undo_record`, this neither verifies checksums nor allocates slots.
    """
    page_size = space.page_size
    page_start = page * page_size
    page_version, content = _read_page(space.heap, space.table.leaves, page)
    lvc = space.lvc
    while page_version != version:
        # The space or its oldest undo records may have been removed during a yield. While the space is registered,
        # `window` is the same object as `space.window`.
        window = registry.undo_index.windows.get(space.uid)
        if registry.by_uid.get(space.uid) is not space or window is None or lvc < max(window.first_lvc, version):
            return
        record = registry.undo_index.read(window, lvc)
        retained_leaves = space.window.retained.get(lvc)
        if retained_leaves is not None and (record.head.kind == ROLLBACK or page >> 8 in retained_leaves):
            page_version, content = _read_page(space.heap, retained_leaves, page)
        for image in reversed(record.ranges):
            start = max(image.offset, page_start)
            stop = min(image.offset + image.length, page_start + page_size)
            if start < stop:
                before = image.before[start - image.offset : stop - image.offset]
                content[start - page_start : stop - page_start] = bytes(before).ljust(stop - start, b"\0")
        for written_page, previous_version, _, was_present in record.pages:
            if written_page == page:
                page_version = previous_version
                if not was_present:
                    content = bytearray(page_size)
        lvc -= 1
        if lvc % RECORDS_PER_SLICE == 0:
            yield None
    yield bytes(content)
