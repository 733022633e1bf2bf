"""Tests that each change is archived with its time and author, and the order in which history is thinned."""

import errno
import random
import sqlite3
from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
from msgspec.structs import astuple

from lastgood.api.operation import Author
from lastgood_server.cluster.archive import recorder
from lastgood_server.node.archive import records, runs, worker
from lastgood_server.node.archive.retention_tiers import DAY_MS, MINUTE_MS
from lastgood_server.node.log.commands import (
    Authored,
    CreateSpaceOp,
    DeleteSpaceOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.undo import window
from lastgood_server.wal.checks import FailStop
from tests.tiers import slow_after
from tests.unit.cluster.archive.archiving import HOUR_MS, World
from tests.unit.node.undo.trails import followed

AUTHORS = [Author("ann", "game/1", "::1"), Author("ann", "shop/2", "::1"), Author(None, "cleanup", "::2")]
SMALL = 4096


class Made(NamedTuple):
    at_ms: int
    author: Author | None
    content: bytes


class Play:
    """A node whose undo log keeps one change of each space, and each version that the spaces have had."""

    def __init__(self, folder, seed: int = 0, **options) -> None:
        self.rng, self.world = random.Random(seed), World(folder, **options)
        self.machine = self.world.rig.machine
        self.made: dict[str, list[Made]] = {}
        self.author, self.stays = AUTHORS[0], 0.0  # the chance that the next change has the same author

    def create(self, *names: str, page_size: int = 4096) -> None:
        self.world.rig.apply(*(CreateSpaceOp(name, page_size=page_size, policy={"undo_bytes": 0}) for name in names))
        self.made |= {name: [Made(self.world.wall_ms, None, b"")] for name in names}

    def change(self, *operations) -> None:
        for operation in operations:
            self.author = self.author if self.stays and self.rng.random() < self.stays else self.rng.choice(AUTHORS)
            operation.ident = Authored(self.author)
        for operation, outcome in zip(operations, self.world.rig.apply(*operations), strict=True):
            assert not isinstance(outcome, Refusal), outcome
            content = self.world.rig.bytes_of(operation.space)
            self.made[operation.space].append(Made(self.world.wall_ms, operation.ident.author, content))

    def save(self, *names: str, size: int = 1_000) -> None:
        self.change(*(Tx(name, [(0, self.rng.randbytes(size))]) for name in names))

    def any_change(self, name: str, size: int) -> None:
        rng, kind, snapshots = self.rng, self.rng.random(), self.machine.snapshots(name)
        writes = [(rng.randrange(size), rng.randbytes(rng.choice([1, 30, 90]))) for _ in range(rng.choice([1, 1, 3]))]
        if kind < 0.08 and snapshots:
            self.change(RollbackOp(name, snapshot=str(rng.choice(snapshots).id)))
        else:
            self.change(Tx(name, writes, size=rng.choice([0, rng.randrange(size)]) if kind > 0.8 else None))
        if rng.random() < 0.05:
            self.world.rig.apply(TakeSnapshotsOp([name]))

    def lvc_at(self, name: str, at_ms: int) -> int:
        return max((lvc for lvc, made in enumerate(self.made[name]) if made.at_ms <= at_ms), default=0)

    async def has(self, name: str, at_ms: int) -> bool:
        """Whether the state of that time is kept exactly. Any other answer is a refusal, or shortly before."""
        lvc, right = await self.world.archivist.lvc_at(name, at_ms), self.lvc_at(name, at_ms)
        if isinstance(lvc, Refusal):
            return False
        assert await self.world.version(name, lvc) == self.made[name][lvc].content
        is_large = len(self.made[name][lvc].content) > SMALL or len(self.made[name][right].content) > SMALL
        assert lvc == right or (is_large and self.lvc_at(name, at_ms - 2_000) <= lvc < right)
        return lvc == right

    async def check_heads(self, name: str) -> None:
        archivist, made, book = self.world.archivist, self.made[name], self.machine.registry.authors
        uid, lvc = self.machine.space(name).uid, len(made) - 1
        rows = await archivist.versions(uid, range(lvc, 0, -1))
        assert [(row.at_ms, book.get(row.author), row.size) for row in rows] == [
            (one.at_ms, one.author, len(one.content)) for one in made[:0:-1]
        ]
        await self.check_authors(name, *sorted(self.rng.sample(range(lvc + 1), 2)))

    async def check_authors(self, name: str, after: int, upto: int) -> None:
        made, book = self.made[name], self.machine.registry.authors
        (found,) = await self.world.archivist.authors([(self.machine.space(name).uid, after, upto)])
        counts = Counter(one.author for one in made[after + 1 : upto + 1])
        assert {book.get(number): one.changes for number, one in found.items()} == counts
        for number, one in found.items():
            own = [lvc for lvc in range(after + 1, upto + 1) if made[lvc].author == book.get(number)]
            assert astuple(one)[1:] == (own[0], own[-1], made[own[0]].at_ms, made[own[-1]].at_ms)

    async def pass_time(self, ms: int) -> None:
        self.world.rig.now_ms += ms
        self.world.rig.apply()  # the log tells the time
        await self.world.go_on(0)


@pytest.mark.parametrize("seed", slow_after(3, range(20)))
async def test_small_states_and_authors_survive_kills_and_concurrent_writes(tmp_path, monkeypatch, seed):
    """Also of a space that is small only at times. Nodes are killed, and writes come in the middle of a period."""
    monkeypatch.setattr(recorder, "SPACES_PER_BATCH", 2)
    monkeypatch.setattr(window, "CHUNK_BYTES", 300 if seed % 2 else 1 << 20)
    monkeypatch.setattr(records, "READ_BYTES", 2_000)
    play, sizes = Play(tmp_path, seed), {"small": 4_000, "both": 9_000, "wide": 6_000}
    world, rng, play.stays = play.world, play.rng, 0.9 * (seed % 3 == 2)
    play.machine.registry.spaces.objects_max = rng.choice([1, 100])
    play.create("small", "both")
    play.create("wide", page_size=16_384)

    def some_changes() -> None:
        for name in rng.choices([*sizes], k=rng.choice([0, 1, 4])):
            world.rig.now_ms += rng.choice([0, 1, 200])
            play.any_change(name, sizes[name])

    def open_with_writes_between() -> None:
        thread = world.archivist.thread
        do_gently = thread.run_throttled
        thread.run_throttled = lambda *work: (rng.random() < 0.05 and some_changes(), do_gently(*work))[1]

    open_with_writes_between()
    for _ in range(120):
        some_changes()
        await world.go_on(rng.choice([1, 1, 20]))
        if rng.random() < 0.03:
            world.kill()
            world.open()
            open_with_writes_between()
    del world.archivist.thread.run_throttled
    await world.go_on()  # a node that has just started opens its files
    for name, made in play.made.items():
        await play.check_heads(name)
        for lvc in (lvc for lvc, one in enumerate(made) if len(one.content) <= SMALL):
            assert await world.version(name, lvc) == made[lvc].content
            for at_ms in (made[lvc].at_ms, made[lvc].at_ms - 1) if lvc and made[0].at_ms < made[lvc].at_ms else ():
                assert await play.has(name, at_ms) or len(made[play.lvc_at(name, at_ms)].content) > SMALL
    made = play.made["small"]
    steps = await world.archivist.steps_back(await world.archivist.pin("small", len(made) - 3))
    assert followed(made[-3].content, steps) == {lvc: one.content for lvc, one in enumerate(made[:-3])}
    assert [step.newer_ms for step in steps] == [one.at_ms for one in made[-3:0:-1]]
    assert await world.archivist.retained_since("small") == [made[0].at_ms] * 5
    assert world.archivist.retention_by_resolution()[0].seconds == 86_400
    world.archivist.stop()


@pytest.mark.parametrize("images", [(b"before", b""), (b"", b"before")])
def test_deduplication_keeps_rollback_record_with_before_image(images):
    metadata, nothing = np.zeros((2, records.COLUMNS), np.int64), records.to_object_array([b"", b""])
    metadata[:, records.FLAGS] = [records.ROLLBACK | records.RESTORES_SMALL_PREFIX * bool(image) for image in images]
    both = records.Records(metadata, nothing, nothing, records.to_object_array(images))
    assert records.sort_and_deduplicate(both).images.tolist() == [b"before"]


def test_splitting_into_blocks_keeps_each_space_together():
    uids, nothing = [1, 2, 2, 3, 4, 4, 4, 5], records.to_object_array([b""] * 8)
    metadata = np.zeros((len(uids), records.COLUMNS), np.int64)
    metadata[:, records.UID], metadata[:, records.WRITTEN_BYTES] = uids, runs.BLOCK_BYTES // 2
    parts = runs.split_into_blocks(records.Records(metadata, nothing, nothing, nothing), {})
    assert [part.metadata[:, records.UID].tolist() for part in parts] == [[1, 2, 2], [3, 4, 4, 4], [5]]


@pytest.mark.parametrize("images_bytes_max", [16 << 20, 50_000])
async def test_large_state_retains_individual_changes_within_image_limit(tmp_path, monkeypatch, images_bytes_max):
    monkeypatch.setattr(records, "SPACE_IMAGES_BYTES_MAX", images_bytes_max)
    play = Play(tmp_path)
    play.create("world")
    play.save("world", size=440_000)
    for _ in range(20):
        await play.world.go_on()
        for _ in range(4):
            play.world.rig.now_ms += 10
            play.change(
                Tx(
                    "world",
                    [(play.rng.randrange(15_000), play.rng.randbytes(5_000))],
                    size=play.rng.randrange(421_000, 440_000),
                )
            )
    await play.world.go_on()
    await play.check_heads("world")
    kept = sum([await play.has("world", made.at_ms) for made in play.made["world"][2:]])
    assert kept == 80 if images_bytes_max > 1 << 20 else 20 <= kept < 30, "the last of each second is sampled"
    assert [one.space for one in play.world.archivist.retention_by_resolution()] == [
        None if kept == 80 else "world",
        None,
        None,
    ]
    play.world.archivist.stop()


@pytest.mark.parametrize("has_missed", [False, True])
async def test_idle_time_before_upgrade_is_not_a_gap(tmp_path, has_missed):
    play = Play(tmp_path)
    play.create("world")
    for _ in range(5):
        play.save("world", size=440_000)
        await play.world.go_on()
    play.world.archivist.stop()
    (tmp_path / "changes.sqlite").unlink()  # as 0.5.0 leaves its files
    with closing(sqlite3.connect(play.world.path)) as samples, samples:
        samples.execute("INSERT OR REPLACE INTO recorded VALUES(1, ?)", (play.world.wall_ms,))
    play.world.rig.now_ms += 10 * MINUTE_MS
    for _ in range(3 * has_missed):
        play.save("world", size=440_000)
    play.world.open()
    play.create("new")
    await play.world.go_on()
    assert [kept.seconds >= 600 for kept in play.world.archivist.retention_by_resolution()] == [
        False,
        not has_missed,
        not has_missed,
    ]
    play.world.archivist.stop()


async def test_thinning_preserves_empty_initial_state(tmp_path):
    play = Play(tmp_path)
    play.create("room")
    await play.pass_time(2 * MINUTE_MS)
    for _ in range(10):
        play.save("room")
        await play.pass_time(1_000)
    await play.pass_time(2 * MINUTE_MS)
    await play.pass_time(2 * DAY_MS)
    assert await play.world.version("room", 0) == b""
    play.world.archivist.stop()


async def test_tiers_expire_by_age_even_for_idle_spaces(tmp_path):
    play = Play(tmp_path)
    play.create("room", "world", "quiet")
    await play.pass_time(1_000)
    start_ms = play.world.wall_ms // DAY_MS * DAY_MS + DAY_MS
    await play.pass_time(start_ms - 100_000 - play.world.wall_ms)
    play.save("quiet")
    for _ in range(40):
        play.save("room")
        play.change(Tx("world", [(400_000, play.rng.randbytes(5_000))]))
        await play.pass_time(7_001)
    moments = start_ms + 30_000, start_ms + MINUTE_MS, start_ms
    for days, gone in ((0.9, 0), (1.1, 1), (8, 2), (360, 2), (367, 3)):
        await play.pass_time(start_ms + int(days * DAY_MS) - play.world.wall_ms)
        for name in ("room", "world"):
            assert [await play.has(name, at_ms) for at_ms in moments] == [False] * gone + [True] * (3 - gone), (
                name,
                days,
            )
            if days < 365:
                await play.check_authors(name, 0, 40)
    play.save("quiet")
    play.save("quiet")
    await play.pass_time(MINUTE_MS)
    await play.pass_time(2 * DAY_MS)
    assert await play.has("quiet", start_ms + 100 * DAY_MS), "a state is as old as its end"
    assert [kept.seconds for kept in play.world.archivist.retention_by_resolution()] == [86_400, 86_400, 7 * 86_400]
    play.world.archivist.stop()


@pytest.mark.parametrize("size", [1_000, pytest.param(5_000, marks=pytest.mark.slow)])
async def test_full_archive_thins_oldest_history_and_spares_quiet_spaces(tmp_path, monkeypatch, size):
    monkeypatch.setattr(worker, "LEAST_BYTES", 1 << 10)
    play = Play(tmp_path, total_bytes=20 * 3_000 * size)
    world, rooms = play.world, [f"room-{number}" for number in range(24)]
    play.create("quiet", *rooms)
    start_ms = world.wall_ms
    for turn in range(150):
        if turn % 10 == 9:  # rooms come and go
            world.rig.one(DeleteSpaceOp(rooms.pop(0)))
            rooms.append(f"room-{turn}-new")
            play.create(rooms[-1])
        play.save(*rooms, size=size)
        for _ in range(2 * (turn % 30 == 0)):
            world.rig.now_ms += 1
            play.save("quiet", size=100)
        await world.go_on(5)
    assert world.archive.nbytes <= 3_000 * size
    assert all([await play.has("quiet", made.at_ms) for made in play.made["quiet"][1:]])
    changes, seconds, minutes = world.archivist.retention_by_resolution()
    assert 120 < seconds.seconds < 700 and changes.seconds <= seconds.seconds and (changes == seconds or size > SMALL)
    assert minutes == (7 * 86_400, None, None) and seconds.space is None
    now_ms = play.machine.wall_ms
    for name in rooms[:3]:
        assert all(
            [await play.has(name, at_ms) for at_ms in range(now_ms - seconds.seconds * 1_000 + 1, now_ms, 9_000)]
        )
        assert all([await play.has(name, at_ms) for at_ms in range(start_ms + MINUTE_MS, now_ms, MINUTE_MS)])
        assert not await play.has(name, start_ms + 30_000)
    world.archivist.stop()


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [None, "heads", "images"])
async def test_block_of_quiet_spaces_is_spared_without_rewrite(tmp_path, monkeypatch, damaged):
    """`damaged`: a part of the oldest block of the busy ones, which costs nobody else anything."""
    monkeypatch.setattr(worker, "LEAST_BYTES", 1 << 10)
    play, busy = Play(tmp_path, total_bytes=40 << 20), [f"room-{number}" for number in range(24)]
    play.create("quiet", *busy)
    for names in (["quiet"], ["quiet"], busy):
        play.save(*names, size=1_000)
        await play.pass_time(2 * MINUTE_MS)
    file = play.world.archive.changes.opened
    *quiet, oldest = [key for (key,) in file.execute("SELECT id FROM block ORDER BY id")]
    if damaged:
        file.execute(f"UPDATE block SET {damaged} = zeroblob(9) WHERE id = ?", (oldest,))
    for _ in range(120):
        play.save(*busy, size=1_000)
        await play.world.go_on(5)
    left = dict(file.execute("SELECT id, spared FROM block"))
    assert [left.get(key) for key in (*quiet, oldest)] == [1, 1, None]
    assert all([await play.has("quiet", made.at_ms) for made in play.made["quiet"][1:]])
    assert await play.has("room-0", play.made["room-0"][-20].at_ms)
    assert play.world.archive.losses == bool(damaged)
    play.world.archivist.stop()


