"""Turns requests into operations of the log, with their conditions, and results of the log or the state into answers.

The API has already checked types, forms and rules between members. Few checks are left here.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache, partial
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from blake3 import blake3
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lastgood import answers, requests
from lastgood.names import ago_of, is_label
from lastgood_server.cluster.answer import About, Answer, ProblemError, problem, rfc3339
from lastgood_server.cluster.service.reading import ranges
from lastgood_server.cluster.service.reading.keys import check_routes
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import RESTORED, UPDATE
from lastgood_server.node.log.results import (
    LABELLED_DEFAULT,
    JointDone,
    Refusal,
    SnapshotInfo,
    SpaceRecord,
    UpdateInfo,
    UpdatePartRecord,
)
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.space_lists import DeletedRecord, Glance
from lastgood_server.node.reads.versions import VersionReader

Made = TypeVar("Made", bound=msgspec.Struct)
_encode = msgspec.msgpack.Encoder().encode
RANGE_BYTES: Final = 16  # upper bound for what a range adds to a command besides its data
CONDITION_BYTES: Final = 18  # the same for the expected version of a page
_MARK: Final = b"\xc1" * 16  # in no text or number of msgpack
# Apply sees an older state only as the hidden space that the leader wrote it to, or as a snapshot of that space.
_OLDER_STATE: Final = re.compile(rf"\('{RESTORED}\w+', '\d+'\)|'{RESTORED}\w{{24}}'")


def identity(args: requests.Seated) -> ops.Ident | None:
    """Identifies a request in the idempotency table: a key with the request's digest, or a seq in a session. Returns
    None if the request has neither; a retry is then executed again."""
    if args.session is not None:
        return ops.Seat(args.session, args.seq or 0, args.ack or 0)
    if args.idempotency_key is not None:
        return ops.Key(args.idempotency_key, getattr(args, "made_from", None) or fingerprint(args))
    if type(args) is requests.PostTx and args.create and args.made_from:
        return put_key(args.made_from)
    return None


def put_key(digest: bytes) -> ops.Key:
    """Returns the idempotency key of a save with `create` and a unique `tx_id`. The digest covers that ID."""
    return ops.Key(ops.PUT_KEY + digest.hex(), digest)


def authored(args: requests.Seated) -> ops.RequestId | None:
    """`identity` together with the author, as a log entry stores them. Below feature level CHANGE_AUTHORS the author is
    only the name of the token."""
    if args.author is not UNSET:
        return ops.Authored(args.author, identity(args))
    by = getattr(args, "by", msgspec.UNSET)
    return identity(args) if by is msgspec.UNSET else ops.WithCaller(by, identity(args))


def fingerprint(args: requests.Seated) -> bytes:
    """Digest of a request, 16 bytes, without its key and its author. Two requests with the same key must have equal
    digests; otherwise they conflict.

    It is stored in the replicated state, so every release must compute the same.
    """
    members = {**_plain_values(args), "idempotency_key": None}
    for name in ("by", "author"):
        members.pop(name, None)
    data = members.get("data", b"")
    if len(data) < 1 << 16:
        return blake3(_encode((args.operation.id, members))).digest(16)
    # The same bytes, without a copy of the data, for which the encoder would hold the GIL.
    head = b"\xc6" + len(data).to_bytes(4, "big")
    before, _, after = _encode((args.operation.id, members | {"data": msgspec.Raw(_MARK)})).partition(_MARK)
    return blake3(before + head).update(data).update(after).digest(16)


def _plain_values(value: Any) -> Any:
    """Converts a request to plain values, with all members that have a default. A policy has only the members that the
    client has set.

    A member that a later release adds is UNSET by default, so that the digests of older requests stay the same.
    """
    if isinstance(value, list):
        return [_plain_values(one) for one in value]
    if not isinstance(value, msgspec.Struct) or isinstance(value, requests.Policy):
        return value
    names = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
    members = {shown: getattr(value, name) for shown, name in names}
    return {shown: _plain_values(member) for shown, member in members.items() if member is not msgspec.UNSET}


def live_etag(
    args: requests.PutData | requests.PostTx | requests.DeleteSpace, versions: VersionReader
) -> tuple[int, int, int] | None:
    """Returns the If-Match condition as (uid, epoch, lvc), which apply checks. Among several tags it prefers the one of
    the present state. Returns None without a condition, and for `*`, because the space must exist anyway."""
    text = args.if_match
    if text is None or text is UNSET or text == ranges.ANY:
        return None
    tags = ranges.parse_live(text)
    if not tags:
        raise ProblemError("precondition_failed", f"If-Match: {text!r} is not the ETag of a live state")
    present = versions.present(args.space) if len(tags) > 1 else None
    return present if present in tags else tags[0]


def operation_of(kind: type[Made], args: requests.Seated, **rest: Any) -> Made:
    """Makes the log's operation for a request: its author, all members with equal names, and `rest` for the others."""
    rest["ident"] = authored(args)
    for name in kind.__struct_fields__:
        if name not in rest and name in args.__struct_fields__:
            rest[name] = getattr(args, name)
    return kind(**rest)


