"""Hourly backups of a game whose rooms open and close: which backups remain, and what a run costs."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random

import pytest

import lastgood
from lastgood_server.tools.backups import packing, pruning, repository
from lastgood_server.tools.backups.objects import StorageFailed
from lastgood_server.tools.cli.backups import backup_report, backup_run
from tests.system.backed_up_game import Game
from tests.system.users import User
from tests.unit.tools.streams.memory_repository import Memory

pytestmark = pytest.mark.cluster
packed_or_not = pytest.mark.parametrize("is_packed", [True, False])


class CountingBucket(Memory):
    """Counts the objects that are read and listed."""

    def __init__(self):
        super().__init__({}, Random(0), requests=1 << 30)
        self.counts = Counter()

    async def get(self, name):
        self.counts["read"] += 1
        return await super().get(name)

    async def find(self, prefix):
        async for entry in super().find(prefix):
            self.counts["listed"] += 1
            yield entry


class HourlyGame(Game):
    """A game whose repository is in memory, and whose backup command has a clock that the test advances."""

    def __init__(self, user, store):
        super().__init__(user)
        self.store = store
        self.bucket = CountingBucket()
        self.now = datetime.now(UTC).replace(hour=18, minute=30) + timedelta(days=1)

    def room(self, number):
        return self.store.space(self.name(number), create=True)

    def run_after(self, hours, *options):
        self.now += timedelta(hours=hours)
        self.back_up("--keep-last", 2, *options)

    def backups(self):
        shelves = asyncio.run(repository.Repository(self.bucket).list_backups_by_space(None))
        return [backup for shelf in shelves.values() for backup in shelf.backups]

    def retired(self, suffix):
        return [name for name in self.bucket.kept if name.endswith(suffix) and "-" in name.split("/")[1]]


@pytest.fixture
def is_packed():
    return True


@pytest.fixture
def game(running, tmp_path, monkeypatch, is_packed):
    with lastgood.sync.connect(running.endpoints, timeout_s=60) as store:
        game = HourlyGame(User(running, tmp_path), store)
        monkeypatch.setattr(backup_run, "now_utc", lambda: game.now)
        monkeypatch.setattr(backup_report, "open_objects", lambda *_: game.bucket)
        monkeypatch.setattr(packing, "PACKING_THRESHOLD_SPACES", 1 if is_packed else 1_000)
        monkeypatch.setattr(pruning, "SMALL_PACK_BYTES", 0)  # treats each pack like a full one
        yield game


@dataclass
class Room:
    """The model of one space, from its creation until its backups are purged."""

    uid: int
    contents: dict[int, bytes] = field(default_factory=dict)  # by version, for each backup that was made
    closed_hour: int | None = None

    def expected_versions(self, hour, keep_hours, purge_hours):
        closed_hours = 0 if self.closed_hour is None else hour - self.closed_hour
        if closed_hours >= purge_hours:
            return []
        return sorted(self.contents)[-1 if closed_hours >= keep_hours else -2 :]


@pytest.mark.parametrize(
    ("is_packed", "keep_hours", "purge_hours"),
    [
        (True, 4, 6),
        pytest.param(False, 2, 4, marks=pytest.mark.slow),
        pytest.param(True, 99, 99, marks=pytest.mark.slow),
        pytest.param(True, 99, 1, marks=pytest.mark.slow),
        pytest.param(True, 1, 99, marks=pytest.mark.slow),
    ],
)
def test_exactly_the_backups_that_the_rules_retain_can_be_restored(game, keep_hours, purge_hours):
    rng = Random(keep_hours)
    rooms = []
    open_rooms = {}
    for hour in range(12):
        for number in range(6):
            action = rng.choice(["idle", "save", "save", "save", "close", "reopen"]) if hour else "save"
            if action in ("close", "reopen") and number in open_rooms:
                game.room(number).delete()
                open_rooms.pop(number).closed_hour = hour
            if action in ("save", "reopen"):
                space = game.room(number)
                if number not in open_rooms:
                    open_rooms[number] = Room(space.uid)
                    rooms.append(open_rooms[number])
                content = rng.randbytes(100)
                open_rooms[number].contents[space.write(0, content).lvc] = content
        game.run_after(1, "--full-every", 1, "--keep-deleted", f"{keep_hours}h", "--purge-deleted", f"{purge_hours}h")
        expected = {
            (room.uid, lvc): room.contents[lvc]
            for room in rooms
            for lvc in room.expected_versions(hour, keep_hours, purge_hours)
        }
        assert sorted((backup.uid, backup.lvc) for backup in game.backups()) == sorted(expected), f"hour {hour}"

    game.backup("verify")
    for backup in game.backups():
        game.backup("restore", f"{backup.space}@{backup.id}", "--space", "copy", "--replace")
        assert game.store.space("copy").read() == expected[backup.uid, backup.lvc]
    for number in open_rooms:
        game.room(number).delete()
    game.backup("restore", "--all")
    restored = {info.name: game.store.space(info.name).read() for info in game.store.spaces(game.prefix)}
    assert restored == {game.name(number): room.contents[max(room.contents)] for number, room in open_rooms.items()}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--keep-deleted", "3d"), ("--purge-deleted", "3d")])
def test_cost_of_a_run_does_not_grow_with_the_closed_rooms(game, options, monkeypatch):
    monkeypatch.setattr(repository, "LISTED_PER_SPACE_MAX", 1)
    game.room("idle").write(0, b"as old as the game")
    costs = []
    for day in range(13):
        game.room("lobby").write(0, b"day %d" % day)
        rooms = [game.room(f"{day}-{number}") for number in range(4)]
        rooms[0].write(200_000, b"too large for a pack")
        game.bucket.counts.clear()
        game.run_after(24, *options)
        costs.append(dict(game.bucket.counts))
        for room in rooms:
            room.delete()
    assert costs[-1] == costs[-5]


@packed_or_not
@pytest.mark.parametrize("is_closed_again", [False, True])
def test_purge_counts_from_the_last_deletion_of_a_restored_room(game, is_closed_again):
    purge = ("--purge-deleted", "10h")
    game.play(1, [0, 1])
    game.run_after(0)
    game.room(0).delete()
    game.run_after(1)
    game.user.run("space", "restore", game.name(0))
    game.run_after(1)
    if is_closed_again:
        game.room(0).delete()
    game.run_after(1)
    before = game.lvcs(0)
    game.run_after(9, *purge)
    assert game.lvcs(0) == before
    game.run_after(1, *purge)
    assert [backup.lvc for backup in game.backups() if backup.space == game.name(0)] == (
        [] if is_closed_again else before
    )


@packed_or_not
@pytest.mark.parametrize("history", ["new", "restored", "recreated", "alive"])
def test_purge_covers_a_room_that_only_a_failed_run_has_seen(game, history, monkeypatch):
    game.play(1, [1] if history in ("new", "alive") else [0, 1])
    game.run_after(0)
    if history in ("restored", "recreated"):
        game.room(0).delete()
    if history == "restored":
        game.now -= timedelta(days=2)  # The cluster's clock must be ahead of the time of this deletion.
        game.run_after(0)
        game.user.run("space", "restore", game.name(0))
        time.sleep(1)  # The IDs of backups have a resolution of one second.
    game.user.run("put", game.name(0), "2")
    game.room("broken").write(200_000, b"too large for a pack")

    async def put_unless_broken(name, content, put=game.bucket.put):
        if name.startswith(f"spaces/{game.name('broken')}/"):
            raise StorageFailed("the bucket has refused the object")
        await put(name, content)

    with monkeypatch.context() as patch:
        patch.setattr(game.bucket, "put", put_unless_broken)
        game.backup("run", "--prefix", game.prefix, code=1)
    backups = set(game.lvcs(0))  # the next run may back up the same version again
    if history != "alive":
        game.room(0).delete()
    game.run_after(72, "--purge-deleted", "1h")
    assert set(game.lvcs(0)) == backups
    game.run_after(1, "--purge-deleted", "1h")
    remaining = {backup.lvc for backup in game.backups() if backup.space == game.name(0)}
    assert remaining == (backups if history == "alive" else set())
    assert not [name for name in game.bucket.kept if name.startswith("failed/")]
    game.backup("verify")


@packed_or_not
def test_each_schedule_keeps_its_runs_until_their_rules_are_replaced(game):
    def run(turn, *options):
        game.play(turn, [0])
        game.now += timedelta(hours=1)
        return game.backup("run", "--prefix", game.prefix, "--full-every", 1, *options)

    for turn in range(1, 5):
        run(turn, "--keep-last", 4)
    for turn in range(5, 9):
        output = run(turn, "--keep-last", 1)
    assert game.lvcs(0) == [1, 2, 3, 4, 7, 8] and "kept 4 runs that only other" in output
    run(9, "--keep-last", 4)
    assert game.lvcs(0) == [2, 3, 4, 7, 8, 9]
    run(10, "--keep-last", 3, "--replace-rules")
    assert game.lvcs(0) == [8, 9, 10]
    for turn in (11, 12):  # The runs 8 and 9 follow the new rules without the option too.
        output = run(turn, "--keep-last", 3)
    assert game.lvcs(0) == [10, 11, 12] and "other retention rules" not in output
    game.backup("verify")


def test_run_between_identical_runs_of_another_schedule_is_kept(game):
    game.play(1, [0])
    for rules in ([], ["--keep-daily", 30], []):
        game.run_after(1, *rules)
    for turn in (2, 3, 4):
        game.play(turn, [0])
        game.run_after(1)
    assert game.lvcs(0) == [1, 3, 4]


@packed_or_not
def test_run_of_another_schedule_keeps_its_rooms_and_keys(game):
    for turn in range(4):
        game.play(turn, [0])
        game.store.kv.put("season", b"%d" % turn)
        game.run_after(1, "--full-every", 2)
        if turn == 0:
            game.backup("run", game.name(0))
    game.store.kv.delete("season")
    game.backup("verify")


def close_room_after_two_backups(game):
    for turn in range(2):
        game.play(turn, [0, 1])
        game.run_after(1)
    game.room(0).delete()
    game.run_after(1)


def test_periods_of_a_week_or_more_end_at_the_next_midnight(game):
    close_room_after_two_backups(game)  # at 21:30
    game.run_after(7 * 24 + 2, "--purge-deleted", "7d")
    assert game.lvcs(0) == [1, 2]
    game.run_after(1, "--purge-deleted", "7d")
    game.backup("list", game.name(0), code=1)


@pytest.mark.slow
@packed_or_not
def test_purge_completes_after_a_kill_at_any_request(game):
    close_room_after_two_backups(game)
    game.now += timedelta(hours=2)
    stored = dict(game.bucket.kept)
    for requests in count():
        game.bucket.kept = dict(stored)
        game.bucket.requests = requests
        killed = game.user.invoke("backup", "run", "repo", "--prefix", game.prefix, "--purge-deleted", "1h")
        game.bucket.requests = 1 << 30
        game.back_up("--purge-deleted", "1h")
        assert {backup.space for backup in game.backups()} == {game.name(1)}
        assert not [name for name in game.bucket.kept if name.startswith(f"spaces/{game.name(0)}/")], requests
        if killed.exit_code == 0:
            break


def test_retired_backups_are_verified_repaired_and_erased(game):
    close_room_after_two_backups(game)
    for turn in range(2):
        game.play(turn + 2, [1])
        game.run_after(1)
    game.bucket.kept[game.retired(".index")[0]] = b"corrupt"
    game.backup("verify", code=1)
    game.run_after(1, "--full")
    game.backup("verify")
    assert game.lvcs(0) == [1, 2]
    game.backup("delete", game.name(0))
    assert game.retired(".pack") == []
