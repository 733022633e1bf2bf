"""Many spaces go back to a time: all, or none where one of them can't be made anew."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from lastgood import requests
from lastgood.answers import SpacesRolledBack
from lastgood_server.cluster.answer import Answer, ProblemError
from lastgood_server.cluster.service.rollback import point_in_time
from lastgood_server.cluster.service.rollback.point_in_time import BulkRollbacks
from lastgood_server.node.log.commands import (
    BulkSnapshotOp,
    CreateSpaceOp,
    PrepareSpacesOp,
    RaiseLevel,
    Recalled,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import LEVEL, Build
from lastgood_server.node.reads.long_reads import at_once
from lastgood_server.node.reads.past_states import PastStates
from tests.unit.node.rig import Rig

AT = "1970-01-01T01:01:00Z"


class Leader:
    """All spaces were empty then; of the `thinned` one nobody knows it."""

    def __init__(self, thinned: str = "") -> None:
        self.rig, self.thinned, self.done = Rig(), thinned, []
        self.rig.one(RaiseLevel(Build(LEVEL, "new")))
        self.rig.apply(*(CreateSpaceOp(f"room-{number}") for number in range(20)))
        self.rig.now_ms = 100_000
        self.rig.apply(*(Tx(f"room-{number}", [(0, memoryview(b"bad"))]) for number in range(20)))
        feed = SimpleNamespace(wall_ms=lambda: 1 << 40)
        host = SimpleNamespace(machine=self.rig.machine, archivist=None, feed=feed)
        host.replica = SimpleNamespace(accepting_writes=True)
        host.config = SimpleNamespace(batch_bytes_max=1 << 20)
        reads = SimpleNamespace(sliced=self.sliced, pin_at_time=self.then, lvc_at_time=self.lvc_at_time, pin=self.pin)
        reads.caught_up = partial(asyncio.sleep, 0)
        reads.dry_run_of_many = lambda asked, reply, counts: reply(Answer(200, self.told(len(counts))))
        writes = SimpleNamespace(need_many=lambda: None, roll_back_spaces=self.roll_back_spaces)
        writes.replayed = lambda args: False
        self.bulk = BulkRollbacks(host, reads, writes, SimpleNamespace(do=self.do), None)

    async def sliced(self, begin):
        found = at_once(begin())
        if isinstance(found, PastStates) and self.thinned:  # its undo log does not go back so far
            thinned = self.rig.machine.space(self.thinned).uid
            recalled = [one for one in found.recalled if one.uid != thinned]
            gone = [self.thinned] * (len(recalled) < len(found.recalled))
            return PastStates(found.looked_at, recalled, gone)
        return found

    async def then(self, name, at_ms):
        await asyncio.sleep(0)
        if name == self.thinned:
            raise ProblemError("outside_window", f"space {name!r} is kept less finely at {at_ms}", before_lvc=1)
        return at_once(self.rig.machine.past_slices(name, 0))

    async def lvc_at_time(self, name, at_ms):
        return (await self.then(name, at_ms)).lvc

    async def pin(self, name, at, consistency):
        return at_once(self.rig.machine.past_slices(name, int(at.removeprefix("lvc:"))))

    def told(self, changed):
        return SpacesRolledBack("room-", changed, 0, 0, 0)

    async def do(self, operation, nbytes=0):
        self.done.append(operation)
        return self.rig.one(operation)

    def roll_back_spaces(self, operation, args, reply):
        self.done.append(operation)
        reply(Answer(200, self.told(self.rig.one(operation).changed)))

    async def ask(self, **rest):
        answers = []
        args = requests.PostRollbacks(prefix="room-", at=AT, **rest)
        await self.bulk.post_rollbacks(args, answers.append)
        return answers


async def test_all_go_back_by_one_entry():
    leader = Leader()
    (answer,) = await leader.ask(reason="bad")
    snapshot, recall, turn = leader.done
    assert isinstance(snapshot, BulkSnapshotOp) and turn.then.snapshot_index == recall.snapshot_index
    assert isinstance(recall, PrepareSpacesOp) and len({one.uid for one in recall.spaces}) == 20
    assert answer.body.changed == 20 and leader.rig.bytes_of("room-7") == b""


@pytest.mark.parametrize("at", [AT, "@bad"])
async def test_a_second_rollback_waits_for_the_first_unless_it_is_of_other_spaces(monkeypatch, at):
    monkeypatch.setattr(point_in_time, "UNSETTLED_MAX", 2)
    leader = Leader()
    leader.rig.apply(CreateSpaceOp("other"), TakeSnapshotsOp(prefix="", label="bad"))
    await leader.ask()
    assert leader.bulk.post_rollbacks(requests.PostRollbacks(prefix="other", at="@bad"), print) is None
    answers = []
    waiting = leader.bulk.post_rollbacks(requests.PostRollbacks(prefix="room-", at=at), answers.append)
    second = asyncio.ensure_future(waiting)
    for _ in range(50):
        await asyncio.sleep(0)
    assert not answers
    leader.rig.one(Tick())
    await second
    assert answers[0].body.changed == (20 if at == "@bad" else 0)


async def test_who_is_kept_less_finely_goes_back_to_the_state_before_where_that_will_do():
    leader = Leader("room-7")
    leader.rig.apply(Tx("room-7", [(0, memoryview(b"worse"))]))
    (seen,) = await leader.ask(or_before=True, dry_run=True)
    (answer,) = await leader.ask(or_before=True)
    assert [(told.body.changed, told.body.earlier) for told in (seen, answer)] == [(20, 1), (20, 1)]
    assert (leader.rig.bytes_of("room-6"), leader.rig.bytes_of("room-7")) == (b"", b"bad")


async def test_a_dry_run_ends_with_its_client():
    leader, asked, ended = Leader(), asyncio.Event(), []

    async def caught_up():
        asked.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    leader.bulk._reads.caught_up = caught_up
    client = asyncio.ensure_future(leader.ask(dry_run=True))
    await asked.wait()
    client.cancel()
    await asyncio.wait([client])
    assert ended


@pytest.mark.parametrize("same", [{"dry_run": True}, {"idempotency_key": "k"}])
async def test_a_request_does_not_get_the_answer_of_a_different_one(same):
    leader = Leader("room-7")
    asked = [leader.ask(or_before=or_before, **same) for or_before in (False, True)]
    refused, (answer,) = await asyncio.gather(*asked, return_exceptions=True)
    assert isinstance(refused, ProblemError) and answer.body.earlier == 1


async def test_none_goes_back_where_one_is_thinned(monkeypatch):
    leader = Leader("room-7")
    with pytest.raises(ProblemError, match=r"'room-7' is kept less finely.*--or-before"):
        await leader.ask()
    assert {type(one) for one in leader.done} == {BulkSnapshotOp}
    monkeypatch.setattr(point_in_time, "BYTES_MAX", 5 * point_in_time.RECALLED_BYTES)
    leader = Leader()
    with pytest.raises(ProblemError, match="have changed since"):
        await leader.ask()


def test_what_is_of_one_space_only_is_refused():
    leader = Leader()
    for args in ({"prefix": "room-", "at": "lvc:3"}, {"prefix": "room-", "at": "17"}, {"at": AT}, {"prefix": "a"}):
        with pytest.raises(ProblemError) as refused:
            leader.bulk.post_rollbacks(requests.PostRollbacks(**args), print)
        assert refused.value.answer.status == 400


async def test_who_asks_again_gets_the_answer_of_the_same_one(monkeypatch):
    begun, go_on = [], asyncio.Event()

    async def answer(self, args, at_ms):
        begun.append(args)
        await go_on.wait()
        return Answer(200, len(begun))

    monkeypatch.setattr(BulkRollbacks, "_answer", answer)
    many, answers = BulkRollbacks(None, None, None, None, None), []
    args = requests.PostRollbacks(prefix="room-", session=1, seq=2)
    first = asyncio.ensure_future(many._once(args, 0, answers.append))
    await asyncio.sleep(0)
    first.cancel()
    again = [asyncio.ensure_future(many._once(args, 0, answers.append)) for _ in range(2)]
    await asyncio.sleep(0.01)
    go_on.set()
    await asyncio.gather(*again)
    assert (len(begun), [answer.body for answer in answers], many._running) == (1, [1, 1], {})


async def test_thousands_of_spaces_leave_the_loop_its_turns() -> None:
    """Also where no look at one of them has to wait for anything."""
    turns = [0]

    async def look(name: str) -> None:
        turns.append(turns[-1])

    async def others() -> None:
        while True:
            await asyncio.sleep(0)
            turns[-1] += 1

    beside = asyncio.ensure_future(others())
    await point_in_time.each([str(number) for number in range(800)], look)
    beside.cancel()
    assert turns[-1] >= 800 // point_in_time.AT_ONCE


async def test_what_is_large_goes_by_itself_whoever_comes_beside_it() -> None:
    told: list[list[int]] = []

    async def submit_states(snapshot_index: int, recalled: list[Recalled], nbytes: int) -> None:
        told.append([one.uid for one in recalled])
        assert len(recalled) == 1 or nbytes <= 1_000
        await asyncio.sleep(0)

    submitter = point_in_time._Submitter(SimpleNamespace(submit_states=submit_states), 1, 1_000)
    sizes = [400, 300, 5_000, 300, 300, 436, 10, 5_000, 300] * 5
    await asyncio.gather(
        *(submitter.add(Recalled(uid, 1, 1, 1, [(0, memoryview(bytes(size)))])) for uid, size in enumerate(sizes))
    )
    await submitter.flush()
    assert sorted(uid for each in told for uid in each) == list(range(len(sizes)))