def _owned(tx: ops.Tx, owner: int | UnsetType) -> ops.Tx:
    return tx if owner is UNSET else ops.OwnedTx(**msgspec.structs.asdict(tx), owner=owner)


def tx_of_put(args: requests.PutData, versions: VersionReader) -> ops.Tx:
    writes = [(args.offset, memoryview(args.data))]
    return _owned(ops.Tx(args.space, writes, authored(args), args.epoch, None, live_etag(args, versions)), args.owner)


def tx_of_post(args: requests.PostTx, versions: VersionReader) -> ops.Tx:
    condition = args.if_ or requests.If()
    writes = [(write.offset, memoryview(write.data)) for write in args.writes]
    epoch = args.epoch if condition.epoch is None else condition.epoch
    pages = None if condition.pages is None else {int(page): lvc for page, lvc in condition.pages.items()}
    etag = live_etag(args, versions)
    tx = ops.Tx(args.space, writes, authored(args), epoch, condition.lvc, etag, pages, args.size, args.tx_id)
    if args.create and not args.needs_space:
        note_crc = None if args.if_note_crc is UNSET else args.if_note_crc
        return ops.CreatingTx(
            tx.space, writes, tx.ident, size=tx.size, tx_id=tx.tx_id, if_empty=bool(args.if_empty), if_note_crc=note_crc
        )
    return _owned(tx, args.owner)


def overhead_bytes(tx: ops.Tx) -> int:
    return RANGE_BYTES * len(tx.writes) + CONDITION_BYTES * len(tx.pages or ())


def part_request(part: requests.TxPart) -> requests.PostTx:
    return requests.PostTx(**msgspec.structs.asdict(part))


def check_joint_size(parts: list[requests.TxPart]) -> int:
    """Returns the number of bytes that the parts write. Raises ProblemError if they exceed the limit."""
    total, limit = sum(len(write.data) for part in parts for write in part.writes), requests.ATOMIC_CHANGED_BYTES_MAX
    if total > limit:
        raise ProblemError("too_large", f"the atomic save changes {total} bytes (the limit is {limit})")
    return total


def policy_members(policy: requests.Policy) -> dict[str, float | int | None]:
    """Returns the settings that a request names, as the log has them: all are numbers."""
    return {name: int(one) if isinstance(one, bool) else one for name, one in msgspec.to_builtins(policy).items()}


def create_space(args: requests.PutSpace, source: dict[str, str] | None = None) -> ops.CreateSpaceOp:
    """Makes the operation that creates a space. `source`: replaces the snapshot that the request names."""
    if args.from_ is not None and source is None:
        source = {"from_space": args.from_.space, "from_snapshot": snapshot_ref(args.from_.snapshot)}
    return operation_of(
        ops.CreateSpaceOp,
        args,
        policy=None if args.policy is None else policy_members(args.policy),
        **(source or {}),
    )


