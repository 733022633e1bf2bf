"""A caretaker stores each memento atomically, even with unknown outcomes and concurrent writers."""

from typing import Any

import pytest

import lastgood
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.unreliable_space import Doubtful


class Scores:
    """An originator."""

    codec = lastgood.JsonCodec(dict[str, int], name="scores", version=1)

    def __init__(self, **scores: int) -> None:
        self.by_name = scores

    def save(self) -> lastgood.Memento:
        return self.codec.pack(self.by_name)

    def restore(self, memento: lastgood.Memento) -> None:
        self.by_name = self.codec.unpack(memento)


async def test_kept_mementos_are_listed_and_restored(room: lastgood.Space, cluster: FakeCluster) -> None:
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    first = await caretaker.keep("one")
    scores.by_name["ann"] = 2
    await caretaker.keep("two")
    scores.by_name["ann"] = 3
    assert [kept.label async for kept in caretaker.kept()] == ["two", "one"]
    assert (await caretaker.restore("one")).snapshot == first.snapshot and scores.by_name == {"ann": 1}
    assert (await caretaker.restore()).label == "two" and scores.by_name == {"ann": 2}
    assert (await caretaker.memento("one")) == Scores(ann=1).save()
    assert cluster.spaces["room"].content == bytes(Scores(ann=2).save()) + b"two"
    with pytest.raises(lastgood.NotFound):
        await caretaker.restore("three")


async def test_restore_after_rollback_uses_current_content(room: lastgood.Space) -> None:
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    good = await caretaker.keep("good")
    scores.by_name = {"ann": -1}
    await caretaker.keep("v2")
    await room.rollback("good")
    assert (await caretaker.restore()) == good and scores.by_name == {"ann": 1}
    assert await room.load() == {"ann": 1}
    await room.put(Scores(ann=5).save())
    assert (await caretaker.restore()).label == "" and scores.by_name == {"ann": 5}
    await caretaker.keep("six")
    assert (await caretaker.restore()).label == "six"


async def test_reused_label_selects_newest_memento(room: lastgood.Space) -> None:
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    await caretaker.keep("same")
    scores.by_name = {"ann": 2, "bob": 5}
    await caretaker.keep("same")
    scores.by_name = {}
    await caretaker.keep("shorter")
    await caretaker.restore("same")
    assert scores.by_name == {"ann": 2, "bob": 5}


async def test_another_caretaker_restores_kept_memento(room: lastgood.Space, store: lastgood.Store) -> None:
    await lastgood.Caretaker(room, Scores(ann=1)).keep("one")
    other = Scores()
    taker = lastgood.Caretaker(await store.space("room"), other)
    await taker.restore()
    assert other.by_name == {"ann": 1}
    await taker.keep("two")


async def test_snapshots_of_ordinary_saves_are_skipped(room: lastgood.Space) -> None:
    await room.save({"ann": 1, "chat": "x" * 100})
    await room.snapshot("old")
    caretaker = lastgood.Caretaker(room, Scores(ann=2))
    await caretaker.keep("new")
    assert [one.label async for one in caretaker.kept()] == ["new"]
    with pytest.raises(lastgood.NotFound, match="old"):
        await caretaker.restore("old")


async def test_restore_from_empty_space_raises_not_found(room: lastgood.Space) -> None:
    caretaker = lastgood.Caretaker(room, Scores())
    with pytest.raises(lastgood.NotFound, match="nothing is kept in space room"):
        await caretaker.restore()
    with pytest.raises(ValueError, match="needs a label"):
        await caretaker.keep("")
    await room.snapshot("empty")
    with pytest.raises(lastgood.NotFound, match="nothing with label 'empty' is kept"):
        await caretaker.restore("empty")
    assert [kept async for kept in caretaker.kept()] == []


async def test_space_with_other_content_is_not_overwritten(room: lastgood.Space, cluster: FakeCluster) -> None:
    await room.write(0, b"the bytes of an arena")
    with pytest.raises(lastgood.Conflict, match="holds other bytes: a caretaker needs a space of its own"):
        await lastgood.Caretaker(room, Scores()).keep("one")
    assert cluster.spaces["room"].content == b"the bytes of an arena"


async def test_corrupt_memento_is_not_restored(room: lastgood.Space, cluster: FakeCluster) -> None:
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    kept = await caretaker.keep("one")
    held = cluster.spaces["room"].kept
    held[kept.snapshot] = held[kept.snapshot].replace(b":1}", b":9}")
    scores.by_name = {"ann": 3}
    with pytest.raises(lastgood.DamagedMemento, match="checksum"):
        await caretaker.restore("one")
    assert scores.by_name == {"ann": 3}


@pytest.mark.parametrize("tx", ["answered", "applied", "lost", "late"])
@pytest.mark.parametrize("snapshot", ["answered", "applied", "lost", "late"])
async def test_keep_resolves_unknown_outcome(
    room: lastgood.Space, cluster: FakeCluster, tx: str, snapshot: str
) -> None:
    """After `keep` returns it is kept, and what comes late changes nothing."""
    scores = Scores(ann=1)
    doubtful: Any = Doubtful(room, tx=["answered", tx], snapshot=["answered", snapshot])
    caretaker = lastgood.Caretaker(doubtful, scores)
    await caretaker.keep("one")
    scores.by_name = {"ann": 2}
    await caretaker.keep("two")
    scores.by_name = {"ann": 3}
    await caretaker.keep("three")
    for late in doubtful.late:
        try:
            await late()
        except lastgood.Conflict:
            assert tx == "late"
    assert cluster.spaces["room"].content == bytes(Scores(ann=3).save()) + b"three"
    for label, value in (("one", 1), ("two", 2), ("three", 3)):
        await caretaker.restore(label)
        assert scores.by_name == {"ann": value}
    newest = await anext(caretaker.kept())
    assert newest.label == "three"
    await caretaker.restore()
    assert scores.by_name == {"ann": 3}


