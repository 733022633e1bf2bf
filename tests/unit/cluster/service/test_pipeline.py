"""The write pipeline: batching, one reply per operation, refusals, pauses and deferrals."""

import asyncio
from types import SimpleNamespace as Namespace
from typing import Any

import pytest

from lastgood_server.cluster.consensus.seams import EntryCommitted, NotLeader, NotSubmitted, Unknown
from lastgood_server.cluster.service.writing.deferral import BYTES_MAX, Deferral
from lastgood_server.cluster.service.writing.gate import NewLeaderGate
from lastgood_server.cluster.service.writing.pauses import PAUSED_SPACES_MAX, WAITING_BYTES_MAX, Pauses
from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    JointTx,
    OpenUpdateOp,
    RollbackOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tick,
    Tx,
    decode_command,
)
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.log.results import NoResult, Refusal, Replayed, TxDone
from tests.unit.cluster.service.pipelines import make


def test_the_gate_checks_the_leadership_once_in_each_tick() -> None:
    pipeline, consensus, _, ticks = make()
    replica, machine = Namespace(term=0, accepting_writes=True), Namespace(cluster_reader=Namespace(level=LEVEL))
    gate = NewLeaderGate(
        None, machine=machine, pipeline=pipeline, replica=replica, succession=Namespace(halting_for_successor=None)
    )
    replies: list[Any] = []
    for _ in range(2):
        assert gate.allows_direct_write()
        pipeline.submit(Tick(), 0, replies.append)
    replica.accepting_writes = False
    assert gate.allows_direct_write()
    pipeline.submit(Tick(), 0, replies.append)
    ticks.run()
    assert not gate.allows_direct_write()
    consensus.proposed[0][1](NotLeader(None))
    assert [reply.code for reply in replies] == ["no_leader"] * 3
    pipeline.submit(Tick(), 0, replies.append)
    assert pipeline.tick and not gate.allows_direct_write()


def test_operations_of_one_tick_share_a_command() -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Any] = []
    for _ in range(3):
        pipeline.submit(Tick(), 0, replies.append)
    ticks.run()
    (raw, done) = consensus.proposed[0]
    command = decode_command(raw)
    assert (len(command.operations), command.wall_ms) == (3, 42)
    outcomes = [NoResult(), Refusal("conflict", "x"), NoResult()]
    done(EntryCommitted(9, outcomes))
    assert replies == outcomes


def test_callback_runs_after_all_replies_of_a_batch() -> None:
    replies: list[Any] = []
    told: list[int] = []
    pipeline, consensus, _, ticks = make(after_replies=lambda: told.append(len(replies)))
    for _ in range(3):
        pipeline.submit(Tick(), 0, replies.append)
    ticks.run()
    consensus.proposed[0][1](EntryCommitted(9, [NoResult()] * 3))
    assert told == [3]


@pytest.mark.parametrize("result", [TxDone(1, 1, 1, "7-0"), Refusal("conflict", "why")])
def test_sequence_number_reused_for_another_request_type_is_refused(result: Any) -> None:
    """The answer of a write can't be told as that of a snapshot: trying to ended the leader, and the next one."""
    pipeline, consensus, _, ticks = make()
    replies: list[Any] = []
    for operation in (
        TakeSnapshotsOp(["room"], ident=SessionRequestId(1, 1, 1)),
        Tx("room", [], ident=SessionRequestId(1, 1, 1)),
    ):
        pipeline.submit(operation, 0, replies.append)
    ticks.run()
    consensus.proposed[0][1](EntryCommitted(9, [Replayed(result), Replayed(result)]))
    taken = type(result) is TxDone
    assert getattr(replies[0], "code", None) == ("idempotency_conflict" if taken else None)
    assert replies[1] == Replayed(result)


def test_next_batch_is_proposed_when_the_previous_one_commits() -> None:
    pipeline, consensus, _, ticks = make()
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    assert len(consensus.proposed) == 1
    consensus.proposed[0][1](EntryCommitted(1, [NoResult()]))
    assert len(consensus.proposed) == 2