def take_snapshots(args: requests.CreateSnapshot | requests.CreateSnapshots) -> ops.TakeSnapshotsOp:
    return operation_of(
        ops.TakeSnapshotsOp,
        args,
        spaces=[args.space] if isinstance(args, requests.CreateSnapshot) else args.spaces,
        ttl_ms=None if args.ttl_s is None else int(args.ttl_s * 1000),
        pin="default" if args.pin else None,
    )


def rollback(args: requests.PostRollback, moment: str | None = None) -> ops.RollbackOp:
    """Makes a rollback to a snapshot, or to before an update. `moment`: replaces the one that the request names."""
    if moment is None:
        moment = f"{UPDATE}{args.update}" if args.to is None else snapshot_ref(args.to)
    return rollback_op(ops.RollbackOp, args, snapshot=moment)


def rollback_op(kind: type[Made], args: requests.PostRollback | requests.PostAdopt, **target: Any) -> Made:
    """Makes the operation that turns a space into `target`, with the request's conditions."""
    condition = args.if_ or requests.RollbackIf()
    epoch = args.epoch if condition.epoch is None else condition.epoch
    return operation_of(kind, args, **target, epoch=epoch, if_lvc=condition.lvc)


def adopt_op(args: requests.PostRollback | requests.PostAdopt, owner: int | UnsetType, **source: Any) -> ops.AdoptOp:
    """Makes the operation that gives a space the content of another one."""
    return (
        rollback_op(ops.AdoptOp, args, **source)
        if owner is UNSET
        else rollback_op(ops.OwnedAdoptOp, args, **source, owner=owner)
    )


def open_update(args: requests.OpenUpdate | requests.OpenUpdates, *, with_holder: bool) -> ops.OpenUpdateOp:
    """Makes the operation that opens an update. `with_holder`: all members support holders; if not, the update has only
    its deadline."""
    rest: dict[str, Any] = {
        "spaces": [args.space] if isinstance(args, requests.OpenUpdate) else args.spaces,
        "deadline_ms": round(args.deadline_s * 1000),
    }
    holder = None if args.holder is msgspec.UNSET else args.holder
    keys = getattr(args, "keys", msgspec.UNSET) or None
    if not with_holder or (holder is None and keys is None):
        return operation_of(ops.OpenUpdateOp, args, **rest)
    record = None if holder is None else ops.HolderRecord(holder.id, round(holder.lost_s * 1000))
    return operation_of(ops.OpenHeldUpdateOp, args, holder=record, keys=keys, **rest)


def steps(asked: list[requests.KeyStep]) -> list[ops.KvStep]:
    """Converts changes of keys. Raises ProblemError for invalid values of routes."""
    check_routes(asked)
    return [ops.KvStep(step.verb, step.key, step.value, step.flags, step.index) for step in asked]


class Moment(NamedTuple):
    """A moment of a space as a user names it: a snapshot (id, `@label` or `update:LABEL`), an LVC, or a time. Without
    any of them: now.

    With both a label and a time, the time counts if the space never had a snapshot with that label.
    """

    snapshot: str | None = None
    lvc: int | None = None
    at_ms: int | None = None


_TIME: Final = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9]{2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]{1,9})?)?(?:[Zz]|[+ -][0-9]{2}:?[0-9]{2})"
)


def moment_of(text: str | None) -> Moment:
    """Parses `live`, `17`, `@good`, `lvc:1042`, `update:v2` or `2026-12-21T14:05:00+01:00`; or `LABEL=TIME`, which
    means the label if there is one, else the time. Raises ProblemError."""
    if text is None or text == "live":
        return Moment()
    if re.fullmatch(r"lvc:[0-9]{1,19}", text):
        return Moment(lvc=int(text[4:]))
    if text.startswith(UPDATE) and len(text) > len(UPDATE):
        return Moment(snapshot=text)
    label, named, time = text.rpartition("=")
    at_ms = _wall_ms(time)
    if at_ms is not None and (not named or is_label(label)):
        return Moment(snapshot=f"@{label}" if named else None, at_ms=at_ms)
    try:
        return Moment(snapshot=snapshot_ref(text))
    except ProblemError:
        known = "a time with its zone (2026-12-21T14:05:00Z), a snapshot ID, @label, lvc:N or update:LABEL"
        raise ProblemError("bad_request", f"{text!r} is not a valid moment; use {known}") from None


