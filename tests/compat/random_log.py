"""Generates random logs with every operation of a feature level. They use few names, so that operations interact."""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, Final, Self

from msgspec.structs import asdict

from lastgood.api.operation import APPLIED_KEYS, FLEET_KEYS, FLEET_MAP, FLEET_STEP, Author
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import encode_replacements
from lastgood_server.node.log.levels import LEVEL, THIS_BUILD, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.rollback.planning import BulkRollbackPlan, plan_rollback
from lastgood_server.node.state.space import SpaceState
from tests.compat.replay import Replay
from tests.unit.node.durable import AHEAD_MS, LIMITS, DurableNode

NAMES: Final = ("a-1", "a-2", "a-3", "a-x1", "a-x2", "b-1", "b-2", "c", *(f"a-y{number}" for number in range(30)))
PREFIXES: Final = ("a-", "a-", "a-x", "b-", "")
LABELS: Final = ("v1", "v2", "v3")
KEYS: Final = (
    "k/1",
    "k/2",
    "route/game/current",
    "route/game/spaces",
    f"{APPLIED_KEYS}file",
    f"{FLEET_KEYS}step",
    FLEET_MAP,
)
AUTHORS: Final = (Author("ops", "lastgood", "10.0.0.1"), Author(None, "game 1.0", "::1"), Author(None, "", ""))
SESSION_IDS: Final = ops.RANDOM_SESSION_RANGE[:3]  # few, so that they collide
SMALL_LIMITS: Final = {
    "undo_bytes_total": 60_000,
    "undo_records_max": 6,
    "events_max": 8,
    "chain_max": 3,
    "update_spaces_max": 2,
    "updates_kept_max": 4,
    "keys_max": 20,
}
POLICIES: Final[dict[str, tuple[float, ...]]] = {
    "ring": (1, 3, 16),
    "labelled": (1, 3),
    "lvc_delta": (1, 3),
    "interval_s": (0, 2),
    "ttl_s": (5, 100),
    "undo_bytes": (0, 9_000),
    "dirty_pages_min": (1,),
}


def restores_duplicate_names(registry: Any, plan: object) -> bool:
    """Returns whether the plan restores two spaces with the same name, as it can below level DELETION_HISTORY."""
    restored_uids = set(plan.restored_uids if isinstance(plan, BulkRollbackPlan) else ())
    names = [name for _, uid, name in registry.deleted_spaces if uid in restored_uids]
    return len(set(names)) < len(names)