def test_sequential_operations_are_proposed_immediately() -> None:
    pipeline, consensus, _, ticks = make(in_flight=4)
    pipeline.submit(Tick(), 0, lambda _: None)
    assert not consensus.proposed, "others may come in this tick"
    ticks.run()
    consensus.proposed[0][1](EntryCommitted(1, [NoResult()]))
    pipeline.submit(Tick(), 0, lambda _: None)
    assert len(consensus.proposed) == 2
    pipeline.submit(Tick(), 0, lambda _: None)
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    assert [len(decode_command(raw).operations) for raw, _ in consensus.proposed] == [1, 1, 2]


@pytest.mark.parametrize(
    ("outcome", "code"),
    [(Unknown("x"), "unknown_outcome"), (NotLeader(None), "no_leader"), (NotSubmitted("full"), "rate_limited")],
)
def test_each_proposal_failure_has_its_own_error_code(outcome: Any, code: str) -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Refusal] = []
    pipeline.submit(Tick(), 0, replies.append)
    ticks.run()
    consensus.proposed[0][1](outcome)
    assert [reply.code for reply in replies] == [code]


def test_queue_continues_after_a_failed_batch() -> None:
    pipeline, consensus, _, ticks = make()
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    consensus.proposed[0][1](Unknown("x"))
    ticks.run()
    assert len(consensus.proposed) == 2


def test_full_disk_refuses_only_the_operations_that_need_disk_space() -> None:
    """Nobody could roll back or delete while others keep writing, if one batch were one fate."""
    pipeline, consensus, room, ticks = make()
    room.can_accept = lambda raw: all(isinstance(operation, Tick) for operation in decode_command(raw).operations)  # type: ignore[method-assign]
    replies: list[Any] = [None] * 3
    for place, operation in enumerate((Tx("a", [(0, memoryview(b"x"))]), Tick(), Tx("a", []))):
        pipeline.submit(operation, 1, lambda outcome, place=place: replies.__setitem__(place, outcome))  # type: ignore[misc]
    ticks.run()
    (raw, done) = consensus.proposed[0]
    assert decode_command(raw).operations == [Tick()]
    assert pipeline.batcher.in_flight == 1
    done(EntryCommitted(9, [NoResult()]))
    assert [getattr(reply, "code", reply) for reply in replies] == ["storage_full", NoResult(), "storage_full"]
    assert pipeline.batcher.in_flight == 0


def test_rollback_refused_on_a_full_disk_does_not_block_a_delete() -> None:
    pipeline, consensus, room, ticks = make()
    room.can_accept = lambda raw: RollbackOp not in map(type, decode_command(raw).operations)  # type: ignore[method-assign]
    replies: list[Any] = []
    pipeline.submit(RollbackOp("big", to_lvc=1), 0, replies.append)
    pipeline.submit(DeleteSpaceOp("old"), 0, replies.append)
    ticks.run()
    (raw, done) = consensus.proposed[0]
    assert decode_command(raw).operations == [DeleteSpaceOp("old")]
    done(EntryCommitted(9, [NoResult()]))
    assert [getattr(reply, "code", reply) for reply in replies] == ["storage_full", NoResult()]
    assert pipeline.batcher.in_flight == 0


def test_a_full_disk_refuses_before_anything_is_submitted() -> None:
    pipeline, consensus, room, ticks = make()
    room.full = True
    replies: list[Refusal] = []
    pipeline.submit(Tick(), 0, replies.append)
    ticks.run()
    assert [reply.code for reply in replies] == ["storage_full"]
    assert consensus.proposed == []


def test_full_queue_refuses_and_states_its_limit() -> None:
    pipeline, _, _, _ = make()
    replies: list[Refusal] = []
    for _ in range(4):
        pipeline.submit(Tick(), 0, replies.append)
    assert [(reply.code, "3 operations" in reply.detail) for reply in replies] == [("rate_limited", True)]


