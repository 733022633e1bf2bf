"""Bulk snapshots, updates and rollbacks match a model that copies every space each time.

`update_spaces_max` is the number of spaces above which bulk operations are applied lazily. In these tests, 0 makes all
of them lazy, and 1,024 none.
"""

from datetime import UTC, datetime
from random import Random
from typing import Any

import pytest

from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    AdoptOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    ExtendUpdateOp,
    GrowUpdateOp,
    KvStep,
    OpenHeldUpdateOp,
    OpenUpdateOp,
    PurgeOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import LEVEL, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal, SpacesRolledBack, UpdateInfo
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.rig import Rig

LATEST = RaiseLevel(Build(LEVEL, "new"))
PREFIXES = ("", "a", "ab", "b")
KINDS = {"label", "update", "one"}  # of rollbacks


def limits(many: int) -> StateLimits:
    return StateLimits(update_spaces_max=many)


class Model:
    """Names and bytes; what was kept of them is a copy of all."""

    def __init__(self) -> None:
        self.now: dict[str, bytes] = {}
        self.gone: list[tuple[str, bytes]] = []
        self.labels: dict[str, tuple[str, dict[str, bytes]]] = {}
        self.updates: dict[int, tuple[str | None, int, dict[str, bytes]]] = {}  # open ones: prefix, share, what was
        self.ended: dict[int, dict[str, bytes]] = {}

    def below(self, prefix: str) -> dict[str, bytes]:
        return {name: text for name, text in self.now.items() if name.startswith(prefix)}

    def become(self, then: dict[str, bytes], over) -> None:
        """Whatever `over` names is as it was then."""
        for name in [name for name in self.now if over(name) and name not in then]:
            self.gone.append((name, self.now.pop(name)))
        self.now |= {name: text for name, text in then.items() if over(name)}

    def under(self, name: str) -> bool:
        """Whether an open update goes back with it."""
        return any(name in then for _, _, then in self.updates.values())


