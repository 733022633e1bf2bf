"""Generates random logs in which spaces stay idle during long series of bulk operations."""

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import Build
from tests.compat.random_log import PREFIXES, RandomLog
from tests.compat.replay import Replay

ROOMS = tuple(f"a-y{number}" for number in range(6))


class IdleLog(RandomLog):
    """Alternates between many operations on prefixes and a few of any kind, after which idle spaces catch up."""

    last_label = "v1"

    def fill(self, entries: int) -> Replay:
        rng, replay = self.rng, self.replay
        self.names = ("a-1", "a-x1", "a-x2", "b-1", *ROOMS)
        self.audit_chance = 0.02
        limits = {"update_spaces_max": 2, "chain_max": rng.choice((3, 64)), "events_max": rng.choice((8, 10_000))}
        replay.apply(ops.InitCluster("cluster", {"n1": "one"}, limits))
        replay.apply(ops.RaiseLevel(Build(self.level, f"0.{self.level}.0")))
        replay.apply(ops.OpenSessionOp())
        for level in range(4, self.level + 1):
            self.enable_kinds_of(level)
        for name in self.names:
            policy = {"ring": rng.choice((1, 3, 16)), "labelled": rng.choice((1, 2, 5, 64)), "lvc_delta": 2}
            replay.apply(ops.CreateSpaceOp(name, policy=policy | (self.maybe(self.settings()) or {})))
            replay.apply(ops.Tx(name, self.writes()))
        steps = (self.label, self.deploy, self.release, self.roll_back, self.snapshots, self.prepare, self.busy_room)
        weights = [rng.choice((0.1, 1)) * weight for weight in (10, 5, 1, 4, 1, 0.5, 0.3)]
        while replay.index < entries:
            for step in rng.choices(steps, weights, k=rng.choice((5, 20, 80))):
                self.entry([step()])
            self.add(rng.choice((0, 2, 10)))
        for name in self.names:
            replay.apply(ops.Tx(name, self.writes()), ops.Audit())
        return replay

    def label(self) -> ops.LogOperation:
        label = self.rng.choice((None, "v1", "v2", f"hour-{self.replay.index}", f"hour-{self.replay.index % 20}"))
        self.last_label = label or "v1"
        kind = self.maybe(self.rng.choice(("incremental", "full")), 0.1) or "auto"
        return ops.TakeSnapshotsOp(prefix=self.rng.choice(PREFIXES), label=label, kind=kind, ident=self.ident())

    def deploy(self) -> ops.LogOperation:
        self.entry([ops.OpenUpdateOp("v1", 5_000, prefix=self.rng.choice(PREFIXES), ident=self.caller())])
        if self.rng.random() < 0.3:
            self.entry([self.label()])
        return self.end_update()

    def release(self) -> ops.LogOperation:
        self.entry([ops.OpenUpdateOp("v2", 5_000, [self.name()])])
        for parts in (3_000, 10_000):
            self.entry([ops.GrowUpdateOp(self.update(), 3_000, "a-", parts, [])])
        return self.end_update()

    def roll_back(self) -> ops.LogOperation:
        target = self.rng.choice((f"@{self.last_label}", self.target(), self.undos[-1]))
        return ops.RollbackSpacesOp(target, self.maybe("a-", 0.7), True, self.caller())

    def busy_room(self) -> ops.LogOperation:
        """Gives a space enough automatic snapshots for them to be thinned."""
        name = self.name()
        self.entry([ops.Tx(name, self.writes()) for _ in range(12)])
        if self.rng.random() < 0.5:
            self.replay.clock_ahead_ms += self.rng.choice((-4_000_000, 4_000_000))
            self.replay.clock_ahead_ms = abs(self.replay.clock_ahead_ms)
        return ops.Tx(name, self.writes())
