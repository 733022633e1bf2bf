"""Tests the conditions, limits and effects of transactions, as well as staging, retries and the undo window."""

from zlib import crc32

import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    Key,
    OpenSessionOp,
    PurgeOp,
    RollbackOp,
    SessionRequestId,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
    make_drop_stage_op,
)
from lastgood_server.node.log.levels import EVICT_AT_ENTRY_END, FAIR_EVICTION, LEVEL
from lastgood_server.node.log.limits import HOUR_MS, StateLimits
from lastgood_server.node.log.results import NoResult, Refusal, Replayed, RollbackDone, SessionDone, TxDone
from lastgood_server.node.machine import SlicedEntry
from lastgood_server.node.undo import window
from tests.unit.node.rig import Rig

PAGE = 4096


@pytest.fixture
def rig() -> Rig:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    return rig


def code(outcome) -> str:
    assert isinstance(outcome, Refusal), outcome
    return outcome.code


def test_write_is_readable_and_gaps_read_as_zeros(rig):
    done = rig.one(Tx("a", [(10_000, b"xyz")]))
    assert done == TxDone(1, 1, 1, f"{rig.index}-0")
    assert rig.bytes_of("a") == bytes(10_000) + b"xyz"
    assert rig.machine.space("a").pages == 1


def test_ranges_apply_in_order_and_the_last_wins(rig):
    rig.one(Tx("a", [(0, b"aaaa"), (2, b"bbbb"), (3, b"c")], tx_id="mine"))
    assert rig.bytes_of("a") == b"aabcbb"
    rows = rig.machine.wal("a")
    assert [(row.log_seq, row.tx_id, row.offset, row.before, row.size_before) for row in rows] == [
        (1, "mine", 0, b"", 0),
        (2, "mine", 2, b"aa", 4),
        (3, "mine", 3, b"b", 6),
    ]