class Life:
    """A seeded row of operations, on the model and on a node that is stopped and started now and then."""

    def __init__(self, seed: int, many: int, folder) -> None:
        self.rng = Random(seed)
        self.folder, self.limits = str(folder), limits(many)
        self.begin([])
        self.now_ms = 1_000
        self.model = Model()
        self.epochs: dict[str, int] = {}
        self.turned: set[str] = set()  # kinds of rollbacks that were not refused
        self.do(LATEST)  # for the model

    def begin(self, log: list[bytes]) -> None:
        """Of seven spaces or more some are packed all the time."""
        self.node = DurableNode(self.folder, log, limits=self.limits)
        self.node.machine.registry.spaces.objects_max = self.rng.choice([1, 3, 100])

    def do(self, operation):
        (outcome,) = self.node.apply(operation, now_ms=self.now_ms)
        return outcome

    def pass_time(self, ms: int) -> None:
        """What is due by then happens."""
        self.now_ms += ms
        updates = self.node.machine.registry.updates
        due = [number for number in self.model.updates if updates.open[number].due_ms <= self.now_ms]
        if due:
            self.node.apply(Tick(), now_ms=self.now_ms)
        for number in due:
            self.taken_back(number, "expired")

    def taken_back(self, number: int, state: str) -> None:
        prefix, _, then = self.model.updates.pop(number)
        info = self.node.machine.update_reader.get_or_refuse(number, None)
        made = [name for name in self.model.now if info.covers(name) and name not in then]
        self.model.gone = [one for one in self.model.gone if one[0] not in then or one[0] in self.model.now]
        assert (info.state, info.made or 0) == (state, len(made)), (number, made)
        self.model.become(then, lambda name: name in then or info.covers(name))
        self.fenced(then)
        if prefix is not None:
            self.model.ended[number] = then

    def fenced(self, names) -> None:
        """Whoever knows the epochs of before is refused."""
        for name in names:
            epoch = self.epochs.get(name)
            if epoch is not None:
                refused = self.do(Tx(name, [(0, memoryview(b"late"))], epoch=epoch))
                assert isinstance(refused, Refusal) and refused.code == "stale_epoch", (name, epoch, refused)

    def step(self) -> None:
        self.pass_time(1)
        rng, model = self.rng, self.model
        chance, name = rng.random(), rng.choice("ab") + rng.choice("ab") + rng.choice("12345")
        if chance < 0.14 and name not in model.now:
            other = rng.choice([None, *model.now])
            if other is not None:
                self.do(TakeSnapshotsOp([other], label="copied"))
            made = CreateSpaceOp(
                name, from_space=other, from_snapshot=other and "@copied", policy={"ring": rng.choice([16, 17])}
            )
            assert not isinstance(self.do(made), Refusal), name
            model.now[name] = b"" if other is None else model.now[other]
            model.gone = [
                one for one in model.gone if one[0] != name or not model.under(name)
            ]  # it is that one, which begins again
        elif chance < 0.18 and len(model.now) > 1:
            name, other = rng.sample(sorted(model.now), 2)
            self.do(TakeSnapshotsOp([other], label="copied"))
            assert not isinstance(self.do(AdoptOp(name, other, "@copied")), Refusal), name
            model.now[name] = model.now[other]
        elif chance < 0.55 and model.now:
            name = rng.choice(sorted(model.now))
            text = rng.randbytes(rng.choice([3, 40]))
            self.do(Tx(name, [(rng.choice([0, 5_000]), memoryview(text))]))
            model.now[name] = self.node.machine.read(name, 0, None).data
            assert text in model.now[name]
        elif chance < 0.62 and name in model.now:
            assert not isinstance(self.do(DeleteSpaceOp(name)), Refusal)
            model.gone.append((name, model.now.pop(name)))
        elif chance < 0.66:
            back = self.do(RestoreSpaceOp(name))
            found = [at for at, (gone, _) in enumerate(model.gone) if gone == name]
            assert isinstance(back, Refusal) == (not found or name in model.now), (back, found)
            if not isinstance(back, Refusal):
                model.now[name] = model.gone.pop(found[-1])[1]
        elif chance < 0.74:
            self.snapshot()
        elif chance < 0.84:
            self.open_or_grow()
        elif chance < 0.92 and model.updates:
            self.end()
        elif chance < 0.96:
            self.turn()
        elif chance < 0.98:
            self.do(Tick())
        else:
            if rng.random() < 0.7:
                self.node.checkpoint()
            self.node.close()
            self.begin(self.node.log)
        self.look()

    def snapshot(self) -> None:
        prefix, label = self.rng.choice(PREFIXES), f"l{self.rng.randrange(4)}"
        below = self.model.below(prefix)
        assert isinstance(self.do(TakeSnapshotsOp(prefix=prefix, label=label)), Refusal) == (not below)
        if below:
            self.model.labels[label] = prefix, below

    def open_or_grow(self) -> None:
        rng, model = self.rng, self.model
        prefix = rng.choice(PREFIXES)
        near = self.near(prefix)
        growing = [(number, one) for number, one in model.updates.items() if one[1] < 10_000]
        if growing and rng.random() < 0.7:
            self.grow(*growing[0])
            return
        if rng.random() < 0.4:
            outcome = self.do(OpenHeldUpdateOp("v", 60_000, keys=f"route/{self.now_ms}/"))
            model.updates[outcome.id] = None, 0, {}
            return
        outcome = self.do(OpenUpdateOp("v", 60_000, prefix=prefix))
        assert isinstance(outcome, Refusal) == bool(near or not model.below(prefix)), (outcome, near)
        if isinstance(outcome, UpdateInfo):
            model.updates[outcome.id] = prefix, 10_000, model.below(prefix)

    def near(self, prefix: str, but: int = 0) -> list[str]:
        """Prefixes of open updates that go with this one, but of one."""
        others = [one[0] for number, one in self.model.updates.items() if number != but and one[0] is not None]
        return [other for other in others if other.startswith(prefix) or prefix.startswith(other)]

    def grow(self, number: int, known: tuple[str | None, int, dict[str, bytes]]) -> None:
        """As a release does, with some that are named."""
        rng, model = self.rng, self.model
        prefix, parts, then = known
        prefix = rng.choice(PREFIXES) if prefix is None else prefix
        parts = rng.choice([share for share in (0, 3_000, 6_000, 10_000) if share >= parts])
        testers = [name for name in model.below(prefix) if rng.random() < 0.2][: self.limits.update_spaces_max]
        before = self.node.machine.update_reader.get_or_refuse(number, None)
        outcome = self.do(GrowUpdateOp(number, 60_000, prefix, parts, testers))
        if self.near(prefix, number):
            assert outcome.code == "update_in_progress"
            return
        if isinstance(outcome, Refusal):
            assert outcome.code == "bad_request" and "at most" in outcome.detail, outcome
            return
        # Who was made since in the share that there was before belongs to the version, and goes with it.
        new = [one for one in model.below(prefix) if outcome.covers(one) and not before.covers(one)]
        within = {name: model.now[name] for name in {*new, *testers}}
        model.updates[number] = prefix, parts, within | then
        self.fenced(within.keys() - then.keys())

    def end(self) -> None:
        rng, model = self.rng, self.model
        number = rng.choice(sorted(model.updates))
        if rng.random() < 0.3:
            assert self.do(ConfirmUpdateOp(number)).state == "confirmed"
            prefix, _, then = model.updates.pop(number)
            if prefix is not None:
                model.ended[number] = then
            return
        if rng.random() < 0.5:
            self.do(AbortUpdateOp(number))
            self.taken_back(number, "aborted")
        else:
            self.pass_time(self.node.machine.registry.updates.open[number].due_ms - self.now_ms)

    def turn_update(self) -> None:
        """Before an update that has ended, however it did."""
        model = self.model
        number = self.rng.choice(sorted(model.ended))
        info = self.node.machine.update_reader.get_or_refuse(number, None)
        done = self.do(RollbackSpacesOp(f"update:{number}"))
        if isinstance(done, Refusal):
            assert done.code in ("update_in_progress", "not_found"), done
            return
        self.turned.add("update")
        then = model.ended[number]
        model.become(then, lambda name: name in then or info.covers(name))

    def turn_one(self) -> None:
        """One space to before such an update, which it may not have been in."""
        model = self.model
        number, name = self.rng.choice(sorted(model.ended)), self.rng.choice(sorted(model.now))
        done = self.do(RollbackOp(name, snapshot=f"update:{number}"))
        if isinstance(done, Refusal):
            assert done.code in ("update_in_progress", "not_found"), done
            return
        self.turned.add("one")
        model.now[name] = model.ended[number][name]

    def turn(self) -> None:
        rng, model = self.rng, self.model
        if model.ended and model.now and rng.random() < 0.2:
            self.turn_one()
            return
        if model.ended and rng.random() < 0.3:
            self.turn_update()
            return
        if not model.labels:
            return
        label = rng.choice(sorted(model.labels))
        within, then = model.labels[label]
        prefix = within + rng.choice(["", "", "1"])
        near = self.near(prefix)
        before = model.below(prefix)
        done = self.do(RollbackSpacesOp(f"@{label}", prefix))
        if near:
            assert done.code == "update_in_progress"
            return
        if isinstance(done, Refusal):  # some have had so many newer snapshots, or were restored as another space
            assert done.code == "not_found", done
            return
        assert isinstance(done, SpacesRolledBack)
        self.turned.add("label")
        model.become({name: text for name, text in then.items() if name.startswith(prefix)},
                     lambda name: name.startswith(prefix))  # fmt: skip
        self.look()
        if rng.random() < 0.4:
            undone = self.do(RollbackSpacesOp(f"@{done.undo}", rng.choice([prefix, None])))
            assert isinstance(undone, SpacesRolledBack), undone
            model.become(before, lambda name: name.startswith(prefix))

    def look(self) -> None:
        machine = self.node.machine
        shown = {info.name: info for info in machine.list_spaces(limit=100)}
        assert shown.keys() == self.model.now.keys()
        for name, text in self.model.now.items():
            read = machine.read(name, 0, None)
            assert read.data == text, name
            assert (read.lvc, read.epoch) == (shown[name].lvc, shown[name].epoch)
            assert read.epoch >= self.epochs.get(name, 0), "an epoch never goes back"
            self.epochs[name] = read.epoch
        for number, (_, _, then) in self.model.updates.items():
            for name, text in then.items():
                if name not in self.model.now:
                    continue
                assert machine.read(name, 0, None, snapshot=self._before(number, name)).data == text, (number, name)

    def _before(self, number: int, name: str) -> str:
        """The snapshot that the update took of the space."""
        found = [info.id for info in self.node.machine.snapshots(name) if info.reason == "update"]
        info = self.node.machine.update_reader.get_or_refuse(number, name)
        return str(next((part.snapshot for part in info.parts if part.space == name), found[0] if found else 0))