async def test_space_with_large_share_is_thinned_first_and_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(worker, "LEAST_BYTES", 1 << 10)
    play = Play(tmp_path, total_bytes=40 << 20)
    play.create("busy", "calm")
    for _ in range(100):
        for _ in range(8):
            play.save("busy", size=4_000)
        play.save("calm")
        await play.world.go_on(6)
    assert all([await play.has("calm", made.at_ms) for made in play.made["calm"][1:]])
    assert not await play.has("busy", play.made["busy"][30].at_ms)
    assert play.world.archivist.retention_by_resolution()[0].space == "busy"
    play.world.rig.one(DeleteSpaceOp("busy"))
    assert play.world.archivist.retention_by_resolution()[0] == (86_400, None, None)
    play.world.archivist.stop()


async def test_idle_space_is_known_to_be_unchanged_after_restart(tmp_path):
    """The archive has never seen it change, as on a node that joined later."""
    play = Play(tmp_path)
    play.create("room")
    play.save("room")
    play.save("room")
    play.world.archivist.stop()
    play.world.open()
    await play.pass_time(HOUR_MS)
    then_ms = play.world.wall_ms + 5_000
    await play.pass_time(HOUR_MS)
    play.world.kill()
    play.world.open()
    await play.pass_time(HOUR_MS)
    unsure = [("room", play.machine.space("room").uid, 2)]
    assert await play.world.archivist.changed_since(unsure, then_ms) == []
    assert await play.world.archivist.changed_since(unsure, then_ms - HOUR_MS) == ["room"]
    play.save("room")
    play.save("room")
    assert await play.has("room", then_ms) and not await play.has("room", then_ms - HOUR_MS)
    play.world.archivist.stop()