@pytest.mark.parametrize(
    ("offset", "nbytes", "kept"),
    [
        pytest.param(3 * PAGE + 5, 600, b"", id="small"),
        pytest.param(2 * PAGE, 100 * PAGE, b"", id="many-pages"),
        pytest.param(PAGE - 2, 3 * PAGE, b"\0x", id="the-first-page-is-there"),
        pytest.param(198 * PAGE, 2 * PAGE + 3, bytes(2 * PAGE) + b"end", id="the-last-page-is-there"),
    ],
)
def test_absent_pages_take_no_disk_space_in_the_undo_log(rig, offset, nbytes, kept):
    rig.apply(Tx("a", [(PAGE - 1, b"x"), (200 * PAGE, b"end")]))
    content, window = rig.bytes_of("a"), rig.machine.registry.by_name["a"].window
    live, counted = rig.undo.live_bytes, window.bytes
    rig.apply(Tx("a", [(offset, b"n" * nbytes)]))
    pages = -(-(offset + nbytes) // PAGE) - offset // PAGE
    assert rig.undo.live_bytes - live < len(kept) + 300 + 21 * pages
    assert window.bytes - counted >= nbytes, "they count: the bounds of the window are the same on all nodes"
    row = rig.machine.wal("a")[-1]
    assert row.before == content[offset : offset + nbytes] and row.before_crc == crc32(row.before)
    assert isinstance(rig.one(RollbackOp("a", to_lvc=1)), RollbackDone)
    assert rig.bytes_of("a") == content and rig.machine.space("a").pages == 2


def test_conditions_are_checked_in_order_and_refusals_have_no_effect(rig):
    rig.apply(Tx("a", [(0, b"one")]))
    before = rig.machine.space("a")
    assert code(rig.one(Tx("a", [(0, b"x")], epoch=9, lvc=9, etag=(9, 9, 9)))) == "stale_epoch"
    assert code(rig.one(Tx("a", [(0, b"x")], epoch=1, lvc=9, etag=(9, 9, 9)))) == "conflict"
    assert code(rig.one(Tx("a", [(0, b"x")], lvc=1, etag=(1, 1, 9), pages={0: 9}))) == "precondition_failed"
    assert code(rig.one(Tx("a", [(0, b"x")], lvc=1, etag=(1, 1, 1), pages={0: 9}))) == "conflict"
    assert code(rig.one(Tx("a", [(0, b"x")], pages={7: 1}))) == "conflict"
    assert code(rig.one(Tx("a", [], epoch=1))) == "bad_request"
    assert code(rig.one(Tx("a", [(0, b"")]))) == "bad_request"
    assert code(rig.one(Tx("nobody", [(0, b"x")]))) == "not_found"
    assert rig.machine.space("a") == before
    assert isinstance(rig.one(Tx("a", [(0, b"x")], epoch=1, lvc=1, etag=(1, 1, 1), pages={0: 1, 7: 0})), TxDone)


def test_size_and_range_limits_are_enforced(rig):
    rig.apply(CreateSpaceOp("small", max_pages=2))
    assert isinstance(rig.one(Tx("small", [(2 * PAGE - 1, b"x")])), TxDone)
    assert code(rig.one(Tx("small", [(0, b"ok"), (2 * PAGE - 1, b"xy")]))) == "too_large"
    assert code(rig.one(Tx("small", [], size=2 * PAGE + 1))) == "too_large"
    assert code(rig.one(Tx("small", [(0, b"x")] * 1025))) == "too_large"
    assert isinstance(rig.one(Tx("small", [(0, b"x")] * 1024)), TxDone)
    assert rig.bytes_of("small")[:2] == b"x\0"


def test_long_writes_become_ranges_of_a_mebibyte(rig):
    block = b"y" * ((1 << 20) + 5)
    rig.apply(Tx("a", [(3, block)]))
    rows = rig.machine.wal("a")
    assert [(row.offset, row.length) for row in rows] == [(3, 1 << 20), (3 + (1 << 20), 5)]
    assert rig.bytes_of("a") == b"\0\0\0" + block


def test_shrinking_truncates_and_growing_appends_zeros(rig):
    rig.apply(Tx("a", [(0, b"z" * (3 * PAGE))]))
    rig.apply(Tx("a", [], size=PAGE + 1))
    rig.apply(Tx("a", [], size=2 * PAGE))
    assert rig.bytes_of("a") == b"z" * (PAGE + 1) + bytes(PAGE - 1)
    assert rig.machine.space("a").pages == 2
    rig.apply(RollbackOp("a", to_lvc=1))
    assert rig.bytes_of("a") == b"z" * (3 * PAGE)


def test_staged_transaction_commits_atomically(rig):
    block = b"s" * (1 << 20)
    for part in range(3):
        assert rig.one(StagePart("up", part, [(part << 20, block)])) == NoResult()
    assert rig.machine.space("a").size == 0
    steps: list[int] = []
    raw = encode_command([Tx("a", [(0, b"end")], stage="up", stage_parts=3)], stamp_ms=2000, wall_ms=0)
    (done,) = rig.apply_raw(raw, steps)
    assert isinstance(done, TxDone) and done.lvc == 1 and done.log_seq == 4
    assert rig.bytes_of("a") == b"end" + block[3:] + block + block
    assert len(steps) > 1
    assert code(rig.one(Tx("a", [], stage="up", stage_parts=3))) == "no_leader"
    assert code(rig.one(Tx("a", [], stage="up", stage_parts=1 << 60))) == "no_leader"
    rig.apply(RollbackOp("a", to_lvc=0))
    assert rig.bytes_of("a") == b""


def test_staged_parts_expire_and_are_bounded():
    rig = Rig(limits=StateLimits(stage_bytes_max=1000, stage_ttl_ms=50))
    rig.apply(CreateSpaceOp("a"))
    assert rig.one(StagePart("one", 0, [(0, b"x" * 600)])) == NoResult()
    assert code(rig.one(StagePart("two", 0, [(0, b"x" * 600)]))) == "rate_limited"
    assert rig.one(StagePart("one", 0, [(0, b"y" * 600)])) == NoResult()
    assert rig.machine.next_due_ms() == rig.now_ms + 50
    rig.now_ms += 50
    rig.apply(Tick())
    assert rig.machine.next_due_ms() is None
    assert rig.one(StagePart("two", 0, [(0, b"x" * 600)])) == NoResult()
    assert code(rig.one(Tx("a", [], stage="one", stage_parts=1))) == "no_leader"


def test_staged_parts_are_discarded_by_a_refused_commit_or_a_drop():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    commits = [
        Tx("a", [], stage="up", stage_parts=2),
        Tx("a", [], lvc=7, stage="up", stage_parts=1),
        make_drop_stage_op("up"),
    ]
    for commit, refusal in zip(commits, ("no_leader", "conflict", "not_found"), strict=True):
        assert rig.one(StagePart("up", 0, [(0, b"x" * 600)])) == NoResult()
        assert rig.machine.registry.stages.nbytes == 664
        assert code(rig.one(commit)) == refusal
        assert rig.machine.registry.stages.nbytes == 0


def test_range_split_across_staged_parts_counts_once():
    rig = Rig(limits=StateLimits(tx_ranges_max=3))
    rig.apply(CreateSpaceOp("a"))
    rig.one(StagePart("up", 0, [(0, b"1"), (4, b"2")]))
    rig.one(StagePart("up", 1, [(5, b"2"), (8, b"3")]))
    assert rig.one(Tx("a", [], stage="up", stage_parts=2)).lvc == 1
    assert code(rig.one(Tx("a", [(at * 2, b"x") for at in range(4)]))) == "too_large"


@pytest.mark.parametrize(("level", "ranges_max"), [(1, 3), (2, 48)])
def test_a_staged_transaction_may_have_more_ranges(level, ranges_max):
    rig = Rig(limits=StateLimits(tx_ranges_max=3), level=level)
    rig.apply(CreateSpaceOp("a"))
    for more, expected in ((2, "too_large"), (1, None)):  # one a part, as the last range may go on in the next one
        rig.one(StagePart("up", 0, [(at * 2, b"x") for at in range(ranges_max + more)]))
        done = rig.one(Tx("a", [], stage="up", stage_parts=1))
        assert (code(done) if expected else done.lvc) == (expected or 1)


# ---------------------------------------------------------------- exactly once


def test_retry_with_an_idempotency_key_returns_the_stored_result(rig):
    key = Key("k", b"f" * 16)
    first = rig.one(Tx("a", [(0, b"1")], key))
    assert rig.one(Tx("a", [(0, b"1")], key)) == Replayed(first)
    assert code(rig.one(Tx("a", [(0, b"2")], Key("k", b"g" * 16)))) == "idempotency_conflict"
    assert rig.machine.space("a").lvc == 1
    refused = rig.one(Tx("a", [(0, b"2")], Key("r", b"f" * 16), lvc=9))
    rig.apply(Tx("a", [(0, b"x")]))
    assert rig.one(Tx("a", [(0, b"2")], Key("r", b"f" * 16), lvc=9)) == Replayed(refused)


def test_bad_request_is_not_stored_under_its_idempotency_key(rig):
    key = Key("k", b"f" * 16)
    assert code(rig.one(Tx("a", [], key))) == "bad_request"
    assert isinstance(rig.one(Tx("a", [(0, b"1")], key)), TxDone)


def test_idempotency_key_expires_after_an_hour(rig):
    key = Key("k", b"f" * 16)
    rig.one(Tx("a", [(0, b"1")], key))
    rig.now_ms += HOUR_MS - 1
    assert isinstance(rig.one(Tx("a", [(0, b"1")], key)), Replayed)
    rig.now_ms += 1
    assert isinstance(rig.one(Tx("a", [(0, b"1")], key)), TxDone)


def test_a_full_key_table_refuses_new_keys_and_forgets_none():
    rig = Rig(limits=StateLimits(keys_max=2))
    rig.apply(CreateSpaceOp("a"))
    for name in "xy":
        rig.one(Tx("a", [(0, b"1")], Key(name, b"")))
    assert code(rig.one(Tx("a", [(0, b"1")], Key("z", b"")))) == "rate_limited"
    assert isinstance(rig.one(Tx("a", [(0, b"1")], Key("x", b""))), Replayed)
    assert rig.machine.space("a").lvc == 2


def test_a_session_applies_each_sequence_once():
    rig = Rig(limits=StateLimits(session_window=4))
    rig.apply(CreateSpaceOp("a"))
    opened = rig.one(OpenSessionOp())
    assert opened == SessionDone(1, 4, HOUR_MS)
    first = rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 1, 1)))
    third = rig.one(Tx("a", [(0, b"3")], SessionRequestId(1, 3, 1)))
    assert rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 1, 1))) == Replayed(first)
    assert code(rig.one(Tx("a", [(0, b"5")], SessionRequestId(1, 5, 1)))) == "rate_limited"
    assert isinstance(rig.one(Tx("a", [(0, b"5")], SessionRequestId(1, 5, 2))), TxDone)
    assert code(rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 1, 1)))) == "gone"
    assert rig.one(Tx("a", [(0, b"3")], SessionRequestId(1, 3, 2))) == Replayed(third)
    assert code(rig.one(Tx("a", [(0, b"1")], SessionRequestId(2, 1, 1)))) == "gone"
    assert rig.machine.space("a").lvc == 3