def is_snapshot(text: str) -> bool:
    """True if the text names a snapshot by its id or `@label`. Raises ProblemError if it names no moment."""
    return ago_of(text) is None and moment_of(text).snapshot == text and not text.startswith(UPDATE)


def _wall_ms(text: str) -> int | None:
    """Parses a time (RFC 3339, or as `date` and logs write it). In a query string its `+` may have become a space."""
    if not _TIME.fullmatch(text):
        return None
    try:
        at = datetime.fromisoformat(text[:11] + text[11:].replace(" ", "+").upper()).astimezone(UTC)
        return round(at.timestamp() * 1000)
    except (ValueError, OverflowError):  # the first and last hours of the calendar don't exist in some time zones
        return None


def snapshot_ref(ref: int | str) -> str:
    """Checks the name of a snapshot: an id from 1, or `@label`. Raises ProblemError for anything else."""
    text = str(ref)
    if re.fullmatch(r"[1-9][0-9]{0,18}", text):
        return text
    if text.startswith("@") and is_label(text[1:]):
        return text
    raise ProblemError("bad_request", f"{text!r} is neither a snapshot ID nor @label")


# ------------------------------------------------------------------
# Answers: refusals become problems, and records become answers with members of the same names.

ROOTS_A_TICK: Final = 256  # digests of snapshots to ask for in one tick of the loop

A = TypeVar("A", bound=msgspec.Struct)
Found = TypeVar("Found")


def refusal(refused: Refusal) -> Answer:
    extra = refused.extra or {}
    code = "skipped" if "skipped" in extra else refused.code  # stored under a code that older releases know
    return problem(code, _OLDER_STATE.sub("an older state", refused.detail), **extra)


def joint_answer(done: JointDone) -> Answer:
    saved = [
        answers.SaveResult(name, etag=ranges.live_etag(uid, epoch, lvc), lvc=lvc, epoch=epoch)
        for name, uid, epoch, lvc in done.versions
    ]
    return Answer(200, answers.StatesSaved(tx_id=done.tx_id, saved=saved))


def unwrap(found: Found | Refusal) -> Found:
    """Returns `found`. Raises ProblemError if it is a refusal."""
    if isinstance(found, Refusal):
        raise ProblemError.of(refusal(found))
    return found


def about_of(machine: StateMachine, version: Any) -> About:
    """Version of a space for the answer's headers. `version`: anything with `lvc` and `epoch`."""
    return About(version.lvc, version.epoch, machine.applied_index)


def about_space(machine: StateMachine, name: str | None) -> About | None:
    """Present version of a space; None if no name is given, or it was just deleted."""
    info = None if name is None else machine.space(name)
    return None if info is None or isinstance(info, Refusal) else about_of(machine, info)


def answer_of(kind: type[A], record: msgspec.Struct, **rest: Any) -> A:
    """Makes an answer from a record: members with equal names get equal values, and times become text (`created_ms`
    gives `created`).

    `rest`: values that the record does not have, or has in another form.
    """
    values_of, places, times, missing = _plan(kind, type(record))
    values = list(values_of(record))
    for at in times:
        values[at] = rfc3339(values[at])
    for at, default in missing:
        values[at] = default
    for name, value in rest.items():
        values[places[name]] = value
    return kind(*values)