@pytest.mark.parametrize("many", slow_after(1, [2, 0, 1_024]))
@pytest.mark.parametrize("seed", slow_after(1, range(2)))
def test_random_bulk_operations_match_the_model(seed, many, tmp_path):
    life = Life(seed, many, tmp_path)
    for _ in range(250):
        life.step()
    for _ in range(500):  # each kind of rollback may be refused, but not always
        if life.turned != KINDS:
            life.step()
            life.turn()
            life.look()
    assert life.turned == KINDS
    again = DurableNode(str(tmp_path / "again"), life.node.log, limits=limits(many))
    assert everything(again) == everything(life.node), "whenever a node was started, its state is the same"


NAMES = ("a1", "a2", "b1")


@pytest.fixture(params=[1, 1_024])
def rig(request) -> Rig:
    """Three spaces that hold `old`; more than one, or none of them, follow bulk operations in their turn."""
    made = Rig(limits=limits(request.param))
    made.apply(*[CreateSpaceOp(name, policy={"labelled": 1}) for name in NAMES])
    write(made, b"old")
    return made


def write(rig: Rig, text: bytes, names: tuple[str, ...] = NAMES) -> None:
    rig.apply(*[Tx(name, [(0, memoryview(text))]) for name in names])


def contents(rig: Rig) -> list[bytes]:
    return [rig.bytes_of(name) for name in NAMES]


def epochs(rig: Rig) -> list[int]:
    return [rig.machine.space(name).epoch for name in NAMES]


def test_abort_restores_spaces_deleted_during_the_update(rig: Rig) -> None:
    """Services close rooms while a version is on trial, and open others under the same names."""
    update = rig.one(OpenUpdateOp("v", 60_000, prefix=""))
    write(rig, b"bad")
    before = epochs(rig)
    rig.apply(DeleteSpaceOp("a1"), DeleteSpaceOp("a2"), PurgeOp())
    assert rig.one(OpenUpdateOp("other", 60_000, ["b1"])).code == "update_in_progress"
    made = rig.one(CreateSpaceOp("a2", policy={"labelled": 1}))
    assert made.created and rig.bytes_of("a2") == b"" and made.info.epoch > before[1]
    assert "has page_size 4096, not 8192" in rig.one(CreateSpaceOp("a1", page_size=8192)).detail
    write(rig, b"new", ("a2",))
    assert rig.one(AbortUpdateOp(update.id)).notice == "spaces that had been deleted meanwhile and came back: 1"
    assert contents(rig) == [b"old"] * 3
    told = [(event.type, event.space) for event in rig.machine.events(0, limit=100) if event.type[:6] == "space."]
    assert told == [("space.deleted", "a1"), ("space.deleted", "a2"), ("space.restored", "a1")]
    assert rig.machine.registry.covered_bytes == 0 and not rig.machine.registry.covered_deletions


