"""Replaces the content of many spaces atomically, as the last step of a selective rollback.

The leader computes the new content outside of apply, and states which version of each space it is based on
(cluster/service/rollback/plan.py). If any of the spaces has changed since then, the whole entry is refused. Otherwise
it records a bulk operation (node/tables/bulk.py), which is applied to each space later.

Generators work in *slices*: they yield None wherever the event loop may run other tasks. Replacements that do not fit
into the entry are *staged*: earlier entries carry them in parts.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from lastgood_server.node.log.commands import Replacement, ReplacePartsOp, ReplaceSpacesOp, is_undo_label
from lastgood_server.node.log.levels import DISTINCT_UNDOS
from lastgood_server.node.log.results import Refusal, Result, SpacesRolledBack
from lastgood_server.node.rollback.catch_up import find_metadata
from lastgood_server.node.rollback.many_spaces import undo_label
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkReplace, BulkReplaceMembers, BulkReplacePart
from lastgood_server.node.writes.catalogue import Catalogue, check_reason, update_in_progress_refusal
from lastgood_server.node.writes.keys import KeyChanges

SPACES_PER_SLICE: Final = 64
REPLACEMENTS_PER_SLICE: Final = 256
_replacements_decoder: Final = msgspec.msgpack.Decoder(list[Replacement])


def find_outdated_uids(registry: Registry, bases: list[tuple[int, int]]) -> Iterator[list[int] | None]:
    """Finds the uids of the spaces that were deleted or have changed.

    `bases` contains each uid and its expected LVC.
    """
    changed_uids = []
    for count, (uid, lvc) in enumerate(bases, 1):
        if not _is_at_version(registry, uid, lvc):
            changed_uids.append(uid)
        if count % SPACES_PER_SLICE == 0:
            yield None
    yield changed_uids


def _is_at_version(registry: Registry, uid: int, lvc: int) -> bool:
    """Returns whether the space exists and is still at version `lvc`."""
    if registry.spaces.is_certainly_at(uid, lvc, registry.bulk.seq):
        return True  # the fast path, which nearly all spaces take
    space = find_metadata(registry, uid, snapshots=False)
    # `gone` describes the deletion of a space, and is None while the space exists.
    return space is not None and space.gone is None and space.lvc == lvc


def replace_spaces(
    registry: Registry, catalogue: Catalogue, keys: KeyChanges, request: ReplaceSpacesOp
) -> Iterator[Result | None]:
    """Replaces the content of all spaces, or of none.

    A refusal keeps the staged replacements for the leader's retry.
    """
    staged_or_refusal = check_reason(request.reason) or registry.stages.collect(
        request.stage or "", request.stage_parts
    )
    if isinstance(staged_or_refusal, Refusal):
        yield staged_or_refusal
        return
    yield None
    staged_replacements = (
        _replacements_decoder.decode(b"".join(part for _, part in staged_or_refusal)) if staged_or_refusal else []
    )
    replacement_by_uid = {replacement.uid: replacement for replacement in [*staged_replacements, *request.spaces]}
    for uid in request.without:  # staged replacements that the leader has withdrawn
        replacement_by_uid.pop(uid, None)

    undone_write_count = 0
    for count, replacement in enumerate(replacement_by_uid.values(), 1):
        if not _is_at_version(registry, replacement.uid, replacement.base_lvc):
            space = registry.by_uid.get(replacement.uid)
            subject = f"a space (uid {replacement.uid})" if space is None else f"space {space.name!r}"
            # The code `rate_limited` indicates that a retry may succeed.
            yield Refusal("rate_limited", f"{subject} was changed while this was prepared: try it again")
            return
        if registry.updates.open and (update_id := registry.update_over(registry.by_uid[replacement.uid])):
            yield update_in_progress_refusal(update_id, f"space {registry.by_uid[replacement.uid].name!r}")
            return
        undone_write_count += replacement.undone or 0
        if count % SPACES_PER_SLICE == 0:
            yield None
    if not replacement_by_uid:
        yield Refusal("bad_request", "no space is named")
        return

    make_operation: Callable[..., BulkReplace] = BulkReplace
    if isinstance(request, ReplacePartsOp):
        is_by_condition = not request.everywhere and not is_undo_label(request.to)
        operation_type = BulkReplaceMembers if is_by_condition and registry.level >= DISTINCT_UNDOS else BulkReplacePart
        make_operation = partial(operation_type, path=request.only or "", in_all_members=request.everywhere)
        if request.steps:  # key-value changes that are committed together with the rollback
            for key_outcome in keys.run(request.steps, request.reason):
                if isinstance(key_outcome, Refusal):
                    yield key_outcome
                    return
                yield None

    # All checks have passed.
    registry.stages.drop(request.stage or "")
    label = undo_label(catalogue, request.ident)
    uids = tuple(sorted(replacement_by_uid))
    catalogue.add_bulk_snapshot(request.prefix or "", (), reason="rollback", label=label, uids=uids)
    registry.epoch_counter += 1  # allocates the new epoch of the spaces, which the operation stores as `fence`
    operation = make_operation(
        prefix=request.prefix or "",
        uids=uids,
        fence=registry.epoch_counter,
        reason=request.reason,
        **catalogue.next_bulk_fields(),
    )
    registry.add_bulk_operation(operation)
    replacements = iter(replacement_by_uid.values())
    while batch := list(islice(replacements, REPLACEMENTS_PER_SLICE)):
        registry.bulk.add_replacements(operation, batch)
        yield None

    entry = catalogue.moment  # the log entry that is being applied
    response = SpacesRolledBack(
        index=entry.index,
        prefix=request.prefix,
        to=request.to,
        changed=len(replacement_by_uid),
        writes=undone_write_count,
        made=0,  # the number of newer spaces that were deleted
        restored=0,
        undo=label,
        epoch=operation.fence,
    )
    event_body = {
        field: getattr(response, field) for field in ("prefix", "to", "changed", "writes", "made", "restored", "undo")
    }
    event_body |= {"epoch": response.epoch, "reason": request.reason, "only": request.only}
    registry.events.add(entry.index, "spaces.rolled_back", "", entry.wall_ms, event_body)
    yield response
