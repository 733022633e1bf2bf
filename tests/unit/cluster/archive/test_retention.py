"""States of up to 384 KiB are stored once and exactly, and no history outlives the maximum age."""

import pytest

from lastgood_server.cluster.archive import recorder
from lastgood_server.node.archive import drafts, inspection, records
from lastgood_server.node.archive.file import DAMAGED_DIRECTORY
from lastgood_server.node.log.commands import RaiseLevel, RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.log.levels import LEVEL, Build
from tests.tiers import slow_after
from tests.unit.cluster.archive.archiving import digest
from tests.unit.cluster.archive.members import (
    DAY_S,
    ROOMS,
    WORLD,
    assert_has_each_minute,
    assert_has_everything,
    with_gap,
)


@pytest.mark.parametrize("seed", slow_after(2, range(8)))
async def test_every_state_up_to_256_kib_is_kept_however_much_is_written(cluster_of, monkeypatch, seed):
    monkeypatch.setattr(records, "COLLECTED_BYTES_MAX", 3 << 20)
    monkeypatch.setattr(records, "SPACE_IMAGES_BYTES_MAX", 100_000)
    monkeypatch.setattr(drafts, "RUN_BYTES", 450_000)
    members = cluster_of({f"room-{number}": 5_000 for number in range(6)}, count=1, seed=seed)
    (member,), rng, exact = members.all, members.rng, []
    sizes = [0, 3_000, 5_000, 200_000, 384 << 10, 500_000 if seed % 2 else 90_000]
    members.apply(TakeSnapshotsOp([*members.sizes]))
    for _ in range(20):
        for name in members.sizes:
            size = rng.choice(sizes)
            save = Tx(name, [(size // 9, rng.randbytes(size - size // 9))] * (size > 0), size=size)
            members.change(RollbackOp(name, snapshot="1") if rng.random() < 0.2 else save)
            exact += [(name, len(members.versions[name]) - 1)] * (member.rig.machine.space(name).size <= 384 << 10)
        await members.wait(7)
    for name, lvc in exact:
        assert digest(await member.version(name, lvc)) == members.versions[name][lvc].digest
    if not seed % 2:
        assert (
            member.archive.samples.opened.uids(0, 9) == []
            and member.archivist.retention_by_resolution()[0].seconds == DAY_S
        )
        await assert_has_everything(members, member)


async def test_backlog_is_archived_in_few_passes_of_limited_memory(cluster_of, monkeypatch):
    """A space that alone exceeds the limit of a pass keeps its changes, and does not multiply the passes."""
    members = cluster_of({f"room-{number}": 5_000 for number in range(64)}, count=1)
    (member,) = members.all
    await members.wait(70)
    monkeypatch.setattr(recorder, "PASS_BYTES_MIN", 300_000)
    held_by_pass = {}
    records_between = records.RecordCollector.records_between

    def measure(collector, first_uid, last_uid):
        held_by_pass[collector.first_uid] = len(collector.uids()), collector._nbytes
        return records_between(collector, first_uid, last_uid)

    monkeypatch.setattr(records.RecordCollector, "records_between", measure)
    for name in [*members.sizes, *["room-31"] * 100]:
        members.change(Tx(name, [(0, members.rng.randbytes(5_000))]))
    await member.archivist.recorder.end_period()
    assert [space_count for space_count, nbytes in held_by_pass.values() if nbytes > 300_000] == [1]
    assert len(held_by_pass) == 3
    await assert_has_everything(members, member)


async def test_single_space_beyond_the_size_of_a_pass_is_not_indexed_after_every_read(cluster_of, monkeypatch):
    members = cluster_of({"room": 5_000}, count=1)
    (member,) = members.all
    await members.wait(70)
    monkeypatch.setattr(recorder, "PASS_BYTES_MIN", 10_000)
    monkeypatch.setattr(records, "READ_BYTES", 10_000)
    monkeypatch.setattr(records, "UNINDEXED_PARTS_MAX", 1_000)
    indexed_counts = []
    reindex = records.RecordCollector._reindex

    def count_records(collector, indexed):
        indexed_counts.append(len(indexed.metadata))
        reindex(collector, indexed)

    monkeypatch.setattr(records.RecordCollector, "_reindex", count_records)
    for _ in range(200):
        members.change(Tx("room", [(0, members.rng.randbytes(5_000))]))
    await member.archivist.recorder.end_period()
    assert 200 <= sum(indexed_counts) <= 3 * 200
    await assert_has_everything(members, member)


@pytest.mark.parametrize(("free_bytes", "pass_bytes"), [(None, 256 << 20), (1_000_000, 500_000), (0, 100_000)])
async def test_passes_use_free_memory_only_during_heavy_writes(cluster_of, monkeypatch, free_bytes, pass_bytes):
    members = cluster_of({f"room-{number}": 5_000 for number in range(64)}, count=1)
    (member,) = members.all
    await members.wait(70)
    monkeypatch.setattr(recorder, "PASS_BYTES_MIN", 100_000)
    member.archivist.recorder.free_memory_bytes = lambda: free_bytes
    write_pass = recorder.Recorder._write_pass
    pass_sizes = []

    def change_all_rooms():
        for name in members.sizes:
            members.change(Tx(name, [(0, members.rng.randbytes(5_000))]))

    async def write_pass_under_load(self, registry, collector, position):
        pass_sizes.append(collector._bytes_max)
        if len(pass_sizes) == 1:
            change_all_rooms()
        return await write_pass(self, registry, collector, position)

    monkeypatch.setattr(recorder.Recorder, "_write_pass", write_pass_under_load)
    change_all_rooms()
    await member.archivist.recorder.end_period()
    assert pass_sizes[:2] == [100_000, pass_bytes]
    for expected_bytes in (pass_bytes, 100_000):  # only the next period assumes that the writes continue
        pass_count = len(pass_sizes)
        await member.archivist.recorder.end_period()
        assert pass_sizes[pass_count] == expected_bytes
    await assert_has_everything(members, member)


async def test_room_that_changes_little_does_not_store_its_state_every_minute(cluster_of):
    members = cluster_of({"room": 100_000}, count=1)
    (member,) = members.all
    await members.play(32, seconds=60)
    until_ms = members.wall_ms
    for _ in range(2):
        assert member.archive.changes.opened.sizes()[0] < 600_000
        await members.wait(2 * DAY_S)
    await assert_has_each_minute(members, member, until_ms)
    assert len(await member.walk("room")) >= 32


async def test_history_continues_when_the_feature_level_is_raised(cluster_of):
    members = cluster_of(ROOMS, count=1, level=6)
    await members.play(8, seconds=20)
    members.apply(RaiseLevel(Build(LEVEL, "")))
    await members.play(8, seconds=20)
    await assert_has_everything(members, members.all[0])
    until_ms = members.wall_ms
    await members.wait(2 * DAY_S)
    await assert_has_each_minute(members, members.all[0], until_ms)


@pytest.mark.parametrize("age_s", [240, 28 * DAY_S])
async def test_replaced_data_is_erased_after_the_maximum_age(cluster_of, age_s):
    """The secret is random, so that compression leaves it recognizable in the files."""
    members = cluster_of(ROOMS | WORLD, count=2, age_ms_max=1_000 * age_s)
    (limited, unlimited), secret = members.all, members.rng.randbytes(3_000)
    unlimited.archivist.passes.age_ms_max = None

    def has_secret(member):
        return any(secret[at : at + 40] in content for content in member.files().values() for at in (800, 2_000))

    await members.wait(0)
    for content in (secret, bytes(len(secret))):
        for name, size in members.sizes.items():
            members.change(Tx(name, [(size, content)]))
        await members.play(2, seconds=age_s // 8)
    removed_ms = members.versions["room"][7].at_ms
    await with_gap(members, limited, turns=2)
    await members.fill()
    assert has_secret(limited)
    (limited.folder / DAMAGED_DIRECTORY).mkdir()
    (limited.folder / DAMAGED_DIRECTORY / f"{removed_ms}-changes.sqlite").write_bytes(secret)
    await members.wait((removed_ms - members.wall_ms) // 1_000 + age_s + 2)
    assert not any((limited.folder / DAMAGED_DIRECTORY).iterdir())
    for _ in range(2):
        assert not has_secret(limited) and has_secret(unlimited)
        for name, versions in members.versions.items():
            assert not await limited.has(name, removed_ms - 1)
            assert await limited.has(name, versions[11].at_ms + age_s * 60, slack_ms=2_000), name
        await limited.replace()
        assert await members.fill() == ["complete"] * 2
    assert limited.archivist.retention_by_resolution()[0].reason == ("max_age" if age_s < DAY_S else None)


async def test_changes_whose_corrupt_rows_were_discarded_are_erased_too(cluster_of):
    members = cluster_of({"room": 1_000}, count=1, age_ms_max=3_600_000)
    (member,), secret = members.all, members.rng.randbytes(3_000)

    def has_secret():
        return any(secret[800:840] in content for content in member.files().values())

    await members.wait(0)
    for content in (secret, bytes(len(secret))):
        members.change(Tx("room", [(1_000, content)]))
        await members.wait(120)
    member.archive.changes.opened.execute("UPDATE run SET crc = crc + 1")
    list(inspection.verify_all_rows(member.archive, lambda problem: None))
    assert has_secret()
    await members.wait(3_700)
    assert not has_secret()
