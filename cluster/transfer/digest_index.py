"""Searches arrays of page digests, so that a node can find a page regardless of the space that contains it."""

from typing import Final

import numpy as np

from lastgood_server.node.pages.heap import U8Array, U32Array

NO_SLOT: Final = 0  # the heap never uses this slot


def _split_halves(digests: U8Array) -> tuple[np.ndarray, np.ndarray]:
    """Splits digests into two columns of 64-bit numbers: sorting these is many times faster than sorting bytes."""
    halves = np.ascontiguousarray(digests).reshape(-1, 16).view(np.uint64)
    return halves[:, 0], halves[:, 1]


class DigestIndex:
    """Maps digests to the slots (page positions) of one heap. It is built from arrays and queried with arrays."""

    def __init__(self, digests: U8Array, slots: U32Array) -> None:
        first_halves, second_halves = _split_halves(digests)
        order = np.argsort(first_halves, kind="stable")
        sorted_halves = first_halves[order]
        # Ties are rare, and sorting by both halves takes three times as long.
        if len(order) > 1 and (sorted_halves[1:] == sorted_halves[:-1]).any():
            order = np.lexsort((second_halves, first_halves))
        self._first_halves = first_halves[order]
        self._second_halves = second_halves[order]
        self._slots = slots[order]

    def find(self, digests: U8Array) -> U32Array:
        """Returns the slot of each digest, or NO_SLOT where the index does not contain it."""
        slots = np.zeros(len(digests), np.uint32)
        if len(self._first_halves) == 0 or len(digests) == 0:
            return slots
        first_halves, second_halves = _split_halves(digests)
        positions = np.searchsorted(self._first_halves, first_halves)
        positions[positions == len(self._first_halves)] = 0
        first_half_matches = self._first_halves[positions] == first_halves
        matches = first_half_matches & (self._second_halves[positions] == second_halves)
        slots[matches] = self._slots[positions[matches]]
        # Different digests share a first half only if they were crafted to, but even then they must not be confused.
        for row in np.flatnonzero(first_half_matches & ~matches).tolist():
            position = int(positions[row])
            while position < len(self._first_halves) and self._first_halves[position] == first_halves[row]:
                if self._second_halves[position] == second_halves[row]:
                    slots[row] = self._slots[position]
                    break
                position += 1
        return slots


def first_occurrences(digests: U8Array) -> np.ndarray:
    """Returns the position of the first occurrence of each distinct digest, in ascending order."""
    first_halves, second_halves = _split_halves(digests)
    sorted_halves = np.sort(first_halves)
    if not (sorted_halves[1:] == sorted_halves[:-1]).any():  # This shortcut for the usual case is four times as fast.
        return np.arange(len(first_halves))
    order = np.lexsort((second_halves, first_halves))  # The sort is stable, so equal digests keep their order.
    is_first = np.ones(len(order), bool)
    current = order[1:]
    previous = order[:-1]
    first_half_differs = first_halves[current] != first_halves[previous]
    second_half_differs = second_halves[current] != second_halves[previous]
    is_first[1:] = first_half_differs | second_half_differs
    return np.sort(order[is_first])