def test_undecodable_operation_is_not_proposed() -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Refusal] = []
    pipeline.submit(CreateSpaceOp("room", policy={"ring": "many"}), 0, replies.append)  # type: ignore[dict-item]
    ticks.run()
    assert [reply.code for reply in replies] == ["internal"]
    assert consensus.proposed == []


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"pages": {page << 40: 1 << 40 for page in range(150_000)}}, "too_large"),
        ({"tx_id": "caf\udce9"}, "bad_request"),
        ({"size": 1 << 64}, "bad_request"),
        ({"tx_id": object()}, "internal"),
    ],
    ids=["oversized", "invalid text", "huge number", "wrong type"],
)
@pytest.mark.parametrize("culprit", [0, 1, 2])
def test_unencodable_operation_is_refused_without_the_rest_of_its_batch(
    culprit: int, fields: dict[str, Any], code: str
) -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Any] = [None] * 3
    for place in range(3):
        tx = Tx(f"s{place}", [(0, memoryview(b"x"))], **(fields if place == culprit else {}))
        pipeline.submit(tx, 1, lambda outcome, place=place: replies.__setitem__(place, outcome))  # type: ignore[misc]
    ticks.run()
    named = [operation.space for raw, _ in consensus.proposed for operation in decode_command(raw).operations]  # type: ignore[union-attr]
    assert named == [f"s{place}" for place in range(3) if place != culprit]
    for raw, done in list(consensus.proposed):
        done(EntryCommitted(9, [NoResult() for _ in decode_command(raw).operations]))
    assert [getattr(reply, "code", reply) for reply in replies] == [
        code if place == culprit else NoResult() for place in range(3)
    ]
    assert pipeline.batcher.in_flight == 0


def test_loss_of_leadership_refuses_queued_operations() -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Refusal] = []
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    pipeline.submit(Tick(), 0, replies.append)
    pipeline.on_leadership_lost()
    ticks.run()
    assert [reply.code for reply in replies] == ["no_leader"]
    assert len(consensus.proposed) == 1


async def test_loss_of_leadership_does_not_propose_a_deferred_write_on_an_idle_pipeline() -> None:
    pipeline, consensus, _, ticks = make()
    replies: list[Refusal] = []
    pipeline.submit(Tick(), 0, lambda _: None)
    ticks.run()
    _, complete = consensus.proposed.pop()
    complete(EntryCommitted(9, [NoResult()]))
    ticks.run()
    with pipeline.deferring(Deferral({"room"}, lambda space: False), 60):
        pipeline.submit(Tx("room", [(0, memoryview(b"x"))]), 1, replies.append)
        pipeline.on_leadership_lost()
    ticks.run()
    assert [reply.code for reply in replies] == ["no_leader"]
    assert not consensus.proposed


async def test_atomic_save_ends_all_of_its_own_pauses_and_no_others() -> None:
    submitted: list[Any] = []
    pauses = Pauses(lambda operation, *_: submitted.append(operation.tx_id))
    assert all(
        pauses.begin(space, tx_id, 60)
        for space, tx_id in zip("abcd", ["first", "first", "second", "other"], strict=True)
    )
    assert not pauses.begin("d", "first", 60)
    pauses.release("d", "first")
    pauses.submit(Tx("b", [], tx_id="game"), 1, print)
    pauses.submit(JointTx([Tx("a", []), Tx("b", [])], "first"), 1, print)
    pauses.submit(JointTx([Tx("c", []), Tx("d", [])], "second"), 1, print)
    assert (submitted, list(pauses.by_space)) == (["first", "game"], ["d"])
    pauses.release("d", "other")
    assert submitted == ["first", "game", "second"]


async def test_timer_of_a_finished_pause_does_not_end_the_next_pause() -> None:
    pauses = Pauses(print)
    pauses.begin("room", "first", 0)
    pauses.release("room", "first")
    pauses.begin("room", "second", 600)
    await asyncio.sleep(0.001)  # Timers fire in order, so that of the first pause would have fired by now.
    assert list(pauses.by_space) == ["room"]
    pauses.end_all()


