"""Sorted lists of spaces are the same whether or not the spaces are packed."""

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, Tx
from lastgood_server.node.reads import space_lists
from tests.unit.node.rig import Rig


def last(slices):
    return [found for found in slices if found is not None][-1]


@pytest.mark.parametrize("objects_max", [0, 100])
def test_spaces_sort_by_name_size_and_last_change(objects_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_lists, "SPACES_PER_SLICE", 2)
    rig = Rig()
    rig.machine.registry.spaces.objects_max = objects_max
    for name in ("room-a", "room-b", "room-c", "room-d", "hall", ".arriving"):
        rig.one(CreateSpaceOp(name))
    for name, size in (("room-c", 5), ("room-a", 3), ("hall", 4), ("room-a", 2)):
        rig.now_ms += 1_000
        rig.one(Tx(name, [(0, b"x" * size)]))
    assert (objects_max == 0) == (len(rig.machine.registry.spaces.objects) < 3), "some are packed, or none"
    machine = rig.machine
    assert last(machine.sort_names_in_slices("", "name")).names == ["hall", "room-a", "room-b", "room-c", "room-d"]
    assert last(machine.sort_names_in_slices("", "changed")).names == ["room-a", "hall", "room-c", "room-d", "room-b"]
    assert last(machine.sort_names_in_slices("room", "size")).names == ["room-c", "room-a", "room-d", "room-b"]
    monkeypatch.setattr(space_lists, "RANKED_MAX", 2)
    assert last(machine.sort_names_in_slices("", "size")) == (["room-c", "hall"], 5)
    rig.one(DeleteSpaceOp("room-c"))
    found = last(machine.build_list_rows_in_slices(["room-a", "room-b", "room-c", "hall"]))
    assert [(one.record.name, one.record.size) for one in found] == [("room-a", 3), ("room-b", 0), ("hall", 4)]
    assert found[1].changed_ms is None and found[0].changed_ms - found[2].changed_ms == 1_000


def test_numbers_in_names_sort_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_lists, "SPACES_PER_SLICE", 2)
    rig = Rig()
    wanted = ["room", "room-2", "room-2-9", "room-2-10", "room-003", "room-10", "room-a", "room-a1", "room-a10", "shop"]
    for name in sorted(wanted):
        rig.one(CreateSpaceOp(name))
    assert last(rig.machine.sort_names_in_slices("", "name")) == (wanted, len(wanted))
