"""Finds the spaces that an entry may have changed, for clients that wait for changes. Apply never depends on it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec import UNSET

from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    AbsenceOp,
    Audit,
    BulkSnapshotOp,
    Configure,
    ConfirmUpdateOp,
    DeleteSnapshotOp,
    ExtendUpdateOp,
    InitCluster,
    JointTx,
    KvOp,
    OpenDrawnSessionOp,
    OpenHeldUpdateOp,
    OpenSessionOp,
    OpenUpdateOp,
    PinSnapshotOp,
    PrepareSpacesOp,
    PurgeOp,
    RaiseLevel,
    RecallSpacesOp,
    SetPolicyOp,
    StagePart,
    TakeSnapshotsOp,
    Tick,
)
from lastgood_server.node.state.registry import Registry

QUIET: Final = frozenset(
    {
        AbsenceOp,
        Audit,
        BulkSnapshotOp,
        Configure,
        DeleteSnapshotOp,
        InitCluster,
        KvOp,
        OpenDrawnSessionOp,
        OpenSessionOp,
        PinSnapshotOp,
        PrepareSpacesOp,
        PurgeOp,
        RaiseLevel,
        RecallSpacesOp,
        SetPolicyOp,
        StagePart,
        TakeSnapshotsOp,
        Tick,
    }
)
"""They change no space's version."""
ENDS: Final = frozenset({ConfirmUpdateOp, AbortUpdateOp})
NAMES: Final = frozenset({OpenUpdateOp, OpenHeldUpdateOp, ExtendUpdateOp})


def touched(operations: Sequence[Any], registry: Registry) -> set[str] | None:
    """Returns names of spaces whose version or state may have changed; None if any may have."""
    names = set[str]()
    for operation in operations:
        kind = type(operation)
        if kind in QUIET:
            continue
        if kind in ENDS:
            info = registry.updates.find(operation.update)
            if info is None or not info.parts or info.prefix is not UNSET:  # there may be too many to name them
                return None
            names.update(part.space for part in info.parts)
        elif kind in NAMES:
            named = operation.spaces
            if named is None:
                return None
            names.update(named)
        elif kind is JointTx:
            names.update(part.space for part in operation.parts)
        elif isinstance(name := getattr(operation, "space", None), str):
            names.add(name)
        else:
            return None
    return names
