"""Finds the spaces, pages and versions that use a slot, in order to report its corruption and to request its page.

A *slot* is the place of one page in a heap file. There is no index from slots to pages, so the search scans the
*leaves* (blocks of 256 entries) of the page tables.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.state.registry import Registry

STEPS_PER_YIELD: Final = 256  # each space and each distinct leaf is one step


class PageReference(NamedTuple):
    """One use of a slot as a page of a space."""

    space: str
    uid: int  # the space's internal ID
    page: int
    version: int
    snapshot: int | None  # a snapshot ID, None for the live state, or 0 for an undo record


def find_references(registry: Registry, heap: Heap, slots: Iterable[int]) -> Iterator[tuple[int, PageReference] | None]:
    """Yields (slot, reference) for every use of one of `slots`, and None whenever the caller should yield to the loop.

    The state may change while the caller yields, so earlier results may be outdated.
    """
    target_slots = np.fromiter(slots, np.uint32)
    matches_by_leaf_id: dict[int, list[tuple[int, int, int]]] = {}  # page tables share leaves; each is scanned once
    scanned_leaves: list[Leaf] = []  # keeps the leaves alive while their ids are in use
    step_count = 0
    for uid in registry.by_uid:
        tables = registry.spaces.tables_referring_to(uid, heap, target_slots)
        space_name = registry.spaces.name_of(uid) if tables else ""
        for snapshot, leaves in tables:
            for leaf_number, leaf in list(leaves.items()):
                matches = matches_by_leaf_id.get(id(leaf))
                if matches is None:
                    matches = matches_by_leaf_id[id(leaf)] = _matching_entries(leaf, target_slots)
                    scanned_leaves.append(leaf)
                    step_count += 1
                    if step_count % STEPS_PER_YIELD == 0:
                        yield None
                for slot, position, version in matches:
                    page = leaf_number << 8 | position  # a leaf maps 256 pages
                    yield slot, PageReference(space_name, uid, page, version, snapshot)
        step_count += 1
        if step_count % STEPS_PER_YIELD == 0:
            yield None


def _matching_entries(leaf: Leaf, target_slots: np.ndarray) -> list[tuple[int, int, int]]:
    """Returns (slot, position in the leaf, version) for each page of a leaf that uses one of the slots."""
    is_match = np.isin(leaf.slots, target_slots) if len(target_slots) > 1 else leaf.slots == target_slots[0]
    positions = np.flatnonzero(is_match)
    return [(leaf.slot_of[position], position, leaf.version_of[position]) for position in positions.tolist()]
