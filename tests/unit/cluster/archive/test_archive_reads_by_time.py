"""A read by time returns the state of that moment, or is refused with the nearest retained moments."""

import asyncio
import random

import pytest

from lastgood_server.cluster.archive import archivist, sampler
from lastgood_server.node.archive import deltas, sampling
from lastgood_server.node.archive import worker as archives
from lastgood_server.node.archive.store import VersionInterval
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    OpenUpdateOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.reads.at_time import refuse_unretained_time
from tests.tiers import slow_after
from tests.unit.cluster.archive.archiving import HOUR_MS, World, digest
from tests.unit.node.undo.trails import followed

pytestmark = pytest.mark.usefixtures("small_samples")


def some_change(world: World, rng: random.Random, name: str) -> None:
    kind = rng.random()
    size = len(world.rig.bytes_of(name))
    if kind < 0.7 or not size:
        world.write(name, rng.randrange(30_000), rng.randbytes(rng.choice([3, 300, 9_000])))
    elif kind < 0.8:
        world.change(name, Tx(name, [], size=rng.randrange(size)))
    elif kind < 0.9:
        world.rig.apply(TakeSnapshotsOp([name]))
    elif snapshots := world.rig.machine.snapshots(name):
        world.change(name, RollbackOp(name, snapshot=str(rng.choice(snapshots).id)))


@pytest.mark.parametrize("seed", slow_after(1, range(3)))
async def test_every_second_is_retained_across_restarts(tmp_path, seed):
    """Spaces that change all the time, now and then, and hardly ever; the node starts anew, also after a crash."""
    rng = random.Random(seed)
    world = World(tmp_path, undo_bytes=rng.choice([0, 100_000]))
    world.create("busy", "calm", "quiet")
    start_ms = world.wall_ms
    for turn in range(900):
        some_change(world, rng, "busy")
        if turn % 40 == 0:
            some_change(world, rng, "calm")
        if turn % 500 == 0:
            some_change(world, rng, "quiet")
        await world.go_on(rng.choice([1, 1, 1, 30]))
        if turn in (250, 600):
            world.archivist.stop()
            world.open()
    stop_ms = world.wall_ms
    kept = [
        await world.check(name, at_ms)
        for at_ms in (rng.randrange(start_ms + 1_000, stop_ms) for _ in range(100))
        for name in ("busy", "calm", "quiet")
    ]
    assert all(kept)
    world.archivist.stop()


@pytest.mark.slow
async def test_every_second_is_retained_when_sample_cache_overflows(tmp_path, monkeypatch):
    monkeypatch.setattr(sampler, "CACHED_SAMPLES_MAX", 2)
    rng, world, names = random.Random(4), World(tmp_path, undo_bytes=60_000), [f"room-{at}" for at in range(12)]
    world.rig.machine.registry.spaces.objects_max = 3
    world.create(*names)
    start_ms = world.wall_ms
    for _ in range(150):
        await world.go_on(3)
        for name in rng.sample(names, 4):
            for _ in range(rng.choice([1, 1, 2])):
                world.write(name, rng.randrange(9_000), rng.randbytes(rng.choice([3, 3_000])))
    assert all(world.rig.machine.space(name).undo_from_lvc for name in names)
    moments = range(start_ms + 4_000, world.wall_ms, 23_000)
    assert all([await world.check(name, at_ms) for name in names for at_ms in moments])
    world.archivist.stop()


async def test_state_archived_late_keeps_its_creation_time(tmp_path):
    world = World(tmp_path)
    world.create("room", "other")
    await world.go_on()
    world.write("room", 0, b"good")
    good_ms = world.wall_ms
    world.rig.now_ms += 60_000
    world.write("other", 0, b"busy")
    for _ in range(3):
        await world.go_on()
        world.write("room", 0, b"bad!")
    assert await world.at("room", good_ms + 5_000) == b"good"
    world.archivist.stop()


