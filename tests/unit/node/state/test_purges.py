"""The order in which deleted spaces are purged, and the record of purges."""

import random
from collections import Counter, deque

import pytest

from lastgood.api.names import name_group
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import SPACE_DEADLINES
from lastgood_server.node.state import registry, sorted_list
from lastgood_server.node.state.eviction_order import EvictionOrder
from lastgood_server.node.tables import purges
from lastgood_server.node.tables.purges import Purge, PurgeTable
from tests.unit.node.durable import AHEAD_MS, DurableNode


@pytest.mark.parametrize("seed", range(5))
def test_order_matches_its_definition_whenever_it_is_rebuilt(seed, monkeypatch):
    monkeypatch.setattr(sorted_list, "ITEMS_PER_CHUNK", 2)
    rng = random.Random(seed)
    order = EvictionOrder()
    rows = {}
    for now_ms in range(1, 400):
        if rows and rng.random() < 0.4:
            order.discard(uid := rng.choice([order.first_overdue_uid() or min(rows), rng.choice([*rows])]))
            del rows[uid]
        else:
            rows[now_ms] = rng.choice(["a:1", "a:2", "b-1", "c.", "d"]), now_ms + rng.randrange(0, 40, 5)
            order.add(now_ms, *rows[now_ms])
        if rng.random() < 0.05:
            order = EvictionOrder()
            for uid, row in rows.items():
                order.add(uid, *row)
        deque(order.advance(now_ms), maxlen=0)

        overdue = {uid: name_group(name) for uid, (name, due_ms) in rows.items() if due_ms <= now_ms}
        counts = Counter(overdue.values())
        ranks = [(-counts[group], rows[uid][1], uid) for uid, group in overdue.items()]
        assert order.first_overdue_uid() == (min(ranks)[2] if ranks else None)
        assert [*order.upcoming_uids()] == sorted(rows.keys() - overdue.keys(), key=lambda uid: (rows[uid][1], uid))
        assert order.count_before(now_ms + 9) == sum(due_ms < now_ms + 9 for _, due_ms in rows.values())


@pytest.mark.parametrize("restarts", [False, True])
def test_overdue_spaces_are_purged_first_then_deadlines_then_the_oldest(tmp_path, monkeypatch, restarts):
    monkeypatch.setattr(registry, "DELETED_SPACES_MAX", 7)
    node = DurableNode(str(tmp_path), [], level=SPACE_DEADLINES)
    ttls_ms = {"guild:1": None, "cart:late": 9_000, "cart:soon": 8_000, "invite:1": 1, "s:1": 2, "s:2": 3, "s:3": 4}
    for name, ttl_ms in ttls_ms.items():
        node.apply(ops.ExpiringCreatingTx(name, [(0, b"x")], ttl_ms=ttl_ms), now_ms=1_000)
    node.apply(*map(ops.DeleteSpaceOp, ["guild:1", "cart:late", "cart:soon"]), now_ms=1_000)
    node.apply(ops.Tick(), now_ms=2_000)

    purged_names = []
    for number in range(7):
        if restarts:
            node.checkpoint()
            node.close()
            node = DurableNode(str(tmp_path), node.log)
        node.apply(ops.CreateSpaceOp(f"map:{number}"), ops.DeleteSpaceOp(f"map:{number}"), now_ms=3_000)
        purged_names += ttls_ms.keys() - node.machine.registry.deleted_by_name.keys() - {*purged_names}
    assert purged_names == ["s:1", "s:2", "invite:1", "s:3", "cart:soon", "cart:late", "guild:1"]

    def warned_prefixes():
        prefixes = ("", "gu", "guild:7", "guild-", "cart:", "s:", "map:")
        return [prefix for prefix in prefixes if node.machine.rollback_reader.purged_since(AHEAD_MS, prefix)]

    assert warned_prefixes() == ["", "gu", "guild:7", "cart:"]
    node.apply(ops.Tick(), now_ms=10_000)
    assert warned_prefixes() == ["", "gu", "guild:7"]
    node.close()


def test_full_table_merges_its_oldest_group_of_the_same_kind(monkeypatch):
    monkeypatch.setattr(purges, "GROUPS_MAX", 2)
    table = PurgeTable()
    table.record("map:1", Purge(1, 1))
    for number in range(2, 7):
        table.record(f"session{number}", Purge(number, number, due_ms=10 + number))
    assert [*table.under("guild:")] == [Purge(4, 4, 14)]

    restored = PurgeTable()
    restored.restore(dict(table.table.rows))
    for copy in (table, restored):
        for number, name in enumerate(["zone:1", "map:2", "room:1"], 7):
            copy.record(name, Purge(number, number))
        assert set(copy.under("guild:")) == {Purge(4, 4, 14), Purge(7, 7)}
        assert len(copy.table.rows) == 6
    assert restored.table.checksum == table.table.checksum
