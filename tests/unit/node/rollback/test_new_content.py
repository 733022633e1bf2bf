"""One log entry replaces the content of many spaces atomically."""

import random
from contextlib import nullcontext

import msgspec
import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    Replacement,
    ReplaceSpacesOp,
    RollbackSpacesOp,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_replacements,
    pack_pages,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.pages.damage import LocalCorruption
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, slot_of

PAGE = 4096


def made(machine, name: str, new: bytes, *, lvc: int = 0) -> Replacement:
    """What makes `new` of the present state."""
    space, old = machine.space(name), machine.read(name, 0, None).data
    pages = [at for at in range(-(-len(new) // PAGE)) if new[at * PAGE :][:PAGE] != old[at * PAGE :][:PAGE]]
    content = pack_pages([new[at * PAGE :][:PAGE].ljust(PAGE, b"\0") for at in pages])
    return Replacement(space.uid, space.lvc, lvc, len(new), pages, content)


def room(spaces: list[Replacement]) -> dict[int, int]:
    return {PAGE: sum(len(one.pages) for one in spaces)}


@pytest.mark.parametrize("seed", slow_after(4, range(16)))
def test_random_replacements_and_undos_match_the_model(seed: int) -> None:
    """Random writes, replacements and ways back; each space follows at some time, and nobody can tell when."""
    rig, rng = Rig(), random.Random(seed)
    truth = {f"a{number}": b"" for number in range(30)}
    rig.apply(*map(CreateSpaceOp, truth))
    left: dict[str, dict[str, bytes]] = {}
    text = lambda: rng.randbytes(rng.choice([1, 90, 5_000, 13_000]))  # noqa: E731
    for _ in range(60):
        some = rng.sample(sorted(truth), rng.choice([1, 3, 20]))
        what = rng.random()
        if what < 0.4:
            for name in some[:3]:
                new = text()
                rig.one(Tx(name, [(0, memoryview(new))], size=len(new)))
                truth[name] = new
        elif what < 0.8:
            news = {name: text() for name in some}
            epochs = {name: rig.machine.space(name).epoch for name in truth}
            before, spaces = dict(truth), [made(rig.machine, name, new) for name, new in news.items()]
            staged, parts = spaces[: rng.randrange(len(spaces) + 1)], 0
            if staged:
                old = [Replacement(one.uid, 0, 0, 0, [], b"") for one in spaces[len(staged) :]]  # made anew since
                raw = encode_replacements([*staged, *old])
                for parts, start in enumerate(range(0, len(raw), 9_000), 1):
                    rig.one(StagePart("s", parts - 1, [(start, memoryview(raw[start : start + 9_000]))]))
            late = rng.random() < 0.2
            if late:
                rig.one(Tx(some[-1], [(0, memoryview(b"late"))]))
                truth[some[-1]] = b"late" + truth[some[-1]][4:]
            stage = "s" if staged else None
            asked = ReplaceSpacesOp("x", spaces[len(staged) :], room(spaces), stage=stage, stage_parts=parts)
            done = rig.one(asked)
            if late:
                assert done.code == "rate_limited" and some[-1] in done.detail
                rig.one(Tx("", [], stage="s"))
            else:
                truth |= news
                left[f"@{done.undo}"] = {name: before[name] for name in some}
                assert done.changed == len(some)
                for name in truth:
                    assert rig.machine.space(name).epoch == (done.epoch if name in news else epochs[name])
        elif left:
            label = rng.choice(list(left)[-2:])
            rig.one(RollbackSpacesOp(label))
            truth |= left[label]
        for _ in range(rng.choice([0, 0, 1, 5])):
            rig.one(Tick())
        assert {name: rig.bytes_of(name) for name in truth} == truth
    for _ in range(10):
        rig.one(Tick())
    bulk = rig.machine.registry.bulk
    assert not (bulk.replacements or bulk.replacement_pages or bulk.pending), "all have followed"
    check_references(rig.heaps)


def test_refused_replacement_changes_nothing() -> None:
    rig = Rig()
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2")), Tx("a1", [(0, memoryview(b"bad!"))]))
    spaces = [made(rig.machine, name, b"good") for name in ("a1", "a2")]
    rig.one(OpenUpdateOp("v2", 1_000, ["a2"]))
    assert rig.one(ReplaceSpacesOp("x", spaces, room(spaces))).code == "update_in_progress"
    rig.now_ms += 2_000
    rig.one(Tick())
    assert rig.one(ReplaceSpacesOp("x", [], {})).code == "bad_request"
    assert rig.one(ReplaceSpacesOp("x", spaces, room(spaces), stage="gone", stage_parts=1)).code
    rig.one(DeleteSpaceOp("a2"))
    assert rig.one(ReplaceSpacesOp("x", spaces, room(spaces))).code == "rate_limited"
    assert rig.bytes_of("a1") == b"bad!"


def test_pending_replacements_survive_a_restart(tmp_path) -> None:
    """Some spaces have followed then, and some not."""
    names, limits = [f"a{number}" for number in range(40)], StateLimits()
    node = DurableNode(str(tmp_path), [], limits=limits)
    node.apply(*map(CreateSpaceOp, names), now_ms=1_000)
    node.apply(*(Tx(name, [(0, memoryview(b"bad!"))]) for name in names), now_ms=1_000)
    spaces = [made(node.machine, name, b"good" + name.encode()) for name in names]
    node.apply(ReplaceSpacesOp("x", spaces, room(spaces)), now_ms=2_000)
    node.apply(Tx("a39", [(0, memoryview(b"G"))]), now_ms=2_000)
    node.checkpoint()
    assert node.machine.registry.bulk.pending, "this shall be in the middle of it"
    twin = DurableNode(str(tmp_path / "twin"), list(node.log), limits=limits)
    node.close()
    node = DurableNode(str(tmp_path), node.log, limits=limits)
    for one in (node, twin):
        for now_ms in range(2_001, 2_010):
            one.apply(Tick(), now_ms=now_ms)
        found = {name: one.machine.read(name, 0, None).data for name in names}
        assert found == {name: b"good" + name.encode() for name in names} | {"a39": b"Gooda39"}
    assert everything(node) == everything(twin)


def test_space_already_restored_to_a_label_is_not_counted_again() -> None:
    rig = Rig()
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2")), Tx("a1", [(0, memoryview(b"good"))]))
    rig.one(TakeSnapshotsOp(prefix="a", label="evening"))
    rig.apply(Tx("a1", [(0, memoryview(b"bad!"))]), Tx("a2", [(0, memoryview(b"more"))]))
    spaces = [msgspec.structs.replace(made(rig.machine, "a1", b"good", lvc=1), undone=1)]
    assert rig.one(ReplaceSpacesOp("x", spaces, room(spaces))).writes == 1
    done = rig.one(RollbackSpacesOp("@evening", "a"))
    assert (done.changed, done.writes) == (1, 1), "only a2"


@pytest.mark.parametrize("unread", [True, False])
@pytest.mark.parametrize("is_replaced", [True, False])
def test_corrupt_page_is_not_copied_and_does_not_stop_the_node(unread: bool, is_replaced: bool) -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(b"good\0\0"))]), TakeSnapshotsOp(["a"]))
    whole = made(rig.machine, "a", b"best")
    spaces = [whole if is_replaced else msgspec.structs.replace(whole, pages=[], content=pack_pages([]))]
    Rotter(rig.heaps).rot(*slot_of(rig, "a", 0), unread=unread)
    with nullcontext() if is_replaced else pytest.raises(LocalCorruption):  # then the node copies another's state
        rig.one(ReplaceSpacesOp("x", spaces, room(spaces)))
        rig.one(Tick())
        assert rig.bytes_of("a") == b"best"
        check_references(rig.heaps)
