"""A selective rollback changes exactly the rooms that its filters select, for every combination of room and filter."""

from itertools import product
from typing import NamedTuple

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, TakeSnapshotsOp
from tests.unit.cluster.service.rollback.leader import Leader, shown

pytestmark = pytest.mark.promise(of="rollbacks")


class Room(NamedTuple):
    """`fate` is what happens after the good moment. `author` then saves `gold`."""

    prefix: str
    fate: str
    author: str
    gold: int


COMBINATIONS = product("ab", ("continues", "opens", "reopens", "closes"), ("game 2.0", "gameserver 2.0"), (-1, 500))
ROOMS = {f"{fields[0]}-{number}": Room(*fields) for number, fields in enumerate(COMBINATIONS)}
FILTERS = [
    {"where": "gold < 0"},
    {"changed_by": "game"},
    {"only": "gold"},
    {"where": "gold < 0", "changed_by": "game", "only": "gold"},
]


def good_state(name):
    return {"gold": 100 + list(ROOMS).index(name), "turn": 1}


@pytest.fixture
async def leader(tmp_path):
    leader = Leader(tmp_path)
    yield leader
    leader.close()


def play_incident(leader) -> str:
    """Returns the time of the good moment, which also has the label `good`."""
    for name, room in ROOMS.items():
        if room.fate != "opens":
            leader.one(CreateSpaceOp(name))
            leader.save(name, {"gold": 0, "turn": 0}, by="game 1.0")
            leader.save(name, good_state(name), by="game 1.0")
    leader.one(TakeSnapshotsOp(prefix="", label="good"))
    good_time = shown(leader.wall_ms + 5_000)
    leader.now_ms += 10_000
    for name, room in ROOMS.items():
        if room.fate == "reopens":
            leader.one(DeleteSpaceOp(name))
        leader.one(CreateSpaceOp(name))
        for turn in (2, 3, 4):
            leader.save(name, {"gold": room.gold, "turn": turn}, by=room.author)
        if room.fate == "closes":
            leader.one(DeleteSpaceOp(name))
    return good_time


def is_selected(room, filters) -> bool:
    matches_condition = "where" not in filters or room.gold < 0
    matches_author = "changed_by" not in filters or room.author == "game 2.0"
    return room.prefix == "a" and matches_condition and matches_author


def states(leader):
    return {name: leader.load(name) for name in leader.spaces()}


@pytest.mark.parametrize("filters", FILTERS, ids="+".join)
@pytest.mark.parametrize("moment", ["time", "label"])
async def test_selected_rooms_are_rolled_back_or_reported_and_no_other_changes(leader, moment, filters):
    good_time = play_incident(leader)
    request = {"to": good_time if moment == "time" else "@good", **filters}
    selected = {name for name, room in ROOMS.items() if is_selected(room, filters)}
    restorable = {name for name in selected if ROOMS[name].fate == "continues"}
    before = states(leader)
    preserved = {"turn": 4} if "only" in filters else {}

    dry_run = await leader.ask(**request, dry_run=True)
    assert states(leader) == before
    result = await leader.ask(**request)
    assert states(leader) == before | {name: good_state(name) | preserved for name in restorable}
    for report in (dry_run, result):
        assert report.changed == len(restorable)
        assert {line.partition(":")[0] for line in report.without} & selected == selected - restorable

    await leader.ask(to=result.undo)
    assert states(leader) == before
