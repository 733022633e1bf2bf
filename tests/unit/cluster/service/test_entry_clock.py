"""A node that lags behind the leader neither extends a deadline nor returns a space after it."""

from types import SimpleNamespace

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.reading.overdue import OverdueCheck
from lastgood_server.cluster.service.writing.batcher import EntryTimestamper


def test_entry_from_before_a_stall_does_not_set_the_clock_back():
    clock = [0.0]
    stamper = EntryTimestamper(lambda: clock[0])
    stamper.sync_to_log(10_000)
    clock[0] += 4_000
    for log_ms in (10_000, 10_020, 10_030):
        stamper.sync_to_log(log_ms)
        clock[0] += 100
    assert stamper.now_ms() == 14_300
    for _ in range(20):
        stamper.sync_to_log(10_030)
        clock[0] += 100
    stamper.sync_to_log(15_000)  # the clock of the next leader is behind
    assert stamper.now_ms() == 15_000


def test_read_asks_the_leader_if_the_deadline_is_within_the_lag_of_the_clock():
    versions = SimpleNamespace(has_deadlines=True, uid_of=lambda _: 1, is_overdue=lambda _, now_ms: now_ms >= 5_000)
    for now_ms, expected_calls in ((4_000, ["reply"]), (4_950, ["expireIfDue"])):
        calls = []
        check = OverdueCheck(
            lambda op, *_, calls=calls: calls.append(op),
            None,
            machine=SimpleNamespace(version_reader=versions, now_ms=now_ms),
            stamper=EntryTimestamper(lambda: 0.0),
        )
        check.check("session:1", None, lambda _, calls=calls: calls.append("reply"), Answer(200, {}))
        assert calls == expected_calls