def test_session_limit_evicts_the_least_recently_used_even_after_restore():
    rigs = [Rig(limits=StateLimits(sessions_max=4)) for _ in range(2)]
    for rig in rigs:
        rig.apply(CreateSpaceOp("a"), *[OpenSessionOp()] * 4)
        rig.now_ms += 1
        rig.apply(*(Tx("a", [(0, b"1")], SessionRequestId(number, 1, 1)) for number in (3, 2, 1)))
    rigs[1].machine.restore(rigs[1].machine.freeze(whole=True))
    for rig in rigs:
        for ended in (4, 1, 2, 3):  # the last three were used at the same time
            rig.now_ms += 1
            opened = rig.one(OpenSessionOp())
            sessions = rig.machine.registry.idempotency.sessions
            assert ended not in sessions and opened.session in sessions and len(sessions) == 4
            assert code(rig.one(Tx("a", [(0, b"1")], SessionRequestId(ended, 1, 1)))) == "gone"
        assert rig.machine.space("a").lvc == 3
        assert rig.machine.freeze().tables["session"].deleted_names >= {1, 2, 3, 4}


def test_a_session_ends_after_an_hour_unused():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    rig.one(OpenSessionOp())
    rig.now_ms += HOUR_MS - 1
    assert isinstance(rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 1, 1))), TxDone)
    rig.now_ms += HOUR_MS - 1
    assert isinstance(rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 2, 1))), TxDone)
    rig.now_ms += HOUR_MS
    assert code(rig.one(Tx("a", [(0, b"1")], SessionRequestId(1, 3, 1)))) == "gone"
    assert rig.one(OpenSessionOp()) == SessionDone(2, 4096, HOUR_MS)