@pytest.mark.slow
@pytest.mark.parametrize("known_max", [1, 100])
@pytest.mark.parametrize("seed", range(2))
async def test_times_around_lazy_bulk_rollbacks_are_readable(tmp_path, monkeypatch, seed, known_max):
    """The pages that the rollbacks retain push all older records out of the undo log, some before they are recorded."""
    monkeypatch.setattr(sampler, "CACHED_SAMPLES_MAX", known_max)
    rng, names = random.Random(seed), [f"room-{number}" for number in range(30)]
    world = World(tmp_path, undo_bytes=1 << 20, limits=StateLimits(update_spaces_max=1, undo_bytes_total=20_000))
    world.create(*names)
    world.rig.one(TakeSnapshotsOp(prefix="room-", label="empty"))
    await world.go_on()
    start_ms, bad_ms = world.wall_ms, []
    for _ in range(3):
        await world.go_on(5)
        world.rig.apply(*(Tx(name, [(0, rng.randbytes(9))]) for name in names))
        world.note(*names)
        await world.go_on(5)
        bad_ms.append(world.wall_ms - 2_000)
        world.rig.one(RollbackSpacesOp("@empty", "room-"))
        world.note(*names)
        while world.rig.machine.registry.bulk.pending:
            world.rig.now_ms += 5_000
            world.write(rng.choice(names), 0, rng.randbytes(9))  # some spaces follow with each entry
            if rng.random() < 0.5:
                await world.go_on()
            for name in names:
                assert await world.check(name, rng.randrange(start_ms, world.wall_ms))
    await world.go_on()
    for name in names:
        assert all([await world.check(name, at_ms) for at_ms in bad_ms])
        for at_ms in range(start_ms, world.wall_ms, 7_000):
            assert await world.check(name, at_ms)
    world.archivist.stop()


@pytest.mark.slow
async def test_largest_space_loses_its_seconds_first_and_keeps_its_minutes(tmp_path, monkeypatch):
    monkeypatch.setattr(archives, "LEAST_BYTES", 1 << 10)
    world = World(tmp_path, total_bytes=40 << 20)  # of which the archive takes 2 MiB
    world.create("busy", "quiet")
    rng = random.Random(5)
    start_ms = world.wall_ms
    for turn in range(600):
        world.write("busy", 0, rng.randbytes(12_000))
        world.write("quiet", 0, b"gold=%d" % turn)
        await world.go_on()
    assert world.archive.nbytes < 2.3 * (1 << 20)
    moments = range(start_ms + 5_000, world.wall_ms, 7_000)
    assert all([await world.check("quiet", at_ms) for at_ms in moments])
    busy = [await world.check("busy", at_ms) for at_ms in moments]
    assert busy[-5:] == [True] * 5 and not all(busy)
    assert all([await world.check("busy", start_ms + minute * 60_000) for minute in range(1, 10)]), "minutes stay"
    thinned = await world.at("busy", start_ms + 90_000)
    assert "the nearest moments are" in thinned.detail
    world.archivist.stop()


@pytest.mark.parametrize("failed", [False, True])
async def test_nearest_state_before_thinned_second_excludes_failed_update(tmp_path, monkeypatch, failed):
    """`or_before` goes there. It is no state of an update that had failed by then, and not older than a snapshot."""
    monkeypatch.setattr(archives, "LEAST_BYTES", 1 << 10)
    world, rng = World(tmp_path, total_bytes=20 << 20), random.Random(5)
    world.create("room")
    start_ms = world.wall_ms
    for second in range(300):
        if second == 50:  # the archive keeps the end of this minute
            good = world.rig.bytes_of("room")
            world.rig.one(OpenUpdateOp("v2", 60_000, ["room"]))
        if second == 70 and failed:
            world.change("room", AbortUpdateOp(1))
        elif second == 70:
            good = world.rig.bytes_of("room")
            world.rig.apply(ConfirmUpdateOp(1), TakeSnapshotsOp(["room"], label="good"))
        world.write("room", 0, rng.randbytes(12_000))
        await world.go_on()
    refused = await world.at("room", start_ms + 90_000)
    pinned = await world.archivist.pin("room", refused.extra["before_lvc"])
    assert digest(pinned.read(0, pinned.size)) == digest(good)
    world.archivist.stop()


