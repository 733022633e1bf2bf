"""Model of rollbacks of many spaces, and of deleted spaces that can be restored. Part of `truth.py`.

It stores a moment as the LVC of each space that existed then. That alone determines which spaces a rollback must
restore, and to which state. The clients that request these operations are at the end of the file.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import UNSET

from lastgood.api.shares import hash_of
from lastgood_server.node.log.commands import RestoreSpaceOp, RollbackSpacesOp, TakeSnapshotsOp
from lastgood_server.node.log.levels import BULK_OPERATIONS, EXACT_BULK_UNDO, STABLE_BULK_LABELS
from lastgood_server.node.log.results import Refusal, SnapshotsDone, SpaceDone
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.tables.bulk import BulkEnd

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient
    from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth

RULE: Final = "6 many"
UPDATE: Final = "update:"
PREFIXES: Final = ("s", "s", "s", "s0", "s1", "")
LABELS: Final = ("good", "better")


class KnownMoment(NamedTuple):
    """All that was below a prefix, or a share of it: uid -> LVC. And others that are named in `spaces` only.

    `changes`, if a rollback left it: the spaces that it changed or deleted, and those that it brought back. To
    undo it changes no others.
    """

    prefix: str
    label: str
    spaces: dict[int, int]
    high: int = 1 << 32  # above the hashes of its share
    changes: tuple[frozenset[int], frozenset[int]] | None = None


class ManyTruth:
    """Moments of many spaces, and which spaces can come back."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.moments: list[KnownMoment] = []
        self.gone: list[SpaceTruth] = []  # the one that was deleted last is the last
        self.done: dict[str, str] = {}  # reason of each rollback -> label of the state before it

    def _bad(self, index: int, text: str) -> None:
        self._truth.bad(RULE, f"entry {index}: {text}")

    def below(self, prefix: str, low: int = 0, high: int = 1 << 32) -> list[SpaceTruth]:
        """Living spaces by name, those with a hash from `low` to below `high`."""
        names = sorted(name for name in self._truth.living if name.startswith(prefix))
        return [self._truth.living[name] for name in names if low <= hash_of(name) < high]

    # ---------------------------------------------------------------- deleted spaces

    def set_aside(self, space: SpaceTruth) -> None:
        """It is deleted."""
        space.away = True
        del self._truth.living[space.name]
        if self._truth.level >= BULK_OPERATIONS:
            self.gone.append(space)

    def purged(self) -> None:
        """Only what an open update may bring back is left."""
        self.gone = [space for space in self.gone if self._truth.updates.holds(space)]

    def made_again(self, index: int, outcome: SpaceDone) -> SpaceTruth:
        """A space that an open update holds is what its name leads to again, as it was: the caller empties it."""
        space = self._truth.spaces[outcome.info.uid]
        if space not in self.gone or not self._truth.updates.holds(space) or space.name in self._truth.living:
            self._bad(index, f"{outcome.info} was made of {space}")
            return space
        self.bring_back(space, outcome.info.epoch)
        self._truth.fence(index, space, space.lvc, outcome.info.epoch)
        space.before = space.before or max(space.snapshots, default=0)
        return space

    def bring_back(self, space: SpaceTruth, epoch: int) -> None:
        """In an epoch that never was, and before that perhaps in others."""
        self.gone.remove(space)
        self._truth.living[space.name] = space
        space.epochs[space.lvc].update(range(self._truth.epochs[space.name] + 1, epoch))

    def restored(self, index: int, asked: RestoreSpaceOp, outcome: Any) -> None:
        """The newest deleted one of that name is what it was, in an epoch that never was."""
        found = [space for space in self.gone if space.name == asked.space]
        free = asked.space not in self._truth.living
        if not isinstance(outcome, SpaceDone):
            if found and free and not self._truth.updates.holds(found[-1]):
                self._bad(index, f"{asked.space} was not brought back: {outcome}")
            return
        if not found or not free or found[-1].uid != outcome.info.uid:
            self._bad(index, f"{outcome.info} was brought back; deleted are {[space.uid for space in found]}")
            return
        self.bring_back(found[-1], outcome.info.epoch)
        self._truth.fence(index, found[-1], found[-1].lvc, outcome.info.epoch)

    # ---------------------------------------------------------------- moments

    def taken(self, index: int, asked: TakeSnapshotsOp, done: SnapshotsDone) -> None:
        """A cut is of all that was asked for."""
        truth = self._truth
        names = [space.name for space in self.below(asked.prefix or "")]
        if asked.spaces is not None:
            names = list(dict.fromkeys(asked.spaces))
        if [info.space for info in done.snapshots] != names if done.spaces is UNSET else done.spaces != len(names):
            self._bad(index, f"the cut is of {done.spaces or done.snapshots}, asked for {names}")
        truth.touch(names)
        if asked.prefix is not None and asked.label is not None and truth.level >= BULK_OPERATIONS:
            spaces = {truth.living[name].uid: truth.living[name].lvc for name in names}
            self.moments.append(KnownMoment(asked.prefix, asked.label, spaces))

    # ---------------------------------------------------------------- rollbacks

    def rolled_back(self, index: int, asked: RollbackSpacesOp, outcome: Any, machine: StateMachine) -> None:
        """All spaces below the prefix are those of the moment, and what they were then; or nothing has happened."""
        truth = self._truth
        if isinstance(outcome, Refusal):
            beside = truth.updates.beside(asked.prefix or "") or truth.updates.beside(asked.fence or "")
            if outcome.code == "update_in_progress" and not beside:
                self._bad(index, f"{asked} is refused as {outcome}, and no update is open there")
            return
        self.done[asked.reason or ""] = outcome.undo
        purged_ms = machine.registry.newest_purge_ms(asked.prefix or "")
        moment = self._find(asked) if asked.then is None else truth.planned.moment(asked, asked.then, purged_ms)
        if moment is None and asked.then is not None:
            self._bad(index, f"{asked} goes back to states that the spaces did not have at that time")
            return
        if asked.fence is not None and (open_there := truth.updates.beside(asked.fence)):
            self._bad(index, f"{asked} is done while updates {open_there} are open")
        if moment is None:
            self._fence(index, asked, outcome, self._roll_back_listed(index, asked, outcome, machine))
            return
        prefix = asked.prefix or ""
        changed, returned = moment.changes or (moment.spaces.keys(), None)
        then = {uid: lvc for uid, lvc in moment.spaces.items() if truth.spaces[uid].name.startswith(prefix)}
        then = {uid: lvc for uid, lvc in then.items() if uid in changed}
        there = {space.uid: space.lvc for space in truth.living.values()}
        if beside := {one.id for uid in then.keys() & there.keys() if (one := truth.updates.over(truth.spaces[uid]))}:
            self._bad(index, f"{asked} is done while updates {beside} are open")
        fresh = [space for space in self.below(moment.prefix, 0, moment.high) if space.uid not in then]
        if returned is not None:
            fresh = [space for space in self.below(moment.prefix) if space.uid in returned]
        back = [space for space in self.gone if space.uid in then and not truth.deadlines.is_overdue(space.uid)]
        heirs = [truth.living[space.name] for space in back if space.name in truth.living]  # now have their names
        made = list({space.uid: space for space in fresh + heirs}.values())
        if asked.keep_new:
            made, back = [], [space for space in back if space.name not in truth.living]
        if (outcome.made, outcome.restored) != (len(made), len(back)):
            text = f"{[space.name for space in fresh]} were made since and {[space.name for space in back]} deleted"
            self._bad(index, f"{asked} answers {outcome}; {text}")
        covered = then.keys() | {space.uid for space in fresh}
        undo = {uid: lvc for uid, lvc in there.items() if uid in covered}
        back_uids = {space.uid for space in back}
        goes = {uid for uid in then if uid in there or uid in back_uids if self._goes(uid, then[uid], outcome, machine)}
        changes = self._changes(goes | {space.uid for space in made}, back_uids)
        self.moments.append(moment._replace(label=outcome.undo, spaces=undo, changes=changes))
        for space in made:
            self.set_aside(space)
        for space in back:
            self.bring_back(space, outcome.epoch)
        if (
            moment.changes is not None and truth.level >= STABLE_BULK_LABELS
        ):  # an undo leaves spaces that have that state already
            covered -= then.keys() - goes - back_uids
        for space in self.below(moment.prefix, 0, moment.high):
            if space.uid not in covered:  # it takes the snapshot all the same, which changes its dirtiness (seed 256)
                space.contexts.pop(space.lvc, None)
        for uid in sorted(covered):
            space = truth.spaces[uid]
            if truth.living.get(space.name) is space:
                truth.fence(index, space, then.get(uid, space.lvc), outcome.epoch)
        self._fence(index, asked, outcome, covered | {space.uid for space in back})

    def _goes(self, uid: int, lvc: int, outcome: Any, machine: StateMachine) -> bool:
        """Whether going back to that LVC changes a space. With the same values the node may know that it does not."""
        space, left = self._truth.spaces[uid], machine.registry.bulk.labelled(outcome.undo, None)
        if self._truth.level < STABLE_BULK_LABELS or space.values.get(lvc) != space.values.get(space.lvc):
            return space.lvc != lvc
        return any(uid in getattr(take, "changed", ()) for take in left)

    def _changes(self, changed: Iterable[int], returned: Iterable[int]) -> tuple[frozenset[int], frozenset[int]] | None:
        return (frozenset(changed), frozenset(returned)) if self._truth.level >= EXACT_BULK_UNDO else None

    def _fence(self, index: int, asked: RollbackSpacesOp, outcome: Any, covered: Collection[int]) -> None:
        """Others below the prefix `fence` stay as they are, and have the new epoch too."""
        for space in [] if asked.fence is None else self.below(asked.fence):
            if space.uid not in covered:
                self._truth.fence(index, space, space.lvc, outcome.epoch)

    def _find(self, asked: RollbackSpacesOp) -> KnownMoment | None:
        """The moment, if it is one of all spaces that are asked for."""
        prefix = asked.prefix
        if asked.to.startswith(UPDATE):
            wanted = asked.to.removeprefix(UPDATE)
            known = self._truth.updates.known.values()
            update = next((one for one in reversed(known) if wanted in (one.label, str(one.id))), None)
            if update is None or update.prefix is None:
                return None
            found = [KnownMoment(update.prefix, "", update.spaces, update.high)]
        else:
            found = [moment for moment in self.moments if moment.label == asked.to[1:]]
        if prefix is None:
            return found[-1] if found else None
        whole = [one for one in found if one.high == 1 << 32 and prefix.startswith(one.prefix)]
        return whole[-1]._replace(prefix=prefix) if whole else None

    def _roll_back_listed(self, index: int, asked: RollbackSpacesOp, outcome: Any, machine: StateMachine) -> list[int]:
        """Each goes back to a snapshot of its own: the node says to which, and that has to be one of the label. Returns
        the uids."""
        registry = machine.registry
        end = next(operation for operation in registry.bulk.operations.values() if operation.fence == outcome.epoch)
        uids = [uid for take in getattr(end, "to", ()) for uid in registry.bulk.taken[take]]
        if not isinstance(end, BulkEnd) or not uids:
            self._bad(index, f"{asked} answers {outcome}, and there never was such a moment")
            return uids
        back = {space.uid for space in self.gone if space.uid in uids}
        if outcome.restored != len(back):
            self._bad(index, f"{asked} answers {outcome}; {back} were deleted")
        for uid in sorted(back):
            self.bring_back(self._truth.spaces[uid], outcome.epoch)
        undo, goes = {uid: self._truth.spaces[uid].lvc for uid in uids if uid not in back}, set[int]()
        for uid in uids:
            space, node = self._truth.spaces[uid], registry.by_uid[uid]
            identity = next(identity for take, identity in node.taken if take in end.to)
            known = space.snapshots.get(identity)
            if known is not None and asked.to[:1] == "@" and known.label != asked.to[1:]:
                self._bad(index, f"{space.name} went back to {known}, not to {asked.to}")
            facts = node.snapshots[identity].facts if known is None else None
            lvc = known.lvc if known is not None else facts.lvc if facts is not None else space.lvc
            if self._goes(uid, lvc, outcome, machine):
                goes.add(uid)
            self._truth.fence(index, space, lvc, outcome.epoch)
        high = 0 if asked.prefix is None else 1 << 32
        self.moments.append(KnownMoment(asked.prefix or "", outcome.undo, undo, high, self._changes(goes - back, back)))
        return uids