async def test_pause_ends_on_its_transaction_timeout_limit_or_loss_of_leadership() -> None:
    pipeline, consensus, _, ticks = make(in_flight=99)
    replies: list[Any] = []

    def submit(*writes: str) -> list[str | None]:
        """Submits SPACE:TX_ID for each write, and returns the tx_ids that have been proposed since the last call."""
        for space, tx_id in (write.split(":") for write in writes):
            pipeline.submit(Tx(space, [(0, memoryview(b"x"))], tx_id=tx_id), 1, replies.append)
        ticks.run()
        pipeline.batcher.in_flight = 0
        proposed, consensus.proposed[:] = [*consensus.proposed], []
        return [tx.tx_id for raw, _ in proposed for tx in decode_command(raw).operations]  # type: ignore[union-attr]

    pipeline.pauses.begin("room", "repair", 60)
    assert submit("room:1", "other:2", "room:3") == ["2"]
    assert submit("room:repair") == ["repair", "1", "3"]
    assert submit("room:4") == ["4"]
    pipeline.pauses.begin("room", "repair", 60)
    assert submit("room:5") == []
    pipeline.pauses.begin("room", "repair", 0)
    assert submit("room:6") == ["5"], "no write waits for two pauses"
    await asyncio.sleep(0.01)
    assert submit() == ["6"]
    pipeline.pauses.begin("room", "repair", 60)
    pipeline.submit(Tx("room", [], tx_id="large"), WAITING_BYTES_MAX, replies.append)
    assert not pipeline.pauses.by_space
    assert all(pipeline.pauses.begin(f"room-{number}", "repair", 60) for number in range(PAUSED_SPACES_MAX))
    assert not pipeline.pauses.begin("one-more", "repair", 60)
    pipeline.on_leadership_lost()
    assert not pipeline.pauses.by_space


async def test_deferral_delays_only_the_writes_to_its_spaces() -> None:
    pipeline, consensus, _, ticks = make(in_flight=9)
    replies: list[Any] = []

    def spaces() -> list[list[str]]:
        ticks.run()
        return [[one.space for one in decode_command(raw).operations] for raw, _ in consensus.proposed]  # type: ignore[union-attr]

    with pipeline.deferring(Deferral({"deferred"}, lambda space: False), 60):
        for space in ("deferred", "other", "deferred"):
            pipeline.submit(Tx(space, [(0, memoryview(b"x"))]), 1, replies.append)
        assert spaces() == [["other"]]
    assert spaces() == [["other"], ["deferred", "deferred"]]
    with pipeline.deferring(Deferral({"deferred"}, lambda space: False), 0):
        pipeline.submit(Tx("deferred", [(0, memoryview(b"x"))]), 1, replies.append)
        await asyncio.sleep(0.01)
        assert spaces()[2:] == [["deferred"]], "nobody waits for longer than that"
    with pipeline.deferring(Deferral({"deferred"}, lambda space: False), 60):
        pipeline.submit(Tx("deferred", [(0, memoryview(b"x"))]), 1, replies.append)
        pipeline.on_leadership_lost()
        assert [reply.code for reply in replies] == ["no_leader"]


def test_a_deferral_lets_open_guards_finish_and_holds_new_ones() -> None:
    guarded = {"a"}
    pause = Deferral({"a", "b"}, guarded.__contains__)
    assert pause.intercept(Tx("a", []), 0, print) == []
    assert pause.intercept(OpenUpdateOp("v2", 1_000, ["b", "c"]), 0, print) == ["b"]
    guarded.add("b")
    assert pause.intercept(Tx("b", []), 0, print) == ["b"], "a write must not overtake an operation that waits"


def test_a_deferral_refuses_writes_beyond_its_limit() -> None:
    pause = Deferral({"a"}, lambda space: False)
    replies: list[Any] = []
    for data_bytes in (BYTES_MAX, 1):
        pause.intercept(Tx("a", []), data_bytes, replies.append)
    assert (len(pause.waiting), [reply.code for reply in replies]) == (1, ["rate_limited"])
