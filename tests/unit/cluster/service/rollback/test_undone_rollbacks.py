"""The search for good values after a partial rollback was undone. test_undo_model.py covers random histories."""

from decimal import Decimal

import pytest

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox import judges, last_good
from lastgood_server.cluster.service.rollback.space_history import SpaceHistory
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSnapshotOp
from tests.tiers import slow_after
from tests.unit.cluster.service.rollback.leader import Leader, state_of
from tests.unit.cluster.service.rollback.players import GOLD, SMALL_UNDO_LOG, gold_of, pause, save


@pytest.fixture(params=slow_after(2, ["undo log", "excerpts", "archive", "interrupted search"]))
async def leader(tmp_path, request, monkeypatch):
    if request.param == "excerpts":
        monkeypatch.setattr(judges, "EXCERPT_BYTES_MIN", 0)
    if request.param == "interrupted search":
        monkeypatch.setattr(last_good, "PAUSE_AFTER_S", -1)
    leader = Leader(tmp_path, SMALL_UNDO_LOG if request.param == "archive" else None)
    await leader.archivist.tick()
    leader.one(CreateSpaceOp("a1"))
    yield leader
    leader.close()


async def play(leader: Leader, **gold: int) -> None:
    save(leader, **gold)
    await leader.archivist.tick()


async def roll_back_too_far(leader: Leader) -> tuple[str, str]:
    """Gives Ann 100 gold although she last had 5,000. Returns a time before the damage, and the undo label."""
    await play(leader, ann=100, bob=1)
    too_early = pause(leader)
    await play(leader, ann=5_000, bob=1)
    since = pause(leader)
    await play(leader, ann=-1, bob=1)
    undo = (await leader.ask(at=too_early, **GOLD)).undo
    assert gold_of(leader)["ann"] == 100
    return since, undo


@pytest.mark.parametrize("arguments", [GOLD, {"where": GOLD["where"]}], ids=["part", "whole"])
@pytest.mark.parametrize("later_saves", [0, 25])
async def test_values_of_an_undone_rollback_are_not_good(leader, arguments: dict[str, str], later_saves: int) -> None:
    _, undo = await roll_back_too_far(leader)
    await leader.ask(to=undo)
    for turn in range(later_saves):
        await play(leader, ann=-turn - 2, bob=1)
    await leader.ask(**arguments)
    assert gold_of(leader)["ann"] == 5_000


@pytest.mark.parametrize("is_busy", [False, True])
async def test_undo_discards_only_the_values_that_it_changed(leader, is_busy: bool) -> None:
    _, undo = await roll_back_too_far(leader)
    await play(leader, ann=120, bob=7)
    await play(leader, ann=-5, bob=-1)
    await leader.ask(to=undo)

    def save_again() -> None:
        if (gold := gold_of(leader)["ann"]) < 0:
            save(leader, ann=gold - 1, bob=-1)

    if is_busy:
        leader.between = save_again
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 5_000, "bob": 7}


@pytest.mark.parametrize("undo_arguments", [{}, {"only": GOLD["only"]}], ids=["label", "label and path"])
async def test_undo_that_finds_the_damage_again_cancels_the_rollback(leader, undo_arguments: dict[str, str]) -> None:
    _, undo = await roll_back_too_far(leader)
    await play(leader, ann=-1, bob=2)
    result = await leader.ask(to=undo, **undo_arguments)
    assert (result.changed, result.writes) == (1, 0)
    assert (await leader.ask(to=undo, **undo_arguments)).changed == 0
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 5_000, "bob": 2}


async def test_undo_accepts_a_removed_value_that_is_back_with_other_digits(leader) -> None:
    leader.save("a1", {"players": {}})
    before = pause(leader)
    await play(leader, ann=Decimal(-1))
    undo = (await leader.ask(at=before, only="players")).undo
    await play(leader, ann=Decimal("-1.00"))
    assert (await leader.ask(to=undo)).changed == 1
    assert str(gold_of(leader)["ann"]) == "-1"


async def test_rollback_of_a_wider_path_ignores_a_rollback_whose_undo_changed_nothing(leader) -> None:
    _, undo = await roll_back_too_far(leader)
    await play(leader, ann=-1, bob=70)
    await leader.ask(to=undo)
    await leader.ask(where=GOLD["where"], only="players")
    assert gold_of(leader)["ann"] == 5_000


async def test_undone_values_are_not_good_if_the_states_around_the_rollback_are_unavailable(leader, monkeypatch):
    async def unavailable(*_):
        raise ProblemError("outside_window", "that version is no longer retained")

    _, undo = await roll_back_too_far(leader)
    await play(leader, ann=-1, bob=2)
    await leader.ask(to=undo)
    monkeypatch.setattr(SpaceHistory, "_direct_step_to", unavailable)
    await leader.ask(**GOLD)
    assert gold_of(leader)["ann"] != 100


async def test_undo_by_name_that_finds_the_same_state_cancels_the_rollback(leader) -> None:
    await play(leader, ann=100)
    too_early = pause(leader)
    await play(leader, ann=5_000)
    await play(leader, ann=-1)
    damaged_content = leader.bytes_of("a1")
    undo = (await leader.ask(at=too_early)).undo
    await play(leader, ann=-1)
    assert leader.load("a1") == state_of(damaged_content)
    await leader.ask(to=undo, names=["a1"])
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 5_000}


