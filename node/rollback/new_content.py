"""Replaces the content of many spaces at once: the last step of a rollback of only what is bad.

The leader computes the new content outside of apply, and names the version of each space that it is based on
(cluster/service/rollback/plan.py). One entry decides for all: if any space has changed since, nothing happens.
Each space changes when the log next writes to it, or as pending work (node/tables/bulk.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from lastgood_server.node.log.commands import Replacement, ReplacePartsOp, ReplaceSpacesOp
from lastgood_server.node.log.results import Refusal, Result, SpacesRolledBack
from lastgood_server.node.rollback.catch_up import brief
from lastgood_server.node.rollback.many_spaces import undo_label
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkReplace, BulkReplacePart
from lastgood_server.node.writes.catalogue import Catalogue, check_reason, in_progress
from lastgood_server.node.writes.keys import KeyChanges

LOOKED_AT_A_SLICE: Final = 64
STORED_A_SLICE: Final = 256
_rows: Final = msgspec.msgpack.Decoder(list[Replacement])


def moved(registry: Registry, bases: list[tuple[int, int]]) -> Iterator[list[int] | None]:
    """Returns uids of those of these spaces that were deleted or are no longer at that LVC."""
    found = []
    for number, (uid, lvc) in enumerate(bases, 1):
        if not _is_at(registry, uid, lvc):
            found.append(uid)
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    yield found


def _is_at(registry: Registry, uid: int, lvc: int) -> bool:
    """Tells whether the space exists and is still at that LVC."""
    if registry.spaces.is_plainly_at(uid, lvc, registry.bulk.seq):
        return True  # of ten thousand, nearly all
    now = brief(registry, uid, snapshots=False)
    return now is not None and now.gone is None and now.lvc == lvc


def replace_spaces(
    registry: Registry, catalogue: Catalogue, keys: KeyChanges, asked: ReplaceSpacesOp
) -> Iterator[Result | None]:
    """Replaces the content of all spaces, or refuses. After a refusal the staged replacements stay, because the leader
    tries again."""
    staged = check_reason(asked.reason) or registry.stages.collect(asked.stage or "", asked.stage_parts)
    if isinstance(staged, Refusal):
        yield staged
        return
    yield None
    earlier = _rows.decode(b"".join(part for _, part in staged)) if staged else []
    found = {one.uid: one for one in [*earlier, *asked.spaces]}
    for uid in asked.without:
        found.pop(uid, None)
    writes = 0
    for number, one in enumerate(found.values(), 1):
        if not _is_at(registry, one.uid, one.base):
            space = registry.by_uid.get(one.uid)
            name = f"a space (uid {one.uid})" if space is None else f"space {space.name!r}"
            yield Refusal("rate_limited", f"{name} was changed while this was prepared: try it again")
            return
        if registry.updates.open and (update := registry.update_over(registry.by_uid[one.uid])):
            yield in_progress(update, f"space {registry.by_uid[one.uid].name!r}")
            return
        writes += one.undone or 0
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    if not found:
        yield Refusal("bad_request", "no space is named")
        return
    kind: Callable[..., BulkReplace] = BulkReplace
    if isinstance(asked, ReplacePartsOp):
        kind = partial(BulkReplacePart, only=asked.only or "", everywhere=asked.everywhere)
        for outcome in keys.run(asked.steps, asked.reason) if asked.steps else ():
            yield outcome if isinstance(outcome, Refusal) else None
            if isinstance(outcome, Refusal):
                return
    registry.stages.drop(asked.stage or "")
    undo, uids = undo_label(catalogue, asked.ident), tuple(sorted(found))
    catalogue.add_bulk_snapshot(asked.prefix or "", (), reason="rollback", label=undo, uids=uids)
    registry.counter += 1
    operation = kind(
        prefix=asked.prefix or "", uids=uids, fence=registry.counter, reason=asked.reason, **catalogue.placed()
    )
    registry.add_bulk(operation)
    replacements = iter(found.values())
    while some := list(islice(replacements, STORED_A_SLICE)):
        registry.bulk.replace(operation, some)
        yield None
    moment = catalogue.moment
    done = SpacesRolledBack(
        index=moment.index, prefix=asked.prefix, to=asked.to, changed=len(found), writes=writes, made=0, restored=0,
        undo=undo, epoch=operation.fence,
    )  # fmt: skip
    body = {name: getattr(done, name) for name in ("prefix", "to", "changed", "writes", "made", "restored", "undo")}
    body |= {"epoch": done.epoch, "reason": asked.reason, "only": asked.only}
    registry.events.add(moment.index, "spaces.rolled_back", "", moment.wall_ms, body)
    yield done