# ---------------------------------------------------------------- the undo window


def test_the_window_is_bounded_in_bytes_and_keeps_the_newest():
    rig = Rig()
    rig.apply(CreateSpaceOp("a", policy={"undo_bytes": 1500}))
    for _ in range(10):
        rig.apply(Tx("a", [(0, b"x" * 300)]))
    info = rig.machine.space("a")
    assert 5 < info.undo_from_lvc < 9
    refused = rig.one(RollbackOp("a", to_lvc=info.undo_from_lvc - 1))
    assert code(refused) == "outside_window"
    assert refused.extra == {"oldest_lvc": info.undo_from_lvc, "newest_lvc": 10}
    assert code(rig.one(RollbackOp("a", to_lvc=11))) == "outside_window"
    rig.apply(Tx("a", [(0, b"y" * 10_000)]), Tx("a", [(0, b"z" * 10_000)]))
    assert rig.machine.space("a").undo_from_lvc == 11
    assert isinstance(rig.one(RollbackOp("a", to_lvc=11)), RollbackDone)
    assert rig.bytes_of("a") == b"y" * 10_000


def test_the_window_is_bounded_in_records():
    rig = Rig(limits=StateLimits(undo_records_max=3))
    rig.apply(CreateSpaceOp("a"))
    for _ in range(5):
        rig.apply(Tx("a", [(0, b"x")]))
    assert rig.machine.space("a").undo_from_lvc == 2
    assert [row.lvc for row in rig.machine.wal("a")] == [3, 4, 5]


@pytest.mark.parametrize(("level", "oldest_lvcs"), [(FAIR_EVICTION - 1, [4, 4, 0]), (LEVEL, [3, 3, 3])])
def test_all_windows_together_are_bounded(level, oldest_lvcs):
    rig = Rig(limits=StateLimits(undo_bytes_total=3000), level=level)
    for name in "abc":
        rig.apply(CreateSpaceOp(name))
    for name in "aabbcc":
        rig.apply(Tx(name, [(0, b"x" * 600)]), Tx(name, [(0, b"x" * 600)]))
    book = rig.machine.registry.undo_index
    assert book.bytes <= 3000
    assert book.bytes == sum(window.bytes for window in book.windows.values())
    assert [rig.machine.space(name).undo_from_lvc for name in "abc"] == oldest_lvcs
    rig.apply(Tx("a", [(0, b"x" * 6000)]), Tx("a", [(0, b"x" * 6000)]))
    assert [rig.machine.space(name).undo_from_lvc for name in "abc"] == [5, 4, 4]
    assert isinstance(rig.one(RollbackOp("a", to_lvc=5)), RollbackDone)