@pytest.mark.parametrize("seed", slow_after(2, range(12)))
@pytest.mark.parametrize("name", ["archive.sqlite", "changes.sqlite"])
async def test_power_failure_during_commit_loses_no_history(tmp_path, seed, name):
    """The end of the commit is missing, or one sector of it. The undo log still has what it was to store."""
    rng, log, file = random.Random(seed), tmp_path / f"{name}-wal", tmp_path / name
    world = World(tmp_path, undo_bytes=1 << 20)
    world.create("room")
    start_ms, sizes = world.wall_ms, [0]

    async def play() -> None:
        world.write("room", rng.randrange(9_000), rng.randbytes(600))
        await world.go_on(2)

    while world.wall_ms < start_ms + 150_000 or sizes[-1] == sizes[-2]:
        await play()
        sizes.append(log.stat().st_size)
    stored, logged, cut_ms = file.read_bytes(), log.read_bytes(), world.wall_ms
    world.kill()
    cut = rng.randrange(sizes[-2], sizes[-1])
    file.write_bytes(stored)
    log.write_bytes(logged[:cut] + (rng.randbytes(512) + logged[cut + 512 :] if seed % 2 else b""))
    world.open()
    for _ in range(10):
        await play()
    world.change("room", *(Tx("room", [(20_000, bytes([part]) * 400_000)]) for part in range(4)))  # fills the window
    lost = [at_ms for at_ms in range(start_ms + 5_000, cut_ms + 15_000, 3_000) if not await world.check("room", at_ms)]
    assert not lost and not world.archive.changes.resets + world.archive.samples.resets
    world.archivist.stop()


async def test_archive_stays_readable_on_large_nearly_full_disk(tmp_path):
    world = World(tmp_path, total_bytes=250 << 30)
    world.disk.needed_bytes, world.disk.free_bytes = 1 << 30, 8 << 30
    world.create("room")
    for _ in range(3):
        world.write("room", 0, b"gold")
        await world.go_on()
    assert await world.check("room", world.wall_ms - 2_000)
    world.disk.free_bytes = 2 << 30
    await world.go_on()
    assert await world.check("room", world.wall_ms - 3_000)
    world.archivist.stop()


async def test_reverse_deltas_reproduce_all_archived_states(tmp_path):
    rng, world = random.Random(3), World(tmp_path)
    world.create("room")
    for _ in range(200):
        some_change(world, rng, "room")
        await world.go_on()
    was = {world.rig.machine.space("room").lvc: world.rig.bytes_of("room")}
    pinned = await world.archivist.pin("room", (await world.archivist.states_around("room", max(was)))[0].lvc)
    newest, seen = pinned.lvc, 0
    while backs := await world.archivist.steps_back(pinned):
        for lvc, content in followed(pinned.read(0, pinned.size), backs).items():
            one = await world.archivist.pin("room", lvc)
            assert content == one.read(0, one.size)
            seen += 1
        pinned = await world.archivist.pin("room", backs[-1].lvc)
    assert seen > 150 and pinned.lvc <= 1
    before, after = await world.archivist.states_around("room", newest)
    assert before.lvc < newest < after.lvc
    world.archivist.stop()


async def test_undo_window_fills_gap_after_crash(tmp_path):
    world = World(tmp_path, undo_bytes=1 << 20)
    world.create("room")
    for turn in range(200):
        world.write("room", 0, b"turn %d" % turn)
        await world.go_on()
    middle_ms = world.wall_ms
    world.kill()
    world.open()
    for turn in range(200):
        world.write("room", 0, b"turn %d again" % turn)
        await world.go_on()
    world.rig.apply(
        *(Tx("room", [(9_000, bytes([part]) * 400_000)]) for part in range(4))
    )  # the window is of these now
    assert all([await world.check("room", middle_ms + 1_000 * at) for at in (-190, -100, -61, 2, 100, 199)])
    world.archivist.stop()


