"""The checks of the game day scenario, tested on small records with at most one fault each."""

import copy
import time

import pytest

from lastgood_server.chaos.game_day import replay, rules
from lastgood_server.chaos.game_day.record import BackupRun, Deploy, GameRecord, ObservedState, PastRead, Room
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP


class Game:
    """Two rooms in a store without faults."""

    def __init__(self, size_bytes=2_000):
        self.record, self.versions = GameRecord(), {}
        for name in "ab":
            now = time.monotonic()
            op = Op(0, "open", name, {}, now, now, "ok")
            move = self.record.new_move(op, "good", "open")
            op.args["moves"] = [move.id]
            self.record.rooms[name] = Room(name, move, size_bytes)
            self.versions[name] = [rules.new_room(name, move.id, size_bytes)]

    def play(self, names, program="good", stored_in=None, outcome="ok"):
        op = Op(0, "write", names, {}, time.monotonic(), outcome=outcome)
        states = {name: copy.deepcopy(self.versions[name][-1]) for name in names}
        self.record.play(op, program, list(states.values()))
        for name in names if stored_in is None else stored_in:
            self.versions[name].append(states[name])
        op.returned = time.monotonic()

    def observation(self, name, lvc):
        return ObservedState.from_state(self.versions[name][lvc - 1], time.monotonic(), lvc=lvc)

    def failed_checks(self):
        for name, room in self.record.rooms.items():
            room.final_state = self.observation(name, len(self.versions[name]))
        return {check for check, problems in replay.Replay(self.record).problems.items() if problems}


@pytest.mark.parametrize(
    ("names", "stored_in", "outcome", "expected"),
    [
        ("ab", "ab", "ok", set()),
        ("ab", "ab", "info", set()),
        ("ab", "", "info", set()),
        ("a", "", "ok", {replay.EXACTLY_ONCE_CHECK}),
        ("a", "aa", "ok", {replay.EXACTLY_ONCE_CHECK}),
        ("a", "a", "fail", {replay.EXACTLY_ONCE_CHECK}),
        ("ab", "a", "info", {replay.TRADES_CHECK}),
    ],
)
def test_stored_effects_must_match_reported_outcomes(names, stored_in, outcome, expected):
    game = Game()
    game.play(names, stored_in=stored_in, outcome=outcome)
    game.play("a")
    assert game.failed_checks() == expected


@pytest.mark.parametrize("field", rules.FIELDS)
@pytest.mark.parametrize("error", [0, 1, None], ids=["exact", "inexact", "omitted"])
def test_inexact_or_missing_remedy_fails(field, error):
    game = Game()
    deploy = game.record.deploys["bad"] = Deploy("bad", field)
    game.play("a", "bad")
    deploy.remedy_started_at = time.monotonic()
    if error is not None:
        good, corrected = game.versions["a"][0], copy.deepcopy(game.versions["a"][1])
        for before, player in zip(good["players"], corrected["players"], strict=True):
            player[field] = before["hp"] if field == "hp" else rules.REWARD * player["quests"]
        corrected["players"][0][field] += error
        game.versions["a"].append(corrected)
    deploy.remedy_ended_at = time.monotonic()
    assert game.failed_checks() - {replay.EXACTLY_ONCE_CHECK} == (
        set() if error == 0 else {replay.REMEDY_CHECKS[field]}
    )


@pytest.mark.parametrize(("lvc", "program", "is_right"), [(2, "good", True), (1, "good", False), (2, "other", False)])
def test_old_version_must_have_correct_content_and_author(lvc, program, is_right):
    game = Game()
    game.play("a")
    observation = game.observation("a", 2)
    observation.lvc, observation.author = lvc, (program, "game")
    game.record.old_versions.append(observation)
    assert game.failed_checks() == (set() if is_right else {replay.HISTORY_CHECK})


@pytest.mark.parametrize(
    ("lvcs", "is_consistent"),
    [
        ({"a": 2, "b": 1}, True),
        ({"a": 3, "b": 3}, True),
        ({"a": 1, "b": 2}, False),  # b changed after a
        ({"a": 3, "b": 2}, False),  # half of the trade
        ({"a": 3}, False),
    ],
)
def test_backup_must_be_consistent_across_rooms(lvcs, is_consistent):
    game = Game()
    started_at = time.monotonic()
    for names in ("a", "b", "ab"):
        game.play(names)
    game.record.backups["run"] = BackupRun(
        started_at, time.monotonic(), [game.observation(*row) for row in lvcs.items()]
    )
    assert game.failed_checks() == (set() if is_consistent else {replay.BACKUPS_CHECK})


@pytest.mark.parametrize(
    ("size_bytes", "lvc", "seconds_after_save", "is_right"),
    [
        (2_000, 2, 1, True),
        (2_000, 1, 1, False),
        (2_000, 2, -1, False),
        (rules.WORLD_BYTES_MIN, 1, 1, True),
        (rules.WORLD_BYTES_MIN, 1, 3, False),
        (rules.WORLD_BYTES_MIN, 2, -1, False),
    ],
)
def test_read_at_a_time_is_never_later_and_earlier_only_for_a_world(size_bytes, lvc, seconds_after_save, is_right):
    game = Game(size_bytes)
    game.play("a")
    save = game.record.moves[game.versions["a"][1]["move"]]
    at = (save.op.returned if seconds_after_save > 0 else save.played_at) + seconds_after_save
    game.record.past_reads.append(PastRead("a", at, game.observation("a", lvc)))
    assert game.failed_checks() == (set() if is_right else {replay.MOMENTS_CHECK})


@pytest.mark.parametrize(("reported_lvc", "is_right"), [(2, True), (2 + RECOVERY_COUNTER_JUMP, True), (1, False)])
def test_snapshot_must_have_the_content_of_its_version(reported_lvc, is_right):
    game = Game()
    game.play("a")
    observation = game.observation("a", 2)
    observation.lvc = reported_lvc
    game.record.snapshot_reads.append(observation)
    assert game.failed_checks() == (set() if is_right else {replay.SNAPSHOTS_CHECK})