def test_a_rollback_of_a_large_space_leaves_the_windows_of_others_alone():
    """What it holds was counted with their before-images: they were all thrown out for it."""
    rig = Rig(limits=StateLimits(undo_bytes_total=400_000))
    rig.apply(*map(CreateSpaceOp, ["room", "large", "larger"]))
    for _ in range(5):
        rig.apply(Tx("room", [(0, b"move")]))
    for name in ("large", "larger"):
        rig.apply(TakeSnapshotsOp([name]))
        rig.apply(Tx(name, [(0, b"x" * 300_000)]), Tx(name, [(0, b"y")]))
    rig.apply(RollbackOp("large", snapshot="1"))
    assert rig.machine.space("large").undo_from_lvc == 0
    rig.apply(RollbackOp("larger", snapshot="1"))
    book = rig.machine.registry.undo_index
    assert book.retained_bytes <= 400_000
    assert [rig.machine.space(name).undo_from_lvc for name in ("room", "large", "larger")] == [0, 3, 0]
    rig.apply(DeleteSpaceOp("larger"), PurgeOp())
    assert (book.retained_bytes, book.bytes) == (0, book.windows[1].bytes)
    assert isinstance(rig.one(RollbackOp("room", to_lvc=1)), RollbackDone)


@pytest.mark.parametrize("staged", [False, True])
def test_eviction_for_a_large_undo_record_proceeds_incrementally(monkeypatch, staged):
    monkeypatch.setattr(window, "EVICTED_RECORDS_MAX", 10)
    monkeypatch.setattr(window, "SLICE_RECORDS", 10)
    # Later levels finish the eviction within the entry, as staged transactions always did.
    level = LEVEL if staged else EVICT_AT_ENTRY_END - 1
    rig = Rig(limits=StateLimits(undo_bytes_total=20_000), level=level)
    rig.apply(*(CreateSpaceOp(name) for name in "ab"))
    for _ in range(80):
        rig.apply(Tx("a", [(0, b"x")]))
    rig.apply(Tx("b", [(0, b"x" * 19_000)]))
    records = len(rig.machine.space("a") and rig.machine.registry.by_name["a"].window)
    if staged:
        rig.one(StagePart("up", 0, [(0, b"y" * 19_000)]))
        steps: list[int] = []
        rig.apply_raw(encode_command([Tx("b", [], stage="up", stage_parts=1)], stamp_ms=2000, wall_ms=0), steps)
        assert len(steps) > 2
        assert rig.machine.registry.undo_index.bytes <= 20_000
    else:
        rig.apply(Tx("b", [(0, b"y" * 19_000)]))
        assert len(rig.machine.registry.by_name["a"].window) == records - 9, "the tenth was a record of b"
        for _ in range(10):
            rig.apply(Tx("b", [(0, b"z")]))
        assert rig.machine.registry.undo_index.bytes <= 20_000


def test_purged_spaces_leave_nothing_in_the_eviction_queue():
    rig = Rig()
    rig.apply(CreateSpaceOp("stays"), Tx("stays", [(0, b"x")]))
    for _ in range(50):
        rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x")]), DeleteSpaceOp("a"), PurgeOp())
    assert len(rig.machine.registry.undo_index._queue.outdated_uids) == 1


def test_dead_records_are_released_from_the_undo_log():
    rig = Rig(limits=StateLimits(undo_records_max=2))
    rig.apply(CreateSpaceOp("a"))
    for _ in range(20):
        rig.apply(Tx("a", [(0, b"x" * 100)]), Tx("a", [(0, b"y" * 100)]))
    assert rig.undo.live_bytes < 1000
    rig.apply(DeleteSpaceOp("a"), PurgeOp())
    assert rig.undo.live_bytes == 0


def test_rollback_to_an_lvc_runs_in_slices_and_is_shown_in_the_space_state(rig):
    for page in range(300):
        rig.apply(Tx("a", [(page * PAGE, b"x")]))
    raw = encode_command([Tx("a", [(1, b"q")]), RollbackOp("a", to_lvc=0)], stamp_ms=1, wall_ms=1)
    job = rig.machine.apply(rig.index + 1, 1, raw)
    assert isinstance(job, SlicedEntry)
    states = []
    outcomes = None
    while outcomes is None:
        outcomes = job.step(1)
        states.append(rig.machine.space("a").state)
    assert "rolling_back" in states and states[-1] == "active" and len(states) > 3
    assert [type(outcome) for outcome in outcomes] == [TxDone, RollbackDone]
    assert rig.machine.applied_index == rig.index + 1


def test_writing_zeros_allocates_a_page_without_changing_the_root(rig):
    rig.apply(Tx("a", [], size=2 * PAGE), TakeSnapshotsOp(["a"]))
    rig.apply(Tx("a", [(0, bytes(10))]), TakeSnapshotsOp(["a"]))
    assert rig.machine.space("a").pages == 1
    assert rig.root(1, 1) == rig.root(1, 2)
