"""Planted bugs of the state machine: the same on every node, so that only clients or the log itself can tell."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import msgspec

import lastgood_server.node.apply.applier
import lastgood_server.node.writes.small_writes
from lastgood_server.chaos.sim.cluster import builds
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    BUILDS,
    CRASHES,
    planted,
)
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.log.commands import Key
from lastgood_server.node.log.results import EventRecord, Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.node.snapshots.retention import expire_snapshot
from lastgood_server.node.state.freeze import Freezer
from lastgood_server.node.state.freeze_ahead import Images, Preparation
from lastgood_server.node.state.idempotency import IdempotencyBook
from lastgood_server.node.state.image import KEY, STAGE, StageImage
from lastgood_server.node.state.registry import SNAPSHOT_TTL, Registry
from lastgood_server.node.tables.events import EventBook
from lastgood_server.node.tables.rows import Table
from lastgood_server.node.writes.catalogue import Catalogue
from lastgood_server.node.writes.small_writes import is_small
from lastgood_server.node.writes.transact import check_tx


@planted("apply")
def forgetful(patches: Patches) -> None:
    """Idempotency keys and seats are not looked at."""
    decided = IdempotencyBook.decided

    def never(self: IdempotencyBook, ident: Any, now_ms: int, *sender: Any) -> Any:
        found = decided(self, ident, now_ms, *sender)
        return found if isinstance(found, Refusal) else None

    patches.set(IdempotencyBook, "decided", never)


@planted("apply")
def conditions_first(patches: Patches) -> None:
    """Conditions are checked before the key is."""
    small = Applier._small

    def hasty(self: Applier, operations: Any, outcomes: Any) -> bool:
        position = len(outcomes)
        tx = operations[position]
        space = self.registry.by_name.get(tx.space)
        refused = check_tx(space, tx, tx.writes, self.registry.limits) if space is not None else None
        if refused is None:
            return small(self, operations[: position + 1], outcomes)
        outcomes.append(refused)
        return True

    patches.set(Applier, "_small", hasty)


@planted("apply")
def stale_epoch(patches: Patches) -> None:
    """A write that names another epoch is let in."""

    def blind(tx: Any) -> Any:
        return msgspec.structs.replace(tx, epoch=None)

    patches.set(
        lastgood_server.node.apply.applier,
        "check_tx",
        lambda space, tx, writes, limits: check_tx(space, blind(tx), writes, limits),
    )
    patches.set(
        lastgood_server.node.writes.small_writes, "is_small", lambda space, tx, *rest: is_small(space, blind(tx), *rest)
    )


@planted("apply")
def epoch_last(patches: Patches) -> None:
    """The epoch is checked after the other conditions."""

    def check(space: Any, tx: Any, writes: Any, limits: Any) -> Any:
        refused = check_tx(space, msgspec.structs.replace(tx, epoch=None), writes, limits)
        return refused if refused is not None else check_tx(space, tx, writes, limits)

    patches.set(lastgood_server.node.apply.applier, "check_tx", check)


@planted("apply")
def local_clock(patches: Patches) -> None:
    """Expiry follows each node's own clock."""
    begin, apply = Applier.begin, StateMachine.apply

    def applied(self: StateMachine, index: int, term: int, raw: Any) -> Any:
        self.applier.__dict__["local_ms"] = int(self._monotonic_ms())
        return apply(self, index, term, raw)

    def begun(self: Applier, index: int, command: Any) -> Iterator[None]:
        yield from begin(self, index, command)
        registry = self.registry
        ahead = registry.now_ms + self.__dict__.get("local_ms", 0) % 300
        while registry.timers and registry.timers[0][0] <= ahead and registry.timers[0][1] == SNAPSHOT_TTL:
            _, _, uid, identity = registry.timers.pop(0)
            self.catalogue.expire_snapshot(int(uid), identity)

    patches.set(StateMachine, "apply", applied)
    patches.set(Applier, "begin", begun)