@pytest.mark.parametrize("many", [0, 1_024])
def test_abort_restores_policy_and_snapshots_of_a_recreated_space(many, tmp_path) -> None:
    """The version on trial has a policy of its own and takes snapshots. The old one opens its spaces as ever."""
    kept, other = {"labelled": 3, "interval_s": 60}, {"labelled": 1, "ring": 1, "interval_s": 0}
    log: list[bytes] = []
    node = DurableNode(str(tmp_path), log, limits=limits(many))
    node.apply(CreateSpaceOp("a1", max_pages=9, policy=kept), now_ms=1)
    for label in ("good", "better"):
        write_one = Tx("a1", [(0, memoryview(label.encode()))])
        node.apply(write_one, TakeSnapshotsOp(["a1"], label=label, ttl_ms=500 if label == "good" else None), now_ms=2)
    (update,) = node.apply(OpenUpdateOp("v", 60_000, prefix=""), now_ms=3)
    for text in (b"bad", b"worse"):
        node.apply(DeleteSpaceOp("a1"), CreateSpaceOp("a1", max_pages=8, policy=other), now_ms=4)
        node.apply(Tx("a1", [(0, memoryview(text))]), TakeSnapshotsOp(["a1"], label="mine"), now_ms=5)
    node.checkpoint()
    node.close()
    node = DurableNode(str(tmp_path), log, limits=limits(many))
    assert {"good", "better", "mine"} == set(node.machine.registry.by_name["a1"].labels)
    node.apply(AbortUpdateOp(update.id), now_ms=1_000)
    (opened,) = node.apply(CreateSpaceOp("a1", max_pages=9, policy=kept), now_ms=1_001)
    assert not opened.created and node.machine.read("a1", 0, None).data == b"better"
    assert {"better", "mine"} == set(node.machine.registry.by_name["a1"].labels), "the time of `good` was over"
    assert node.machine.registry.by_name["a1"].interval_due_ms in (61_000, 61_001), "it follows now or with its turn"
    node.close()


def test_space_deleted_during_a_confirmed_update_stays_deleted(rig: Rig) -> None:
    update = rig.one(OpenUpdateOp("v", 60_000, prefix=""))
    write(rig, b"new")
    rig.one(DeleteSpaceOp("a1"))
    assert [info.state for info in rig.machine.update_reader.list_newest("a1")] == ["open"], (
        "whoever knows only the name finds it"
    )
    rig.one(CreateSpaceOp("c1"))
    done = rig.one(ConfirmUpdateOp(update.id, "a1"))
    assert (done.state, done.touched, done.made) == ("confirmed", 3, 1)
    assert "a1" not in rig.machine.registry.by_name and not rig.machine.registry.covered_deletions
    rig.one(RestoreSpaceOp("a1"))
    assert contents(rig) == [b"new"] * 3
    assert not any(one.covered for one in rig.machine.registry.by_name["a1"].snapshots.values())


def test_restore_is_refused_if_an_open_update_needs_the_name(rig: Rig) -> None:
    rig.apply(DeleteSpaceOp("a1"), CreateSpaceOp("a1"))
    first = rig.machine.registry.deleted_spaces[0][1]
    update = rig.one(OpenUpdateOp("v", 60_000, prefix=""))
    rig.one(DeleteSpaceOp("a1"))
    assert rig.one(RestoreSpaceOp("a1", uid=first)).code == "update_in_progress"
    rig.one(AbortUpdateOp(update.id))
    assert contents(rig) == [b"", b"old", b"old"]


def test_delete_is_refused_if_the_update_could_not_restore_the_space(rig: Rig) -> None:
    rig.machine.registry.deleted_spaces_max = 1
    update = rig.one(OpenUpdateOp("v", 60_000, prefix=""))
    rig.one(DeleteSpaceOp("a1"))
    refused = rig.one(DeleteSpaceOp("a2"))
    assert refused.code == "update_in_progress" and "no room to keep" in refused.detail
    rig.one(AbortUpdateOp(update.id))
    assert contents(rig) == [b"old"] * 3


def test_undo_snapshot_does_not_evict_the_rollback_target(rig: Rig) -> None:
    """Both are labelled, and these spaces keep one of them."""
    rig.one(TakeSnapshotsOp(prefix="", label="good"))
    write(rig, b"new")
    assert rig.one(RollbackSpacesOp("@good", "")).changed == 3
    assert contents(rig) == [b"old"] * 3