@pytest.mark.parametrize("call", ["tx", "snapshot"])
@pytest.mark.parametrize("then", ["lost", "refused"])
async def test_outcome_stays_unknown_if_retry_fails(room: lastgood.Space, call: str, then: str) -> None:
    """A refusal afterwards says nothing about the first try."""
    doubtful: Any = Doubtful(room, **{call: ["lost", then]})
    caretaker = lastgood.Caretaker(doubtful, Scores(ann=1))
    with pytest.raises(lastgood.UnknownOutcome):
        await caretaker.keep("one")
    assert (await caretaker.keep("one")).label == "one"


async def test_outcome_stays_unknown_if_version_check_fails(room: lastgood.Space) -> None:
    doubtful: Any = Doubtful(room, tx=["applied"], read_version=["refused"])
    caretaker = lastgood.Caretaker(doubtful, Scores(ann=1))
    with pytest.raises(lastgood.UnknownOutcome, match="applied; then: no_leader"):
        await caretaker.keep("one")


async def test_concurrent_caretakers_keep_their_own_labels(
    room: lastgood.Space, store: lastgood.Store, cluster: FakeCluster
) -> None:
    """What a label names is what was kept under it, even when another caretaker writes in between."""
    one, two = Scores(one=1), Scores(two=2)
    other = lastgood.Caretaker(await store.space("room"), two)

    class Interrupted(Doubtful):
        async def snapshot(self, label: str) -> Any:
            if label == "one" and not self.late:
                self.late.append(lambda: room.info())
                await other.keep("two")
            return await room.snapshot(label)

    mine = lastgood.Caretaker(Interrupted(room), one)  # type: ignore[arg-type]
    await mine.keep("one")
    assert (await mine.memento("one")) == one.save() and (await mine.memento("two")) == two.save()
    assert [kept.label async for kept in mine.kept()] == ["one", "two"]


async def test_rollback_by_another_client_fences_caretaker(room: lastgood.Space, store: lastgood.Store) -> None:
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    await caretaker.keep("one")
    await (await store.space("room")).rollback("one")
    with pytest.raises(lastgood.StaleEpoch):
        await caretaker.keep("two")
    await room.resync()
    await caretaker.keep("two")


async def test_own_rollback_blocks_keep_until_restore(room: lastgood.Space) -> None:
    """The originator still has the bad state."""
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    await caretaker.keep("one")
    scores.by_name["ann"] = -1
    await caretaker.keep("bad")
    await room.rollback("one")
    with pytest.raises(lastgood.StaleEpoch):
        await caretaker.keep("two")
    await caretaker.restore()
    assert scores.by_name == {"ann": 1}
    assert (await caretaker.keep("two")).label == "two"


async def test_keep_in_aborted_guard_writes_nothing(room: lastgood.Space) -> None:
    """What the failed version does after it has restored was written, and only its label refused."""
    scores = Scores(ann=1)
    caretaker = lastgood.Caretaker(room, scores)
    await caretaker.keep("one")
    with pytest.raises(lastgood.UpdateRolledBack):
        async with room.guard("v2", 30) as update:
            await room.store.updates.abort(update.id)
            await caretaker.restore()
            scores.by_name["ann"] = -1
            with pytest.raises(lastgood.StaleEpoch):
                await caretaker.keep("bad")
    assert await room.load() == {"ann": 1}


async def test_failed_restore_and_unrelated_load_leave_caretaker_fenced(room: lastgood.Space) -> None:
    class Choosy(Scores):
        def restore(self, memento: lastgood.Memento) -> None:
            raise lastgood.Incompatible("another game's")

    caretaker = lastgood.Caretaker(room, Choosy(ann=1))
    await caretaker.keep("one")
    await room.rollback("one")
    with pytest.raises(lastgood.Incompatible):
        await caretaker.restore()
    assert await room.load() == {"ann": 1}  # a page of the same program
    with pytest.raises(lastgood.StaleEpoch):
        await caretaker.keep("two")


async def test_memento_larger_than_one_write_is_restored(room: lastgood.Space) -> None:
    codec = lastgood.FixedCodec({"text": "S4000"}, name="rows", version=1)
    rows = [(b"%d" % number,) for number in range(700)]

    class Rows:
        def save(self) -> lastgood.Memento:
            return codec.pack(rows)

        def restore(self, memento: lastgood.Memento) -> None:
            self.rows = codec.unpack(memento)

    holder = Rows()
    caretaker = lastgood.Caretaker(room, holder)
    await caretaker.keep("rows")
    await caretaker.restore()
    assert holder.rows == rows


def test_object_without_save_and_restore_is_rejected() -> None:
    for make in (lastgood.Caretaker, lastgood.sync.Caretaker):
        with pytest.raises(TypeError, match="dict is not an originator: it must define save"):
            make(None, {})  # type: ignore[arg-type]


@pytest.mark.parametrize("label", ["17", "@one", "a\nb", "x" * 129])
async def test_invalid_label_is_rejected_before_writing(room: lastgood.Space, label: str) -> None:
    with pytest.raises(lastgood.BadRequest, match="not all digits"):
        await lastgood.Caretaker(room, Scores(ann=1)).keep(label)
    assert await room.read() == b""