async def test_idle_period_is_readable_although_log_time_stops(tmp_path):
    world = World(tmp_path)
    world.create("room")
    world.write("room", 0, b"as it was for long")
    for _ in range(9):
        await world.go_on()
    for turn in range(3):
        world.write("room", 0, b"turn %d" % turn)
    for _ in range(3):
        await world.go_on()
        world.write("room", 0, b"later")
    assert all([await world.check("room", world.wall_ms - 1_000 * ago) for ago in range(2, 12)])
    world.archivist.stop()


async def test_times_before_archive_began_are_refused(tmp_path):
    """As that of a node that joined. Undo records as long as these are not read to learn their times."""
    rng, world = random.Random(8), World(tmp_path, undo_bytes=350_000)
    world.create("room")
    start_ms = world.wall_ms
    for turn in range(12):
        if turn == 6:
            world.archivist.stop()
            world.delete_archive()
            world.open()
        world.write("room", 0, rng.randbytes(100_000))
        await world.go_on(20)
    kept = [await world.check("room", at_ms) for at_ms in range(start_ms, world.wall_ms, 5_000)]
    assert not any(kept[1:12]) and all(kept[-20:])
    world.archivist.stop()


@pytest.mark.parametrize("changes", [1, 3])
@pytest.mark.parametrize("archive", ["has it in memory", "has it on disk", "began later"])
async def test_lagging_archive_does_not_treat_changed_space_as_unchanged(tmp_path, archive, changes):
    """As when 100,000 spaces change at once, and the undo window drops changes before they are recorded."""
    world = World(tmp_path)
    world.create("room")
    world.write("room", 0, b"first")
    world.write("room", 0, b"good")
    world.rig.apply(TakeSnapshotsOp(["room"]))
    await world.go_on()
    if archive != "has it in memory":
        world.archivist.stop()
        if archive == "began later":
            world.delete_archive()
        world.open()
    await world.go_on(10)
    good_ms = world.wall_ms
    for turn in range(changes):
        world.rig.now_ms += 10_000
        world.write("room", 0, b"bad %d" % turn)
    world.rig.now_ms += 10_000
    for _ in range(2):
        kept = [await world.check("room", at_ms) for at_ms in range(good_ms, world.wall_ms, 2_500)]
        assert all(kept)
        await world.go_on()
    world.archivist.stop()


async def test_samples_before_gap_are_reported_lost_without_anchor(tmp_path, monkeypatch):
    monkeypatch.setattr(sampling, "SMALL_ANCHOR_BYTES_MAX", -1)
    monkeypatch.setattr(sampling, "ANCHOR_BYTES_MAX", -1)
    world = World(tmp_path)
    world.create("room")
    middle_ms = 0
    for turn in range(400):
        world.write("room", 0, (b"turn %d" % turn).ljust(5_000))
        if turn == 200:
            world.write("room", 0, b"turn 200")
            middle_ms = world.wall_ms
            world.kill()
            world.miss()
            world.open()
        if not 200 < turn < 210:
            await world.go_on()
    refused = await world.at("room", middle_ms - 100_000)
    assert refused.extra["before_lvc"] == 0, "the empty state is small"
    first = await world.archivist.pin("room", refused.extra["after_lvc"])
    assert first.read(0, 8) in (b"turn 199", b"turn 200", b"turn 209", b"turn 210")
    assert (await world.archivist.refuse_unretained("room", 50)).extra["after_lvc"] == first.lvc
    assert (await world.archivist.retained_since("room"))[1] >= middle_ms - 2_000
    await world.give_up_gaps()
    assert world.archive.last_loss[:3] == ("gap", first.uid, 0), "all that was before"
    world.archivist.stop()