def test_refusal_for_an_evicted_update_snapshot_suggests_its_time(rig: Rig) -> None:
    """These spaces keep the snapshot of one update, and the archive keeps times for longer."""
    update = rig.one(OpenUpdateOp("v2", 60_000, prefix=""))
    write(rig, b"new")
    rig.one(ConfirmUpdateOp(update.id))
    rig.one(ConfirmUpdateOp(rig.one(OpenUpdateOp("later", 60_000, prefix="")).id))
    opened = datetime.fromtimestamp(update.opened_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    assert f"name its time: {opened}." in rig.one(RollbackSpacesOp("update:v2", "")).detail


def test_rollback_of_an_update_affects_only_its_spaces(rig: Rig) -> None:
    update = rig.one(OpenUpdateOp("v2", 60_000, prefix="a")).id
    write(rig, b"new")
    rig.one(ConfirmUpdateOp(update))
    before = epochs(rig)
    assert rig.one(RollbackSpacesOp("update:v2", "")).code == "not_found", "there is no such moment of all spaces"
    assert rig.one(RollbackSpacesOp("update:v2")).changed == 2
    assert contents(rig) == [b"old", b"old", b"new"]
    assert epochs(rig)[2] == before[2]


def test_small_release_step_gives_its_spaces_a_new_epoch() -> None:
    rig = Rig(limits=limits(0))
    rig.apply(CreateSpaceOp("aa4"), OpenHeldUpdateOp("v2", 60_000, keys="route/a/"))
    before = rig.machine.space("aa4").epoch
    rig.one(GrowUpdateOp(1, 60_000, "a", 3_000))  # of one space
    assert rig.one(Tx("aa4", [(0, memoryview(b"late"))], epoch=before)).code == "stale_epoch"


def test_release_can_be_rolled_back_for_a_narrower_prefix(rig: Rig) -> None:
    rig.one(OpenHeldUpdateOp("v2", 60_000, keys="route/a/"))
    for parts in (3_000, 10_000):
        rig.one(GrowUpdateOp(1, 60_000, "a", parts))
    write(rig, b"new")
    rig.apply(ConfirmUpdateOp(1), CreateSpaceOp("a19"))
    assert rig.one(RollbackSpacesOp("update:v2", "b")).code == "not_found"
    done = rig.one(RollbackSpacesOp("update:v2", "a1"))
    assert (done.changed, done.made) == (1, 1)
    assert contents(rig) == [b"old", b"new", b"new"]


def test_rollback_of_a_partial_release_skips_uncovered_spaces(rig: Rig) -> None:
    update = rig.one(OpenUpdateOp("v2", 60_000, spaces=["b1"])).id
    rig.one(GrowUpdateOp(update, 60_000, "", 1))  # a share with no space in it
    write(rig, b"new")
    rig.one(ConfirmUpdateOp(update))
    before = epochs(rig)
    rig.one(CreateSpaceOp("a3"))
    done = rig.one(RollbackSpacesOp("update:v2"))
    assert (done.changed, done.made) == (1, 0)
    assert contents(rig) == [b"new", b"new", b"old"]
    assert epochs(rig)[:2] == before[:2]


@pytest.mark.parametrize("end", [AbortUpdateOp, ConfirmUpdateOp])
def test_space_added_to_an_update_twice_keeps_its_first_snapshot(rig: Rig, end: type) -> None:
    update = rig.one(OpenUpdateOp("v2", 60_000, spaces=["a1"])).id
    write(rig, b"new", ("a1",))
    rig.one(GrowUpdateOp(update, 60_000, "a", 10_000))
    write(rig, b"newer", ("a1", "a2"))
    rig.one(ExtendUpdateOp(update, 60_000, ["a1", "a2"]))
    rig.one(end(update))
    assert contents(rig) == ([b"old"] * 3 if end is AbortUpdateOp else [b"newer", b"newer", b"old"])
    for name in ("a1", "a2"):
        rig.one(CreateSpaceOp(name))  # changes nothing, and it follows
        space = rig.machine.registry.by_name[name]
        assert (space.update, space.state) == (0, "active")
        assert not any(snapshot.covered for snapshot in space.snapshots.values())


def test_rollback_is_refused_if_all_spaces_of_the_moment_were_deleted(rig: Rig) -> None:
    update = rig.one(OpenUpdateOp("v2", 60_000, spaces=["b1"])).id
    rig.apply(ConfirmUpdateOp(update), DeleteSpaceOp("b1"), CreateSpaceOp("b1"))
    before = [rig.machine.space(name).epoch for name in ("a1", "a2")]
    assert rig.one(RollbackSpacesOp("update:v2")).code == "not_found"
    assert [rig.machine.space(name).epoch for name in ("a1", "a2")] == before


def test_recreated_space_does_not_block_the_rollback_of_its_update(rig: Rig) -> None:
    rig.machine.registry.set_limits(limits(2))
    update = rig.one(OpenUpdateOp("v2", 60_000, spaces=["a1", "b1"])).id
    write(rig, b"new")
    rig.apply(ConfirmUpdateOp(update), DeleteSpaceOp("b1"), CreateSpaceOp("b1"))
    write(rig, b"anew", ("b1",))
    assert rig.one(RollbackSpacesOp("update:v2")).changed == 1
    assert contents(rig) == [b"old", b"new", b"anew"]


def test_restarted_node_applies_bulk_operations_at_the_same_entry(tmp_path) -> None:
    """It has no timers of snapshots that went before their time."""
    node = DurableNode(str(tmp_path), [], limits=limits(1))
    node.apply(CreateSpaceOp("a", policy={"ring": 1}), CreateSpaceOp("b"), now_ms=1_000)
    node.apply(TakeSnapshotsOp(["a"], ttl_ms=500), TakeSnapshotsOp(["a"]), now_ms=1_100)
    node.checkpoint()
    twin = DurableNode(str(tmp_path / "twin"), list(node.log), limits=limits(1))
    node.close()
    node = DurableNode(str(tmp_path), node.log, limits=limits(1))
    for one in (node, twin):
        one.apply(TakeSnapshotsOp(prefix="", label="x"), now_ms=1_200)
        one.apply(Tick(), now_ms=2_000)
    assert everything(node) == everything(twin)


def test_reused_name_has_one_space_after_a_rollback(tmp_path):
    """Two living spaces of one name would stop every node at its next deletion."""
    for keep_new, many, named in [(True, 0, None), (True, 1_024, None), (False, 0, ["a1", "a2"]), (False, 0, None)]:
        life = Life(0, many, tmp_path / f"{keep_new}{many}{named}")
        for name in ("a1", "a2"):
            life.do(CreateSpaceOp(name))
            life.do(Tx(name, [(0, memoryview(b"old"))]))
        life.do(TakeSnapshotsOp(spaces=named, prefix=None if named else "a", label="good"))
        life.do(DeleteSpaceOp("a1"))
        life.do(CreateSpaceOp("a1"))
        life.do(Tx("a1", [(0, memoryview(b"new"))]))
        done = life.do(RollbackSpacesOp("@good", None if named else "a", keep_new=keep_new))
        assert (done.made, done.restored) == ((0, 0) if keep_new else (1, 1))
        assert life.node.machine.read("a1", 0, None).data == (b"new" if keep_new else b"old")
        assert [info.name for info in life.node.machine.list_spaces()] == ["a1", "a2"]
        assert not isinstance(life.do(DeleteSpaceOp("a1")), Refusal)


@pytest.mark.parametrize("prefix", ["a", None])
@pytest.mark.parametrize("many", [0, 1_024])
@pytest.mark.parametrize("together", [True, False])
def test_undo_changes_only_the_spaces_that_the_rollback_changed(together: bool, many: int, prefix: str | None) -> None:
    """Whatever people have done since in other spaces stays, however often it goes to and fro."""
    rig = Rig(limits=limits(many))

    def now() -> dict[str, str]:
        return {info.name: rig.bytes_of(info.name).decode() for info in rig.machine.list_spaces()}

    names = ["a-bad", "a-gone", "a-played", "a-closed"]
    for name in names:
        rig.apply(CreateSpaceOp(name), put(name, "good"))
    rig.one(TakeSnapshotsOp(prefix="a", label="good") if together else TakeSnapshotsOp(names, label="good"))
    rig.apply(put("a-bad", "evil"))
    if together:
        rig.apply(DeleteSpaceOp("a-gone"), CreateSpaceOp("a-new"), put("a-new"))
    done = rig.one(RollbackSpacesOp("@good", "a"))
    assert now() == dict.fromkeys(names, "good")
    rig.apply(put("a-played", "more"), DeleteSpaceOp("a-closed"), CreateSpaceOp("a-later"), put("a-later"))
    others = {"a-played": "more", "a-later": "x"}
    back = {"a-bad": "evil", "a-new": "x"} if together else {"a-bad": "evil", "a-gone": "good"}
    for then in (back, {"a-bad": "good", "a-gone": "good"}, back):
        known = rig.machine.space("a-played").epoch
        done = rig.one(RollbackSpacesOp(f"@{done.undo}", prefix))
        assert isinstance(done, SpacesRolledBack) and now() == then | others
        assert rig.machine.space("a-played").epoch == known, "its players go on"


def test_undo_includes_spaces_whose_rollback_is_pending(tmp_path):
    life, names = Life(0, 0, tmp_path), [f"a{number}" for number in range(40)]
    for name in names:
        life.do(CreateSpaceOp(name))
    life.do(TakeSnapshotsOp(prefix="a", label="good"))
    for name in names:
        life.do(Tx(name, [(0, memoryview(b"new"))]))
    done = life.do(RollbackSpacesOp("@good", "a"))
    assert life.node.machine.registry.bulk.pending
    assert life.do(RollbackSpacesOp(f"@{done.undo}")).changed == len(names)
    assert {bytes(life.node.machine.read(name, 0, None).data) for name in names} == {b"new"}


def test_rollback_restores_spaces_before_purging_the_oldest_deleted_ones(tmp_path):
    life = Life(0, 0, tmp_path)
    life.node.machine.registry.deleted_spaces_max = 2
    for name in ("a1", "a2"):
        life.do(CreateSpaceOp(name))
    life.do(TakeSnapshotsOp(prefix="a", label="good"))
    for name in ("a1", "a2"):
        life.do(DeleteSpaceOp(name))
        life.do(CreateSpaceOp(f"{name}-new"))
    assert life.do(RollbackSpacesOp("@good", "a")).restored == 2
    assert [info.name for info in life.node.machine.list_spaces()] == ["a1", "a2"]


def test_rollback_of_a_prefix_skips_other_spaces_of_the_update(tmp_path):
    life = Life(0, 0, tmp_path)
    for name in ("a1", "b1"):
        life.do(CreateSpaceOp(name))
    number = life.do(OpenUpdateOp("v2", 60_000, prefix="a")).id
    life.node.machine.registry.set_limits(limits(10))
    life.do(ExtendUpdateOp(number, 60_000, ["b1"]))
    for name in ("a1", "b1"):
        life.do(Tx(name, [(0, memoryview(b"new"))]))
    life.do(ConfirmUpdateOp(number))
    assert life.do(RollbackSpacesOp("update:v2", "a")).changed == 1
    assert life.node.machine.read("b1", 0, None).data == b"new"
    assert life.do(RollbackSpacesOp("update:v2")).changed == 1, "the other one is back already"
    assert life.node.machine.read("b1", 0, None).data == b""


@pytest.mark.parametrize("newer", [{"prefix": "b"}, {"spaces": ["b1"]}])
def test_update_label_is_resolved_within_the_prefix(newer: dict[str, Any]) -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a1"), CreateSpaceOp("b1"))
    for name, over in (("a1", {"prefix": "a"}), ("b1", newer)):
        number = rig.one(OpenUpdateOp("v2", 60_000, **over)).id
        rig.apply(Tx(name, [(0, memoryview(b"new"))]), ConfirmUpdateOp(number))
    assert rig.one(RollbackSpacesOp("update:v2", "a")).changed == 1
    assert (rig.bytes_of("a1"), rig.bytes_of("b1")) == (b"", b"new")
    assert rig.one(RollbackSpacesOp("update:v2", "b")).changed == 1


def guarded(rig: Rig, name: str, label: str) -> None:
    """Writes the label to the space, within an update of its own."""
    number = rig.one(OpenUpdateOp(label, 60_000, [name])).id
    rig.apply(Tx(name, [(0, memoryview(label.encode()))]), ConfirmUpdateOp(number))


def test_update_label_is_resolved_for_each_space() -> None:
    rig, names = Rig(), ["a1", "a2", "a3", "b"]
    rig.apply(*map(CreateSpaceOp, names))
    for name, label in [("a1", "v8"), ("a1", "v9"), ("a2", "v9"), ("a3", "v7"), ("b", "v9")]:
        guarded(rig, name, label)
    other = rig.one(OpenUpdateOp("other", 60_000, ["a3"])).id
    done = rig.one(RollbackSpacesOp("update:v9", "a"))
    assert done.changed == 2 and [rig.bytes_of(name) for name in names] == [b"v8", b"", b"v7", b"v9"]
    rig.one(ConfirmUpdateOp(other))
    assert rig.one(RollbackSpacesOp(f"@{done.undo}", "a")).changed == 2
    assert [rig.bytes_of(name) for name in names] == [b"v9", b"v9", b"v7", b"v9"]


@pytest.mark.parametrize("prefix", [None, "a"])
def test_rollback_of_an_update_restores_its_deleted_named_spaces(prefix: str | None) -> None:
    rig, names = Rig(), ["a1", "a2", "b"]
    rig.apply(*map(CreateSpaceOp, names))
    rig.apply(*(Tx(name, [(0, memoryview(b"good"))]) for name in names))
    number = rig.one(OpenUpdateOp("v9", 60_000, names)).id
    rig.apply(*(Tx(name, [(0, memoryview(b"baad"))]) for name in names))
    rig.apply(DeleteSpaceOp("a2"), ConfirmUpdateOp(number), DeleteSpaceOp("b"), CreateSpaceOp("b"))

    def states() -> list[bytes | None]:
        return [rig.bytes_of(name) if name in rig.machine.registry.by_name else None for name in names]

    done = rig.one(RollbackSpacesOp("update:v9", prefix))
    assert (done.changed, done.restored, states()) == (2, 1, [b"good", b"good", b""])
    for then in [[b"baad", None, b""], [b"good", b"good", b""]] * 2:
        done = rig.one(RollbackSpacesOp(f"@{done.undo}"))
        assert (done.changed, states()) == (1, then)


def test_refusal_of_a_wider_prefix_reports_the_prefix_of_the_update() -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a1"), CreateSpaceOp("ab1"))
    rig.one(ConfirmUpdateOp(rig.one(OpenUpdateOp("v9", 60_000, prefix="ab")).id))
    assert "over the prefix 'ab'" in rig.one(RollbackSpacesOp("update:v9", "a")).detail


def test_rollback_is_refused_if_the_update_of_one_space_is_forgotten() -> None:
    rig = Rig(limits=StateLimits(updates_kept_max=1))
    for name in ("a1", "a2", "a3"):
        rig.one(CreateSpaceOp(name))
        guarded(rig, name, "v9")
    assert "'a1', or it ended long ago" in rig.one(RollbackSpacesOp("update:v9", "a")).detail


def test_route_and_spaces_are_rolled_back_atomically(rig: Rig) -> None:
    """One entry: whoever serves these spaces next finds them as they were, and whoever served them is refused."""
    update = rig.one(OpenUpdateOp("v2", 60_000, prefix="a")).id
    write(rig, b"new")
    rig.one(ConfirmUpdateOp(update))
    for _ in range(24):
        rig.now_ms += 3_600_000
        rig.one(TakeSnapshotsOp(prefix=""))  # it can be taken back a day later, whatever else was kept since
    guard = rig.one(OpenUpdateOp("mine", 60_000, spaces=["b1"])).id
    before = contents(rig), epochs(rig)

    def turn(*steps: KvStep) -> Any:
        return rig.one(RollbackSpacesOp("update:v2", keep_new=True, fence="", steps=[*steps]))

    assert turn(KvStep("set", "current", b"v1")).code == "update_in_progress", "b1 would get a new epoch"
    rig.one(ConfirmUpdateOp(guard))
    assert turn(KvStep("set", "other", b"v1"), KvStep("cas", "current", b"v1", index=7)).code == "conflict"
    assert (contents(rig), epochs(rig)) == before and rig.machine.registry.kv.get("other") is None
    done = turn(KvStep("set", "current", b"v1"))
    assert rig.machine.registry.kv.get("current").value == b"v1"
    assert (contents(rig), epochs(rig)) == ([b"old", b"old", b"new"], [done.epoch] * 3)


def test_deleted_space_is_restorable_by_uid_after_its_name_was_reused() -> None:
    """A service makes the space that it misses, and whoever deletes that one has deleted it last."""
    rig = Rig()
    old = rig.one(CreateSpaceOp("a")).info.uid
    rig.apply(Tx("a", [(0, memoryview(b"good"))]), DeleteSpaceOp("a"), CreateSpaceOp("a"))
    refused = rig.one(RestoreSpaceOp("a"))
    assert refused.code == "conflict" and f"uid {old}" in refused.detail
    rig.one(DeleteSpaceOp("a"))
    assert rig.one(RestoreSpaceOp("a", uid=old + 1_000)).code == "not_found"
    assert rig.one(RestoreSpaceOp("a", uid=old)).info.uid == old
    assert rig.bytes_of("a") == b"good"


def test_label_from_before_an_upgrade_remains_usable() -> None:
    """Level 2 took snapshots of many spaces one by one, more of them than one update may have."""
    rig = Rig(limits=limits(3), level=2)
    for number in range(6):
        rig.one(CreateSpaceOp(f"a{number}"))
        rig.one(Tx(f"a{number}", [(0, memoryview(b"good"))]))
    assert len(rig.one(TakeSnapshotsOp(prefix="a", label="before")).snapshots) == 6
    rig.now_ms += 1_000
    rig.one(LATEST)
    for name in ("a0", "a5", "new"):
        if name == "new":
            rig.one(CreateSpaceOp("a-new"))
            name = "a-new"
        rig.one(Tx(name, [(0, memoryview(b"bad!"))]))
    refused = rig.one(RollbackSpacesOp(prefix="a", to="@before"))
    assert isinstance(refused, Refusal) and "--keep-new" in refused.detail
    assert "name its time: 1970-01-01T01:00:01.000Z" in refused.detail
    epoch = rig.machine.space("a-new").epoch
    done = rig.one(RollbackSpacesOp(prefix="a", to="@before", keep_new=True))
    assert isinstance(done, SpacesRolledBack) and (done.changed, done.made) == (2, 0)
    assert [rig.bytes_of(f"a{number}") for number in range(6)] == [b"good"] * 6 and rig.bytes_of("a-new") == b"bad!"
    rig.one(Tx("a-new", [(0, memoryview(b"more"))], epoch=epoch))  # its writers go on
    undone = rig.one(RollbackSpacesOp(to=f"@{done.undo}"))
    assert isinstance(undone, SpacesRolledBack) and rig.bytes_of("a0") == b"bad!" and rig.bytes_of("a-new") == b"more"


def put(name: str, text: str = "x") -> Tx:
    return Tx(name, [(0, memoryview(text.encode()))])


def counts(done) -> tuple[int, int]:
    return done.changed, done.writes


@pytest.mark.parametrize("many", [1, 1_024])
@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("full", [True, False])
def test_rollback_counts_writes_but_not_earlier_rollbacks(many: int, together: bool, full: bool) -> None:
    rig = Rig(limits=limits(many))
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2")))
    rig.apply(put("a1"), put("a2"))
    for names in [["a1", "a2"]] if together else [["a1"], ["a2"]]:
        rig.one(TakeSnapshotsOp(names, label="good", kind="full" if full else "auto"))
    rig.apply(*[put("a1", "bad")] * 3)
    back = RollbackSpacesOp("@good", "a")
    done = rig.one(back)
    assert counts(done) == (1, 3)
    for _ in range(2):
        assert counts(rig.one(back)) == (0, 0), "nobody has written since"
    rig.apply(put("a1", "bad again"), put("a2", "bad too"))
    rig.one(TakeSnapshotsOp(["a1"], label="later"))
    rig.one(put("a1", "worse"))
    assert counts(rig.one(back)) == (2, 3)
    assert counts(rig.one(RollbackSpacesOp(f"@{done.undo}", "a"))) == (1, 0), "what was undone comes back"
    assert rig.bytes_of("a1")[:3] == b"bad" and counts(rig.one(back)) == (1, 3)
    rig.one(put("a1"))
    assert counts(rig.one(RollbackSpacesOp("@later", "a1"))) == (1, 1)