@planted("apply")
def pin_expires(patches: Patches) -> None:
    """A pinned snapshot expires."""

    def careless(self: Catalogue, uid: int, identity: int) -> None:
        space = self.registry.by_uid.get(uid)
        if space is not None and identity in space.snapshots:
            expire_snapshot(space, identity, self.moment, self.registry.events, "ttl")
            self.registry.changed.add(uid)

    patches.set(Catalogue, "expire_snapshot", careless)


@planted("apply")
def fork_epoch(patches: Patches) -> None:
    """A fork keeps the epoch of its source."""
    new_space = Catalogue._new_space

    def copied(self: Catalogue, create: Any, page_size: int, max_pages: int, source: Any) -> Any:
        space = new_space(self, create, page_size, max_pages, source)
        if source is not None:
            space.epoch = source.facts.epoch
        return space

    patches.set(Catalogue, "_new_space", copied)


@planted("apply")
def clean_rollback(patches: Patches) -> None:
    """A rollback keeps the dirtiness of the left state."""
    finish = Reverter._finish

    def forgetful_finish(self: Reverter, space: Any, past: Any, *rest: Any, **named: Any) -> Any:
        return finish(self, space, replace(past, context=space.context()), *rest, **named)

    patches.set(Reverter, "_finish", forgetful_finish)


@planted("apply")
def torn_tx(patches: Patches) -> None:
    """A transaction of several ranges loses its last one."""
    apply_slices = lastgood_server.node.apply.applier.apply_slices

    def torn(space: Any, tx: Any, writes: Any, *rest: Any) -> Any:
        return apply_slices(space, tx, writes[:-1] if len(writes) > 2 and tx.stage is None else writes, *rest)

    patches.set(lastgood_server.node.apply.applier, "apply_slices", torn)


@planted("apply")
def event_dropped(patches: Patches) -> None:
    """Every seventh event is numbered and not kept."""
    add = EventBook.add

    def lossy(self: EventBook, index: int, type_: str, space: str, at_ms: int, body: dict[str, Any]) -> None:
        if (self.seq + 1) % 7:
            add(self, index, type_, space, at_ms, body)
            return
        self.seq += 1
        if self.listener is not None:
            self.listener(EventRecord(self.seq, index, type_, space, at_ms, body))

    patches.set(EventBook, "add", lossy)


def _spoil(patches: Patches, table: Table, spoil: Callable[[Any, Any], Any]) -> None:
    """Each row of that table goes through `spoil` on its way to a checkpoint."""
    changes = Freezer._changes

    def spoiled(self: Freezer) -> Preparation:
        ahead, find = changes(self), self.registry.tables[table.name].find
        ahead.tables[table.name] = Images(lambda name: spoil(name, find(name)))
        return ahead

    patches.set(Freezer, "_changes", spoiled)


@planted("freeze", CRASHES)
def stage_lost(patches: Patches) -> None:
    """A checkpoint holds the first part of staged transactions only."""

    def first(_: str, stage: StageImage | None) -> StageImage | None:
        return stage and StageImage(stage.due_ms, dict([*stage.parts.items()][:1]))

    _spoil(patches, STAGE, first)


@planted("freeze", CRASHES)
def keys_lost(patches: Patches) -> None:
    """Checkpoints leave idempotency keys out."""
    _spoil(patches, KEY, lambda key, image: image if hash_of(key) % 3 else None)


def hash_of(key: str | Key) -> int:
    """A number that is the same in every run."""
    return sum(str(key).encode())


@planted("freeze", CRASHES)
def timers_lost(patches: Patches) -> None:
    """Recovery forgets when snapshots are due."""
    rebuild = Registry.rebuild_timers

    def lossy(self: Registry, *rest: Any) -> None:
        rebuild(self, *rest)
        self.timers = [timer for timer in self.timers if timer[1] != SNAPSHOT_TTL]

    patches.set(Registry, "rebuild_timers", lossy)


@planted("apply", sizes=BUILDS)
def own_level(patches: Patches) -> None:
    """A build acts by the level that it can do, not by the cluster's."""
    patches.set(builds, "takes_new_way", lambda machine: True)