# ---------------------------------------------------------------- clients


def use_many(client: SimClient, seen: Seen) -> Generator[Any, Any, None]:
    """Takes snapshots of all spaces below a prefix, brings these back to some, or deletes a space and restores it."""
    rng, prefix = client.rng, client.rng.choice(PREFIXES)
    draw = rng.random()
    if draw < 0.35:
        yield from client.settle("createSnapshots", {"prefix": prefix, "label": rng.choice(LABELS)})
    elif draw < 0.75:
        updates = list(client.work.checker.truth.updates.known.values())[-4:]
        to: dict[str, Any] = {"to": f"@{rng.choice(LABELS)}"}
        if updates and rng.random() < 0.3:
            to = {"update": rng.choice(updates).label, "fence": prefix}
        client.work.at_step()
        undo = yield from roll_back(client, {"prefix": prefix, **to})
        if undo is not None and rng.random() < 0.5:
            yield from client.write(seen)
            yield from roll_back(client, {"prefix": prefix, "to": undo})
    else:
        if draw < 0.9:
            yield from client.settle("deleteSpace", {"space": seen.name})
        yield from client.settle("restoreSpace", {"space": seen.name})
    for one in client.work.spaces:
        yield from client.read(one)


def roll_back(client: SimClient, args: dict[str, Any]) -> Generator[Any, Any, str | None]:
    """Requests a rollback. Returns its undo if it was done."""
    work, reason = client.work, f"r{client.work.number()}"
    outcome, answer = yield from client.settle("postRollbacks", {**args, "reason": reason})
    if outcome == "fail":
        work.refused_rollbacks.append(reason)
    if outcome != "ok" or answer.body["undo"] is None:
        return None
    work.checker.counts["many"] += 1
    undo: str = answer.body["undo"]
    if undo != f"@{work.checker.truth.many.done.get(reason)}":
        work.checker.bad(
            "1 durable", f"the rollback {reason} was acknowledged with {answer.body}, and is not in the log"
        )
    return undo