async def test_history_survives_delta_larger_than_memory_limit(tmp_path, monkeypatch):
    """As by the import of a large file: what was before it is within reach from the snapshot that it leaves."""
    monkeypatch.setattr(deltas, "PAGES_MAX", 3)
    world = World(tmp_path)
    world.create("room")
    world.write("room", 0, b"first" * 5_000)
    world.rig.apply(TakeSnapshotsOp(["room"], label="first"))
    await world.go_on()
    for turn in range(30):
        world.write("room", 4096 * (turn % 7), b"turn %d" % turn)
        await world.go_on()
    world.change("room", RollbackOp("room", snapshot="@first"))
    await world.go_on()
    for _ in range(10):
        world.write("room", 0, b"after")
        await world.go_on()
    assert all([await world.check("room", world.wall_ms - 1_000 * ago) for ago in (1, 5, 9, 12, 20, 38)])
    world.archivist.stop()


async def test_corrupt_state_is_never_returned(tmp_path):
    rng = random.Random(1)
    kept = 0
    for size in (3_000, 20_000) * 6:
        world = World(tmp_path)
        world.create("room")
        for _ in range(130):
            world.write("room", rng.randrange(size), rng.randbytes(50))
            await world.go_on()
        world.archivist.stop()
        for file in (tmp_path / "archive.sqlite", tmp_path / "changes.sqlite"):
            content = bytearray(file.read_bytes())
            for _ in range(3):
                content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
            file.write_bytes(content)
        world.open()
        await world.go_on()
        for at_ms in range(world.wall_ms - 120_000, world.wall_ms, 10_000):
            lvc = await world.archivist.lvc_at("room", at_ms)
            pinned = None if isinstance(lvc, Refusal) else await world.archivist.pin("room", lvc)
            if pinned is not None and not isinstance(pinned, Refusal):
                assert digest(pinned.read(0, pinned.size)) in world.could_be("room", at_ms)
                kept += 1
        world.archivist.stop()
        world.delete_archive()
    assert kept > 72, "of 144"


async def test_archive_errors_do_not_stop_node(tmp_path, monkeypatch):
    """Jobs that raise do."""
    monkeypatch.setattr(archivist, "TICK_MS", 1)
    monkeypatch.setattr(archivist, "ERROR_PAUSE_S", 0.001)
    world, tried = World(tmp_path), []

    async def tick() -> None:
        tried.append(1)
        raise OSError(f"no good, {len(tried)}")

    world.archivist.maintain = world.archivist.sampler.tick = tick
    job = asyncio.ensure_future(world.archivist.run())
    async with asyncio.timeout(20):
        while len(tried) < 6:
            await asyncio.sleep(0.001)
    assert not job.done() and job.cancel()


@pytest.mark.parametrize("undo_bytes", [1 << 20, 0])
@pytest.mark.parametrize("wrong_ms", [HOUR_MS, -HOUR_MS])
async def test_recent_times_are_readable_after_clock_jumps(tmp_path, wrong_ms, undo_bytes):
    """As that of a machine which has not asked a time server yet: times come twice, and those since count."""
    world = World(tmp_path, undo_bytes=undo_bytes)
    world.create("room")

    async def play(turns: int) -> None:
        for _ in range(turns):
            world.write("room", 0, str(world.wall_ms).encode())
            await world.go_on()
        for back_s in range(turns):
            at_ms = world.wall_ms - 1_000 * back_s
            found = await world.at("room", at_ms)
            assert isinstance(found, bytes) and 0 <= at_ms - int(found) <= 1_000, (back_s, found)

    await play(5)
    world.rig.clock_ahead_ms += wrong_ms
    await play(40)
    world.rig.clock_ahead_ms -= wrong_ms
    await play(20)
    await world.go_on(2 * HOUR_MS // 1_000)
    await play(5)


def test_refusal_names_version_whose_time_is_unknown() -> None:
    refused = refuse_unretained_time("room", 90_000, VersionInterval(1, 10_000, 20_000), VersionInterval(3, 0, 0))
    assert isinstance(refused, Refusal) and refused.detail.endswith("1970-01-01T00:00:20Z (lvc:1) and lvc:3")