@cache
def _plan(kind: type[msgspec.Struct], record: type[msgspec.Struct]) -> tuple[Any, ...]:
    """Plans the conversion of a record into an answer. Returns a getter for the values, the place of each member, the
    places of times, and the members that the record lacks with their defaults.

    Computed once, because some answers have a thousand rows.
    """
    names, wanted = record.__struct_fields__, msgspec.structs.fields(kind)
    sources = [next((name for name in (one.name, f"{one.name}_ms") if name in names), None) for one in wanted]
    return (
        attrgetter(*(source or names[0] for source in sources)),
        {one.name: at for at, one in enumerate(wanted)},
        [at for at, one in enumerate(wanted) if sources[at] == f"{one.name}_ms"],
        [(at, one.default) for at, one in enumerate(wanted) if sources[at] is None],
    )


def space_answer(
    record: SpaceRecord, notice: str | UnsetType = UNSET, *, next_snapshot: answers.NextSnapshot | UnsetType = UNSET
) -> answers.SpaceInfo:
    policy = record.policy
    if policy.labelled is UNSET:  # in the first moments of a new cluster, or beside a node of an older release
        policy = replace(policy, labelled=LABELLED_DEFAULT)
    return answer_of(
        answers.SpaceInfo,
        record,
        policy=answer_of(answers.PolicyState, policy, conditional=bool(policy.conditional)),
        notice=notice,
        owner=record.owner or None,
        next_snapshot=next_snapshot,
    )


def listed_answer(one: Glance) -> answers.ListedSpace:
    return answer_of(
        answers.ListedSpace, one.record, changed=None if one.changed_ms is None else rfc3339(one.changed_ms)
    )


def deleted_answer(one: DeletedRecord) -> answers.DeletedSpace:
    deleted, until = rfc3339(one.deleted_ms) or "", rfc3339(one.until_ms) or ""
    return answers.DeletedSpace(one.name, one.uid, one.size, deleted, until, one.update, one.covered_by, one.undo)


def part_answer(part: UpdatePartRecord) -> answers.UpdatePart:
    back = part.rollback
    return answer_of(answers.UpdatePart, part, rollback=None if back is None else answer_of(answers.RolledBack, back))


def update_answer(info: UpdateInfo, space: str | None) -> answers.Update:
    """Makes the answer about an update. `space`: the one that was asked for; None if the whole update was."""
    parts = [part_answer(part) for part in info.parts]
    shown = [part for part in parts if space in (None, part.space)]
    only = shown[0] if len(shown) == 1 else None
    holder = info.holder
    return answer_of(
        answers.Update,
        info,
        spaces=parts,
        count=info.spaces,
        space=only and only.space,
        snapshot=only and only.snapshot,
        rollback=only and only.rollback,
        holder=None if isinstance(holder, UnsetType) else answers.UpdateHolder(holder.id, holder.lost_ms / 1000),
        keys=None if isinstance(info.keys, UnsetType) else info.keys.prefix,
    )


def with_roots(
    machine: StateMachine, infos: list[SnapshotInfo], done: Callable[[list[answers.Snapshot]], None]
) -> None:
    """Calls `done(snapshots)`, maybe at once, when this node knows the root (digest) of each. The root of a snapshot
    that was deleted meanwhile is None."""
    found: dict[int, answers.Snapshot] = {}
    missing = len(infos) + 1  # one more until all roots were asked for

    def known(place: int | None, root: bytes | None) -> None:
        nonlocal missing
        if place is not None:
            found[place] = answer_of(answers.Snapshot, infos[place], root=None if root is None else root.hex())
        missing -= 1
        if missing == 0:
            done([found[place] for place in range(len(infos))])

    def ask(start: int) -> None:
        """Asks for some roots in each tick of the loop, because there may be thousands."""
        for place, info in enumerate(infos[start : start + ROOTS_A_TICK], start):
            if not machine.on_root(info.uid, info.id, partial(known, place)):
                known(place, None)
        if start + ROOTS_A_TICK < len(infos):
            asyncio.get_running_loop().call_soon(ask, start + ROOTS_A_TICK)
        else:
            known(None, None)

    ask(0)