@pytest.mark.parametrize("is_lost", [False, True])
async def test_snapshot_transfer_archives_pending_changes_unless_state_was_invalid(tmp_path, is_lost):
    play = Play(tmp_path)
    play.create("room")
    await play.world.go_on(10)
    for _ in range(5):
        play.save("room")
        await play.world.go_on()
    if is_lost:
        play.world.archivist.on_state_lost()
    play.machine.restore(play.machine.freeze(whole=True))
    for _ in range(5):
        await play.world.go_on()
        play.save("room")
    kept = [await play.has("room", made.at_ms) for made in play.made["room"][1:]]
    assert kept == [not is_lost] * 4 + [True] * 6, "the fifth is the transferred state"
    play.world.archivist.stop()


@pytest.mark.slow
async def test_author_streaks_are_counted_without_reading_their_runs(tmp_path, monkeypatch):
    play = Play(tmp_path)
    play.create("room")
    play.stays = 0.98
    for _ in range(600):
        play.save("room", size=20)
        await play.pass_time(play.rng.choice([1_000, 9_000, 50_000]))
    read, facts = [], runs.unpack_run_numbers
    monkeypatch.setattr(runs, "unpack_run_numbers", lambda row: read.append(row) or facts(row))
    for _ in range(100):
        await play.check_authors("room", *sorted(play.rng.sample(range(601), 2)))
    for passed_ms in (0, 2 * DAY_MS):
        await play.pass_time(passed_ms)
        read.clear()
        await play.check_authors("room", 0, 600)
        assert 0 < len(read) < 50, "of 200 runs"
    play.world.archivist.stop()