class RandomLog:
    """Writes a log. It applies each entry to `replay`, so that later ones can name snapshots and updates that exist.

    `fill` writes a complete log that passes through all levels. Alternatively, `start` begins a log at the highest
    level, and `step` applies one more entry of it to a node under test.
    """

    def __init__(self, seed: int, level: int = LEVEL, replay: Replay | None = None) -> None:
        self.rng = rng = Random(seed)
        self.level = level  # the highest that the log reaches
        self.replay = replay or Replay()
        self.registry = self.replay.machine.registry
        self.moments = [(0, 0)]  # the counter and replicated time after each entry
        self.prepared = ("", ops.PastMoment(0, 0, 0))  # of the last `BulkSnapshotOp`, with its prefix
        self.packed: set[tuple[int, int]] = set()  # index of such an operation, and uid of a space prepared for it
        self.undos = ["@v1"]
        self.audit_chance = 0.4
        self.reopens_sessions = True
        self.names = NAMES[: rng.choice((3, 8, 8, len(NAMES)))]
        self.kinds: list[Callable[[], ops.LogOperation]] = [
            *[self.write] * 6, self.create, self.create, self.policy, self.delete, self.restore, self.snapshots,
            self.snapshots, self.change_snapshot, self.rollback, self.adopt, self.prepare, self.recall,
            self.rollback_many, self.rollback_many, self.open_update, self.grow_update, self.end_update,
            self.end_update, self.keys, self.rollback_keys, self.rare, self.write_identical, self.reuse_name,
        ]  # fmt: skip
        self.weights = [rng.choice((0.2, 1, 1, 3)) for _ in self.kinds]
        self.kinds_added_by_level = {
            4: [
                self.take_over, self.write_as_owner, self.write_as_owner, self.delete_copy, self.prepare_packed,
                self.replace_spaces, self.undo_keys,
            ],
            5: [self.demand_conditions, self.write_if_match, self.replace_parts, self.resume],
            6: [self.delete_if_match, self.save_unchanged, self.open_random_session, self.write_in_random_session],
            7: [self.write_jointly, self.write_jointly],
            8: [self.put, self.put, self.delete_and_put],
            9: [self.temporary_snapshots, self.choose_baseline, self.add_during_update],
            14: [self.rollback_one_key, self.change_index, self.expire, self.write_with_ttl, self.create_with_ttl,
                 self.acquire_lock, self.release_lock, self.write_fenced],
        }  # fmt: skip

    def fill(self, entries: int) -> Replay:
        """Adds about so many entries, and audits between them."""
        rng, replay = self.rng, self.replay
        limits = {name: value for name, value in SMALL_LIMITS.items() if rng.random() < 0.3}
        replay.apply(ops.InitCluster("cluster", {"n1": "one"}, limits))
        replay.apply(ops.RaiseLevel(Build(2, "0.2.0")))
        replay.apply(ops.OpenSessionOp(), *map(ops.CreateSpaceOp, self.names))
        for _ in range(rng.choice((0, 0, 20))):  # a past at level 2
            self.entry([rng.choice((self.write, self.create, self.snapshots, self.delete, self.keys))()])
        replay.apply(ops.RaiseLevel(Build(3, "0.3.0")))
        for level in range(4, self.level + 1):
            self.add(rng.choice((0, 0, 40)))  # history at the previous level
            replay.apply(ops.RaiseLevel(Build(level, f"0.{level}.0")))
            self.enable_kinds_of(level)
        self.add(entries)
        replay.apply(ops.Audit())
        return replay

    def start(self, limits: StateLimits = LIMITS) -> Self:
        """Begins like the log of a new `DurableNode`. Half of the operations will be writes, to fill the undo log."""
        self.replay.apply_raw(
            ops.encode_command([ops.RaiseLevel(THIS_BUILD._replace(level=self.level))], stamp_ms=0, wall_ms=AHEAD_MS)
        )
        self.replay.clock_ahead_ms = AHEAD_MS
        self.replay.apply(ops.InitCluster("cluster", {"n1": "one"}, asdict(limits)))
        self.names = self.names[:8]
        self.replay.apply(ops.OpenSessionOp(), *map(ops.CreateSpaceOp, self.names))
        self.entry([self.write_identical()])
        for level in range(4, self.level + 1):
            self.enable_kinds_of(level)
        self.kinds.append(self.write)
        self.weights.append(sum(self.weights) / 2)
        self.audit_chance = 0.05
        # Reopening an open session leaves the expiry order unsorted until a restart. A leader draws from 2**52 ids.
        self.reopens_sessions = False
        return self

    def step(self, node: DurableNode) -> list[Any]:
        """Applies the entry that follows the node's log, and returns its results."""
        raws = self.replay.raws
        assert node.log == raws[: len(node.log)], "the node has entries of its own; add them with `entry` instead"
        if len(node.log) == len(raws):
            self.add(1)
        return node.apply_raw(raws[len(node.log)])

    def enable_kinds_of(self, level: int) -> None:
        for kind in self.kinds_added_by_level.get(level, ()):
            self.kinds.append(kind)
            self.weights.append(self.rng.choice((0.2, 1, 1, 3)))

    def add(self, entries: int) -> None:
        rng = self.rng
        for _ in range(entries):
            if rng.random() < 0.02:  # more spaces than follow a rollback with one entry
                self.entry([ops.Tx(name, self.writes()) for name in self.names])
            kinds = rng.choices(self.kinds, self.weights, k=rng.choice((1, 1, 1, 4)))
            # A `BulkSnapshotOp` is alone in its entry, and knows the index of that entry.
            batch = [self.prepare()] if self.prepare in kinds else [kind() for kind in kinds]
            self.entry(self.as_proposed(batch))
            if isinstance(batch[0], ops.BulkSnapshotOp) and self.registry.level >= 4 and rng.random() < 0.7:
                for step in (self.prepare_packed, self.write, self.rollback_to_a_time):  # as a leader goes on
                    self.entry([step()])

    def as_proposed(self, batch: list[ops.LogOperation]) -> list[ops.LogOperation]:
        """Leaves out what a leader would not put into one entry, or would refuse."""
        for one in batch:
            if isinstance(one, ops.RollbackSpacesOp) and one.then is not None and self.registry.level < 4:
                (plan,) = filter(None, plan_rollback(self.registry, one))
                return [ops.Tick() if restores_duplicate_names(self.registry, plan) else one]
        return batch

    def entry(self, operations: list[ops.LogOperation]) -> None:
        rng, replay = self.rng, self.replay
        replay.now_ms += rng.choices((0, 10, 1_000, 600_000, 4 * 86_400_000), (20, 50, 30, 1, 0.3))[0]
        replay.clock_ahead_ms += rng.choices((0, -5_000, 100_000), (100, 1, 1))[0]
        for outcome in replay.apply(*operations):
            if undo := getattr(outcome, "undo", None):
                self.undos.append(f"@{undo}")
        self.moments.append((self.registry.epoch_counter, replay.now_ms))
        if rng.random() < self.audit_chance:
            replay.apply(ops.Audit())

    # ------------------------------------------------------------ arguments

    def maybe[T](self, value: T, chance: float = 0.3) -> T | None:
        return value if self.rng.random() < chance else None

    def name(self) -> str:
        return self.rng.choice(self.names)

    def spaces(self) -> dict[str, Any]:
        if self.rng.random() < 0.5:
            return {"prefix": self.rng.choice(PREFIXES)}
        return {"spaces": self.rng.sample(self.names, self.rng.randint(1, 3))}

    def ident(self) -> ops.RequestId | None:
        if self.registry.level < 4 or self.rng.random() < 0.3:
            return self.key()
        known = self.registry.authors.seq
        return ops.Authored(
            self.maybe(self.rng.randint(1, known) if known else None) or self.rng.choice(AUTHORS), self.key()
        )

    def key(self) -> ops.Key | ops.SessionRequestId | None:
        number = self.replay.index + self.rng.randrange(40)
        idents = (ops.Key(f"k{number}", bytes(16)), ops.Key(f"{FLEET_STEP}{number}-1", bytes(16)))
        return self.maybe(self.rng.choice((*idents, ops.SessionRequestId(1, number, max(0, self.replay.index - 9)))))

    def caller(self) -> ops.RequestId | None:
        return self.maybe(ops.WithCaller("ops", self.key())) or self.ident()

    def space(self, name: str) -> SpaceState | None:
        return self.registry.by_name.get(name)

    def etag(self, name: str) -> tuple[int, int, int]:
        """Returns the ETag of the space, sometimes with a stale epoch or version."""
        uid, epoch, lvc = (getattr(self.space(name), field, 1) for field in ("uid", "epoch", "lvc"))
        return uid, self.maybe(1, 0.2) or epoch, self.maybe(1, 0.2) or lvc

    def snapshot(self, name: str) -> str:
        newest = getattr(self.space(name), "snapshot_seq", 3)
        return self.rng.choice((f"@{self.rng.choice(LABELS)}", str(max(1, newest - self.rng.randrange(4)))))

    def update(self) -> int:
        updates = self.registry.updates
        return self.rng.choice((*updates.open, *updates.open, max(1, updates.seq - self.rng.randrange(3))))

    def target(self) -> str:
        label = self.rng.choice(LABELS)
        return self.rng.choice((f"@{label}", f"update:{label}", f"update:{self.update()}", *self.undos[-2:]))

    def settings(self) -> dict[str, Any]:
        return {name: self.rng.choice(values) for name, values in POLICIES.items() if self.rng.random() < 0.25}

    def writes(self) -> list[tuple[int, memoryview]]:
        rng = self.rng
        offsets = [rng.randrange(rng.choice((100, 100, 20_000, 3_000_000))) for _ in range(rng.choice((1, 1, 3)))]
        return [(offset, memoryview(rng.randbytes(rng.choice((1, 50, 50, 9_000))))) for offset in offsets]

    def steps(self) -> list[ops.KvStep]:
        rng = self.rng
        verbs = rng.choices(("set", "delete", "cas", "delete-tree", "get"), (8, 1, 1, 1, 1), k=rng.randint(1, 2))
        return [ops.KvStep(verb, rng.choice(KEYS), rng.choice(PREFIXES).encode()) for verb in verbs]

    def spaces_then(self) -> list[SpaceState]:
        """Some of the spaces that the last `BulkSnapshotOp` covers."""
        prefix, then = self.prepared
        uids = [*self.registry.spaces.uids.values(), *(uid for _, uid, _ in self.registry.deleted_spaces)]
        spaces = [
            self.registry.metadata_of(uid) for uid in sorted(uids) if uid <= then.epoch_counter and self.maybe(True)
        ]
        return [space for space in spaces if space is not None and space.lvc and space.name.startswith(prefix)]

    def replacement(self, space: SpaceState) -> ops.Replacement:
        rng, size = self.rng, self.rng.randrange(1, self.rng.choice((200, 30_000)))
        pages = tuple(
            page
            for page in range(-(-size // self.registry.spaces.page_size(space.uid)))
            if page == 0 or rng.random() < 0.5
        )
        content = (
            rng.randbytes(min(size - page * self.registry.spaces.page_size(space.uid), 80)).ljust(
                self.registry.spaces.page_size(space.uid), b"\0"
            )
            for page in pages
        )
        undone = self.maybe(rng.randint(1, 9), 0.7)
        return ops.Replacement(
            space.uid, space.lvc, rng.randint(1, space.lvc), size, pages, ops.pack_pages(content), undone
        )

    def room(self, made: list[ops.Replacement]) -> dict[int, int]:
        pages = Counter[int]()
        for one in made:
            pages[self.registry.spaces.page_size(one.uid)] += len(one.pages)
        return dict(pages)

    # ------------------------------------------------------------ operations

    def write(self) -> ops.LogOperation:
        size = self.maybe(self.rng.randrange(self.rng.choice((200, 30_000))), 0.2)
        if self.rng.random() < 0.05:
            return ops.StagePart("stage", 0, self.writes())
        if self.rng.random() < 0.05:
            return ops.Tx(self.name(), self.writes(), self.ident(), stage="stage", stage_parts=1)
        return ops.Tx(self.name(), self.writes(), self.ident(), size=size, epoch=self.maybe(1, 0.03))

    def write_identical(self) -> ops.LogOperation:
        """Gives several spaces the same content, so that they share pages after a snapshot transfer."""
        content = memoryview(b"new room" * self.rng.choice((1, 1, 2_500)))
        *others, last = [ops.Tx(name, [(0, content)], size=len(content)) for name in self.rng.sample(self.names, 3)]
        self.entry(others)
        return last

    def reuse_name(self) -> ops.LogOperation:
        name = self.name()
        self.entry([ops.DeleteSpaceOp(name), ops.CreateSpaceOp(name)])
        return ops.Tx(name, self.writes())

    def create(self) -> ops.LogOperation:
        create = ops.CreateSpaceOp(self.name(), self.ident(), self.maybe(8_192, 0.1), policy=self.settings())
        create.label = self.maybe(self.rng.choice(LABELS))
        if origin := self.maybe(self.name()):
            create.from_space, create.from_snapshot = origin, self.snapshot(origin)
        return create

    def policy(self) -> ops.LogOperation:
        return ops.SetPolicyOp(self.name(), self.settings(), self.caller())

    def delete(self) -> ops.LogOperation:
        return ops.DeleteSpaceOp(self.name(), self.caller())

    def restore(self) -> ops.LogOperation:
        _, uid, name = self.rng.choice(self.registry.deleted_spaces or [(0, 1, self.name())])
        return ops.RestoreSpaceOp(name, self.caller(), self.maybe(uid))

    def snapshots(self) -> ops.LogOperation:
        return ops.TakeSnapshotsOp(
            **self.spaces(),
            ident=self.ident(),
            label=self.maybe(self.rng.choice(LABELS), 0.8),
            kind=self.rng.choice(("auto", "auto", "incremental", "full", "import")),
            ttl_ms=self.maybe(5_000, 0.1),
            pin=self.maybe("default", 0.03),
        )

    def change_snapshot(self) -> ops.LogOperation:
        name = self.name()
        if self.rng.random() < 0.5:
            return ops.DeleteSnapshotOp(name, self.snapshot(name), self.caller())
        return ops.PinSnapshotOp(name, self.snapshot(name), pin=self.rng.random() < 0.2)

    def rollback(self) -> ops.LogOperation:
        name = self.name()
        space = self.space(name)
        if space is not None and self.rng.random() < 0.4:
            return ops.RollbackOp(name, to_lvc=max(0, space.lvc - self.rng.randrange(5)), ident=self.caller())
        return ops.RollbackOp(name, self.maybe(self.target()) or self.snapshot(name), ident=self.caller())

    def adopt(self) -> ops.LogOperation:
        name, origin = self.name(), self.name()
        if self.rng.random() < 0.5:
            return ops.RecallOp(name, origin, self.snapshot(origin), self.caller(), lvc=self.rng.randrange(3))
        return ops.AdoptOp(name, origin, self.snapshot(origin), self.caller(), label=self.maybe("v1"))

    def prepare(self) -> ops.LogOperation:
        prefix, (counter, now_ms) = self.rng.choice(PREFIXES), self.rng.choice(self.moments[-40:])
        self.prepared = prefix, ops.PastMoment(self.replay.index + 1, counter, now_ms)
        return ops.BulkSnapshotOp(prefix, counter)

    def recall(self) -> ops.LogOperation:
        recalled = [
            ops.RollbackTargetState(
                space.uid, space.lvc, self.rng.randint(1, space.lvc), self.rng.randrange(200), self.writes()
            )
            for space in self.spaces_then()
        ]
        return ops.RecallSpacesOp(self.prepared[1].snapshot_index, recalled)

    def rollback_to_a_time(self) -> ops.LogOperation:
        prefix, then = self.prepared
        return ops.RollbackSpacesOp("14:05", prefix, self.rng.random() < 0.3, self.caller(), then=then)

    def rollback_many(self) -> ops.LogOperation:
        rng, keep_new = self.rng, self.rng.random() < 0.3
        if rng.random() < 0.25:
            return self.rollback_to_a_time()
        prefix, fence = self.maybe(rng.choice(PREFIXES), 0.7), self.maybe(rng.choice(PREFIXES), 0.1)
        steps = self.maybe(self.steps(), 0.1) or []
        return ops.RollbackSpacesOp(self.target(), prefix, keep_new, self.caller(), fence=fence, steps=steps)

    def open_update(self) -> ops.LogOperation:
        label, deadline_ms = self.rng.choice(LABELS), self.rng.choice((500, 5_000))
        holder, keys = self.maybe(ops.HolderRecord("holder", 1_000)), self.maybe(self.rng.choice(("k/", "route/")))
        if self.rng.random() < 0.1:
            return ops.OpenUpdateOp(label, deadline_ms, **self.spaces(), ident=self.caller())
        return ops.OpenHeldUpdateOp(label, deadline_ms, **self.spaces(), ident=self.caller(), holder=holder, keys=keys)

    def grow_update(self) -> ops.LogOperation:
        rng, names, steps = self.rng, [self.name()], self.maybe(self.steps()) or []
        if rng.random() < 0.5:
            return ops.ExtendUpdateOp(self.update(), 3_000, names, rng.random() < 0.5, self.caller(), steps)
        parts = rng.choice((3_000, 6_000, 10_000))
        return ops.GrowUpdateOp(self.update(), 3_000, rng.choice(PREFIXES), parts, self.maybe(names) or [], steps=steps)

    def end_update(self) -> ops.LogOperation:
        return self.rng.choice((ops.ConfirmUpdateOp, ops.AbortUpdateOp))(self.update(), ident=self.caller())

    def keys(self) -> ops.LogOperation:
        return ops.KvOp(self.steps(), self.caller())

    def rollback_keys(self) -> ops.LogOperation:
        index = max(0, self.registry.kv.meta.newest - self.rng.randrange(60))
        return ops.RollbackKvOp(self.rng.choice(("", "k/", "route/")), index, self.caller())

    def rare(self) -> ops.LogOperation:
        others = (ops.Tick(), ops.OpenSessionOp(), ops.AbsenceOp("n1", 9_000), ops.PurgeOp())
        refound = ops.RefoundOp(f"cluster-{self.replay.index}", f"key-{self.replay.index}" * (self.registry.level >= 4))
        if self.registry.level >= 9 and self.rng.random() < 0.5:
            refound = ops.RestoreClusterOp(
                refound.cluster_id, refound.key, self.rng.getrandbits(39), self.rng.random() < 0.5
            )
        return self.maybe(refound, 0.05) or self.rng.choice(others)

    # ------------------------------------------------------------ operations of level 4

    def take_over(self) -> ops.LogOperation:
        return ops.TakeOverOp(self.name(), self.caller(), self.maybe(1, 0.05), leave=self.rng.random() < 0.6)

    def write_as_owner(self) -> ops.LogOperation:
        owners = {name: space.owner for name in self.names if (space := self.space(name)) and space.owner}
        name, origin = self.rng.choice([*owners, self.name()]), self.name()
        owner = self.maybe(1, 0.1) or owners.get(name, 1)
        if self.rng.random() < 0.3:
            return ops.OwnedAdoptOp(name, origin, self.snapshot(origin), self.caller(), owner=owner)
        return ops.OwnedTx(name, self.writes(), self.ident(), owner=owner)

    def delete_copy(self) -> ops.LogOperation:
        return ops.DeleteCopyOp(self.name(), self.caller())

    def prepare_packed(self) -> ops.LogOperation:
        index = self.prepared[1].snapshot_index
        made = [self.replacement(space) for space in self.spaces_then() if (index, space.uid) not in self.packed]
        self.packed |= {(index, one.uid) for one in made}  # a leader prepares each space once
        return ops.PrepareSpacesOp(index, made, self.room(made))

    def replace_spaces(self) -> ops.ReplaceSpacesOp:
        prefix = self.rng.choice(PREFIXES)
        spaces = [self.space(name) for name in self.names if name.startswith(prefix) and self.maybe(True, 0.6)]
        made = [self.replacement(space) for space in spaces if space is not None and space.lvc]
        asked = ops.ReplaceSpacesOp("14:05", made, self.room(made), prefix, self.maybe("gold"), self.caller())
        if len(made) > 1 and self.maybe(True):
            asked.stage, asked.stage_parts, asked.spaces = f"stage-{self.replay.index}", 1, made[:1]
            asked.without = self.maybe([made[-1].uid]) or []
            self.entry([ops.StagePart(asked.stage, 0, [(0, memoryview(encode_replacements(made[1:])))])])
        return asked

    def undo_keys(self) -> ops.LogOperation:
        index = max(1, self.registry.kv.meta.newest - self.rng.choice((0, 0, self.rng.randrange(60))))
        return ops.UndoKvOp(self.rng.choice(("", "k/", "route/")), index, self.caller())

    def rollback_one_key(self) -> ops.LogOperation:
        index = max(1, self.registry.kv.meta.newest - self.rng.randrange(10))
        key = self.rng.choice(("k", *sorted(self.registry.kv.rows)))
        return self.rng.choice((ops.RollbackKeyOp, ops.UndoKeyOp))(key, index, self.caller())

    def ttl_ms(self) -> int:
        return self.rng.choice((1, 500, 5_000, 86_400_000))

    def expire(self) -> ops.LogOperation:
        if self.maybe(True, 0.1):
            return ops.ExpireIfDueOp(self.name())
        return ops.ExpireOp(self.name(), self.maybe(self.ttl_ms(), 0.8), self.ident())

    def write_with_ttl(self) -> ops.LogOperation:
        tx_type = self.rng.choice((ops.ExpiringTx, ops.ExpiringCreatingTx))
        return tx_type(self.name(), self.writes(), self.ident(), ttl_ms=self.maybe(self.ttl_ms(), 0.8))

    def create_with_ttl(self) -> ops.LogOperation:
        if self.maybe(True, 0.3):
            return ops.ExpiringRestoreOp(self.name(), self.ident(), ttl_ms=self.maybe(self.ttl_ms(), 0.8))
        return ops.ExpiringCreateOp(self.name(), self.ident(), ttl_ms=self.ttl_ms())

    def acquire_lock(self) -> ops.LogOperation:
        return ops.AcquireLockOp(self.name(), ops.HolderRecord(self.rng.choice("ab"), 10_000), self.ident())

    def lock_token(self, name: str) -> int:
        return self.registry.lock_token(name) if self.maybe(True, 0.8) else 1

    def release_lock(self) -> ops.LogOperation:
        name = self.name()
        if self.maybe(True, 0.3):
            return ops.EndLeaseOp(self.lock_token(name))
        return ops.ReleaseLockOp(name, self.maybe(self.lock_token(name), 0.7), self.ident())

    def write_fenced(self) -> ops.LogOperation:
        name = self.name()
        return ops.Tx(name, self.writes(), ops.Fenced(0, None, {name: self.lock_token(name)}))

    def change_index(self) -> ops.LogOperation:
        prefix, fields = self.rng.choice(PREFIXES), self.rng.sample("abcdefghijk", self.rng.randint(1, 6))
        if self.maybe(True, 0.6):
            return ops.CreateIndexOp(prefix, fields, self.caller())
        return ops.DeleteIndexOp(prefix, self.maybe(fields[0]), self.caller())

    # ------------------------------------------------------------ operations of level 5

    def demand_conditions(self) -> ops.LogOperation:
        return ops.SetPolicyOp(self.name(), {"conditional": self.rng.randrange(2)}, self.caller())

    def write_if_match(self) -> ops.LogOperation:
        name = self.name()
        etag = self.etag(name)
        return ops.Tx(name, self.writes(), self.ident(), etag=etag)

    def replace_parts(self) -> ops.LogOperation:
        whole = asdict(self.replace_spaces()) | {"only": self.rng.choice(("gold", "chat"))}
        return ops.ReplacePartsOp(**whole, everywhere=self.rng.random() < 0.5, steps=self.maybe(self.steps()) or [])

    def resume(self) -> ops.LogOperation:
        """Applies the first entry after all nodes were off for a while."""
        replay = self.replay
        replay.clock_ahead_ms += self.rng.choice((100, 4_000, 100_000))
        wall_ms = replay.now_ms + replay.clock_ahead_ms
        replay.apply_raw(ops.encode_command([ops.Tick()], stamp_ms=ops.RESUMED, wall_ms=wall_ms))
        return ops.Tick()

    # ------------------------------------------------------------ operations of level 6

    def delete_if_match(self) -> ops.LogOperation:
        name = self.name()
        return ops.DeleteUnchangedOp(name, self.caller(), etag=self.etag(name))

    def save_unchanged(self) -> ops.LogOperation:
        name = self.name()
        return ops.Tx(name, [], self.ident(), size=getattr(self.space(name), "size", 0))

    def open_random_session(self) -> ops.LogOperation:
        number = self.rng.choice(SESSION_IDS)
        if number in self.registry.idempotency.sessions and not self.reopens_sessions:
            return ops.Tick()
        return ops.OpenDrawnSessionOp(number=number)

    def write_in_random_session(self) -> ops.LogOperation:
        index = self.replay.index
        request_id = ops.SessionRequestId(
            self.rng.choice(SESSION_IDS), index + self.rng.randrange(5), max(0, index - 9)
        )
        return ops.Tx(self.name(), self.writes(), request_id)

    # ------------------------------------------------------------ operations of level 7

    def write_jointly(self) -> ops.LogOperation:
        names = self.rng.sample(self.names, self.rng.choice((2, 2, 3)))
        parts = [ops.Tx(name, self.writes(), etag=self.maybe(self.etag(name))) for name in names]
        return ops.JointTx(parts, self.rng.randbytes(16).hex(), self.ident())

    # ------------------------------------------------------------ operations of level 8

    def put(self) -> ops.CreatingTx:
        rng = self.rng
        name = rng.choice(("a-x:1", "~40b", ":invalid")) if rng.random() < 0.15 else self.name()
        ident = self.maybe(ops.Key(f"{ops.PUT_KEY_PREFIX}{rng.randrange(20)}", bytes(16)), 0.4) or self.ident()
        size = self.maybe(rng.randrange(30_000), 0.5)
        put = ops.CreatingTx(name, self.writes(), ident, size=size, if_empty=rng.random() < 0.3)
        if rng.random() < 0.1:
            put.stage, put.stage_parts = "stage", 1
        return put

    def delete_and_put(self) -> ops.LogOperation:
        put = self.put()
        self.entry([ops.DeleteSpaceOp(put.space)])
        return put

    # ------------------------------------------------------------ operations of level 9

    def temporary_snapshots(self) -> ops.LogOperation:
        label, ttl_ms = self.maybe(ops.BACKUP_LABEL), self.rng.choice((500, 5_000, 86_400_000))
        return ops.TakeSnapshotsOp(**self.spaces(), ident=self.ident(), label=label, kind="temporary", ttl_ms=ttl_ms)

    def add_during_update(self) -> ops.LogOperation:
        operation_type = self.rng.choice((ops.GuardedCreateOp, ops.GuardedRestoreOp))
        name, label = self.name(), self.rng.choice(LABELS)
        if self.rng.random() < 0.5:
            self.entry([ops.OpenUpdateOp(label, 5_000, [name]), ops.DeleteSpaceOp(name)])
        return operation_type(name, self.ident(), during_update=label)

    def choose_baseline(self) -> ops.LogOperation:
        return ops.SetPolicyOp(self.name(), self.settings() | {"baseline": self.rng.randrange(2)}, self.caller())
