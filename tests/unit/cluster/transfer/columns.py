"""Entries of a leaf as arrays over all 256 positions, which tests can change and compare."""

from typing import NamedTuple

import numpy as np

from lastgood_server.cluster.transfer.leaf_entries import EMPTY, LeafEntries


class Columns(NamedTuple):
    present: np.ndarray
    versions: np.ndarray
    marks: np.ndarray
    digests: np.ndarray

    @classmethod
    def of(cls, entries: LeafEntries = EMPTY) -> Columns:
        kinds = (bool, "<u8", "<u4", (np.uint8, 16))
        return cls(*[np.frombuffer(column, kind).copy() for column, kind in zip(entries.padded(), kinds, strict=True)])

    def entries(self) -> LeafEntries:
        return LeafEntries(*[column.tobytes() for column in self])