async def test_leader_clock_far_ahead_expires_no_history(tmp_path):
    play = Play(tmp_path)
    play.create("room")
    for _ in range(20):
        play.save("room")
        await play.world.go_on(7)
    own_ms = play.world.wall_ms
    play.world.archivist._wall_ms = lambda: own_ms
    play.world.rig.clock_ahead_ms += 400 * DAY_MS
    await play.pass_time(0)
    play.world.rig.clock_ahead_ms -= 400 * DAY_MS
    await play.pass_time(0)
    assert all([await play.world.archivist.pin("room", lvc) for lvc in range(1, 19)])
    play.world.archivist.stop()


@pytest.mark.slow
async def test_thinning_keeps_up_with_consecutive_periods(tmp_path):
    play, names = Play(tmp_path, limits=StateLimits(undo_bytes_total=1 << 20)), [f"room-{at}" for at in range(100)]
    keeper, sizes = play.world.archivist, []
    keeper._bytes_max, end_period = 4 << 20, keeper.recorder.end_period
    play.create(*names)

    async def end_and_fill_the_next() -> None:
        await end_period()
        sizes.append(play.world.archive.nbytes)
        if len(sizes) < 35:
            play.world.rig.now_ms += 1_000
            play.save(*names, size=3_000)

    keeper.recorder.end_period = end_and_fill_the_next
    while len(sizes) < 35:
        await play.world.go_on()
    assert 3 << 20 < max(sizes) < 5 << 20
    keeper.stop()


async def test_undo_log_write_error_during_archiving_stops_node(tmp_path):
    play = Play(tmp_path)
    play.create("room")
    play.save("room")

    def fail(*_) -> None:
        raise OSError(errno.EIO, "planted")

    undo = play.world.rig.undo
    file, undo._active.file = undo._active.file, SimpleNamespace(pwrite=fail)
    with pytest.raises(FailStop):
        await play.world.archivist.run()
    undo._active.file = file
    play.world.rig.apply(Tx("room", [(0, b"later")]))
    with pytest.raises(FailStop):
        undo.flush()
    play.world.archivist.stop()
