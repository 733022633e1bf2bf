"""The cost of a lookup does not depend on the spaces and keys that have been deleted before."""

from random import Random

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, KvOp, KvStep, RestoreSpaceOp
from lastgood_server.node.reads.at_time import lookup_key_at_time
from lastgood_server.node.state import registry
from lastgood_server.node.tables import keys
from tests.unit.node.costs import count_lines
from tests.unit.node.rig import Rig

SPACE_LOOKUPS = {
    "at a time": lambda rig: lookup_key_at_time(rig.machine.registry, "castle", 1_500 + rig.clock_ahead_ms),
    "listing": lambda rig: rig.machine.deleted_spaces("castle"),
    "restore": lambda rig: rig.one(RestoreSpaceOp("castle")),
}


@pytest.mark.parametrize("lookup", SPACE_LOOKUPS)
def test_lookup_by_name_does_not_scan_the_deleted_spaces(lookup: str) -> None:
    def cost_after(match_count: int) -> int:
        rig = Rig()
        rig.one(CreateSpaceOp("castle"))
        rig.now_ms = 2_000
        rig.one(DeleteSpaceOp("castle"))
        names = [f"match-{number}" for number in range(match_count)]
        rig.apply(*map(CreateSpaceOp, names), *map(DeleteSpaceOp, names))
        return count_lines(lambda: SPACE_LOOKUPS[lookup](rig))

    assert cost_after(500) <= cost_after(1) + 100


@pytest.mark.parametrize("sorted_max", [3, 1_000])
def test_deleted_spaces_of_a_prefix_are_listed_newest_first(monkeypatch: pytest.MonkeyPatch, sorted_max: int) -> None:
    monkeypatch.setattr(registry, "SORTED_DELETIONS_MAX", sorted_max)
    rig = Rig()
    rng = Random(1)
    deletions: list[tuple[str, int]] = []
    for _ in range(60):
        rig.now_ms += 1
        name = rng.choice(["a", "ab", "abc", "b"])
        namesakes = [deletion for deletion in deletions if deletion[0] == name]
        if namesakes and rng.random() < 0.4:
            uid = rig.one(RestoreSpaceOp(name)).info.uid
            assert (name, uid) == namesakes[0]
            deletions.remove((name, uid))
        else:
            uid = rig.one(CreateSpaceOp(name)).info.uid
        rig.one(DeleteSpaceOp(name))
        deletions.insert(0, (name, uid))
        for prefix in ("", "a", "ab", "b", "c"):
            listed = [(space.name, space.uid) for space in rig.machine.deleted_spaces(prefix)]
            assert listed == [deletion for deletion in deletions if deletion[0].startswith(prefix)]


KEY_LOOKUPS = {
    "listing": lambda rig: list(rig.machine.key_reader.scan_prefix("jobs/")),
    "index": lambda rig: rig.machine.key_reader.index_of_prefix("jobs/"),
    "transaction": lambda rig: rig.one(KvOp([KvStep("get-tree", "jobs/"), KvStep("delete-tree", "jobs/")])),
}


@pytest.mark.parametrize("lookup", KEY_LOOKUPS)
def test_cost_of_reading_a_prefix_follows_its_existing_keys(lookup: str) -> None:
    def cost_after(deletion_count: int) -> int:
        rig = Rig()
        for start in range(0, deletion_count, 50):
            rig.one(KvOp([KvStep("set", f"jobs/{number}", b"x") for number in range(start, start + 50)]))
        rig.one(KvOp([KvStep("delete-tree", "jobs/")]))
        rig.one(KvOp([KvStep("set", f"jobs/{number}-open", b"x") for number in range(20)]))
        return count_lines(lambda: KEY_LOOKUPS[lookup](rig))

    assert cost_after(1_000) <= cost_after(50) + 100


def test_key_lookups_agree_with_the_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """The history includes transactions that fail and are reverted, and the removal of old tombstones."""
    monkeypatch.setattr(keys, "TOMBSTONES_MAX", 4)
    monkeypatch.setattr(keys, "LOG_MAX", 3)
    rig = Rig()
    rng = Random(2)
    book = rig.machine.registry.kv
    for _ in range(300):
        key = f"{rng.choice('ab')}/{rng.randrange(8)}"
        changes = [KvStep("set", key, rng.randbytes(2)), KvStep("delete", key), KvStep("delete-tree", key[:1])]
        rig.one(KvOp([*rng.choices(changes, [6, 3, 1]), *rng.choice([[], [], [KvStep("get", "missing")]])]))
        for prefix in ("", "a/", "b/3", "c"):
            rows = sorted(item for item in book.rows.items() if item[0].startswith(prefix))
            existing_rows = [(name, row) for name, row in rows if row.value is not None and name >= key]
            assert list(book.existing_below(prefix, key)) == existing_rows
            assert book.index_of_prefix(prefix) == max([book.meta.pruned_index, *(row.modify_index for _, row in rows)])
    assert book.meta.pruned_index > 1