async def test_undo_of_another_path_does_not_cancel_the_rollback(leader) -> None:
    _, undo = await roll_back_too_far(leader)
    assert (await leader.ask(to=undo, only="players/bob/gold")).changed == 0
    await play(leader, ann=-1, bob=1)
    await leader.ask(**GOLD)
    assert gold_of(leader)["ann"] == 100


@pytest.mark.parametrize("later_saves", [0, 25])
async def test_undo_cancels_the_rollback_of_a_member_that_has_the_damage_again(leader, later_saves: int) -> None:
    await play(leader, ann=100, bob=200, eve=1)
    too_early = pause(leader)
    await play(leader, ann=5_000, bob=6_000, eve=1)
    await play(leader, ann=-1, bob=-1, eve=1)
    undo = (await leader.ask(at=too_early, **GOLD)).undo
    await play(leader, ann=100, bob=200, eve=7)
    await play(leader, ann=-1, bob=200, eve=-1)
    await leader.ask(to=undo)
    for turn in range(later_saves):
        await play(leader, ann=-turn - 2, bob=-1, eve=-1)
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 5_000, "bob": 6_000, "eve": 7}


async def test_rollback_stays_in_effect_for_members_that_its_undo_did_not_select(leader) -> None:
    await play(leader, ann=100, bob=200)
    too_early = pause(leader)
    await play(leader, ann=5_000, bob=6_000)
    await play(leader, ann=-1, bob=-1)
    undo = (await leader.ask(at=too_early, **GOLD)).undo
    await play(leader, ann=100, bob=250)
    await play(leader, ann=100, bob=-2)
    await leader.ask(to=undo, only="players/ann/gold")
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 5_000, "bob": 250}


async def test_value_that_equals_a_discarded_one_is_good(leader) -> None:
    await play(leader, ann=100, bob=-1)
    await play(leader, ann=-1, bob=-1)
    undo = (await leader.ask(**GOLD)).undo
    await play(leader, ann=100, bob=-2)
    await leader.ask(to=undo)
    await leader.ask(**GOLD)
    assert gold_of(leader) == {"ann": 100, "bob": -2}


async def test_period_may_end_between_a_rollback_and_its_undo(leader) -> None:
    since, undo = await roll_back_too_far(leader)
    await play(leader, ann=120, bob=7)
    await play(leader, ann=130, bob=-1)
    until = pause(leader)
    await play(leader, ann=140, bob=-2)
    await leader.ask(to=undo)
    await leader.ask(since=since, until=until, **GOLD)
    assert gold_of(leader) == {"ann": 5_000, "bob": 7}


async def test_value_that_was_good_before_an_undone_rollback_is_outside_the_period(leader) -> None:
    await play(leader, ann=-1)
    since = pause(leader)
    await play(leader, ann=50)
    undo = (await leader.ask(at=since, only=GOLD["only"])).undo
    until = pause(leader)
    await leader.ask(to=undo)
    await play(leader, ann=-2)
    assert (await leader.ask(since=since, until=until, **GOLD)).changed == 0


async def test_old_debt_stays_if_the_period_starts_before_an_undone_rollback(leader) -> None:
    await play(leader, ann=10, bob=5_000)
    await play(leader, ann=-30, bob=5_000)
    since = pause(leader)
    await play(leader, ann=-30, bob=-1)
    await leader.ask(to=(await leader.ask(**GOLD)).undo)
    await leader.ask(since=since, **GOLD)
    assert gold_of(leader) == {"ann": -30, "bob": 5_000}


async def test_rollback_is_in_effect_again_after_its_undo_was_undone(leader) -> None:
    _, undo = await roll_back_too_far(leader)
    await play(leader, ann=120, bob=1)
    redo = (await leader.ask(to=undo)).undo
    await play(leader, ann=7, bob=1)
    await leader.ask(to=redo)
    await play(leader, ann=-1, bob=1)
    await leader.ask(**GOLD)
    assert gold_of(leader)["ann"] == 120


async def test_rollback_may_be_undone_twice(leader) -> None:
    _, undo = await roll_back_too_far(leader)
    await leader.ask(to=undo)
    await play(leader, ann=-2, bob=1)
    await leader.ask(to=undo)
    await leader.ask(**GOLD)
    assert gold_of(leader)["ann"] == 5_000


@pytest.mark.parametrize("has_snapshots", [True, False], ids=["recent", "snapshots removed"])
async def test_rollback_of_another_part_is_not_mistaken_for_an_undo(leader, has_snapshots) -> None:
    def save_room(hp: int, level: int, gold: int) -> None:
        leader.save("a1", {"hp": hp, "level": level, "players": {"ann": {"gold": gold}}})

    save_room(hp=1, level=1, gold=5)
    save_room(hp=-1, level=1, gold=5)
    before_rollback = pause(leader)
    await leader.ask(where="hp < 0", only="hp")
    save_room(hp=1, level=-1, gold=-1)
    await leader.ask(at=before_rollback, **GOLD)
    if not has_snapshots:
        for snapshot in leader.node.machine.snapshots("a1"):
            leader.one(DeleteSnapshotOp("a1", str(snapshot.id)))
    await leader.ask(where="level < 0")
    assert leader.load("a1") == {"hp": 1, "level": 1, "players": {"ann": {"gold": 5}}}
