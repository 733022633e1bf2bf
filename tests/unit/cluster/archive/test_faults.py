"""Errors of the archive's files cost no more history than they must, and the other members supply that."""

import sqlite3
from contextlib import closing

import pytest
import zstandard

from lastgood_server.cluster.archive import recorder
from lastgood_server.cluster.archive.complete import MissingHistory
from lastgood_server.node.archive.blocks import Block, DamagedBlock, EncodedBlock
from lastgood_server.node.archive.file import CORRUPT_COPIES_MAX, DAMAGED_DIRECTORY
from lastgood_server.node.archive.offline import verify_archive
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.log.commands import Tx
from tests.unit.cluster.archive.members import (
    DAY_S,
    ROOMS,
    WORLD,
    assert_has_each_minute,
    assert_has_everything,
)


@pytest.mark.promise(of="history")
@pytest.mark.parametrize("is_too_long", [False, True])
async def test_locked_archive_is_retried_and_the_undo_log_waits_up_to_a_limit(cluster_of, monkeypatch, is_too_long):
    members = cluster_of(ROOMS, count=1)
    (member,) = members.all
    await members.play(3)
    await member.stop()
    if is_too_long:
        monkeypatch.setattr(recorder, "FULL_DISK_LAG_BYTES", 1_000)
        member.disk.needed_bytes = member.disk.free_bytes
    with closing(sqlite3.connect(member.folder / "changes.sqlite")) as reader:
        reader.execute("SELECT * FROM run").fetchall()
        member.open()
        await members.play(6)
        assert member.filler.status().error == "changes.sqlite: database is locked"
        with pytest.raises(MissingHistory):
            await member.walk("room")
        with pytest.raises(MissingHistory, match="retry"):
            await member.reads.pin_at_time("room", members.versions["room"][4].at_ms)
    member.disk.needed_bytes = 0
    assert await members.fill() == ["complete"]
    assert member.filler.status().lost_gaps == 2 * is_too_long
    assert await member.has("room", members.versions["room"][4].at_ms)
    if not is_too_long:
        await assert_has_everything(members, member)


@pytest.mark.parametrize("failing", ["write_block", "commit"])
async def test_period_that_fails_is_written_again(cluster_of, monkeypatch, failing):
    members = cluster_of(ROOMS, count=1)
    (member,) = members.all
    await members.play(3, seconds=30)

    def fail(*_, **__):
        raise sqlite3.OperationalError("database or disk is full")

    with monkeypatch.context() as patched:
        patched.setattr(ChangesDatabase, failing, fail)
        await members.play(5, seconds=30)
        assert member.filler.status().state == "unavailable"
        assert await member.has("room", members.versions["room"][4].at_ms)
    await members.wait(5)
    assert await members.fill() == ["complete"] and not member.archive.losses
    await assert_has_everything(members, member)


@pytest.mark.parametrize("database_class", [ChangesDatabase, SamplesDatabase])
def test_file_of_0_11_opens_on_a_full_disk(tmp_path, database_class):
    with closing(sqlite3.connect(tmp_path / "file.sqlite")) as connection:
        database_class(connection).commit()
        connection.executescript("DROP TABLE IF EXISTS newest_change; VACUUM")
    with closing(sqlite3.connect(tmp_path / "file.sqlite")) as connection:
        connection.execute("PRAGMA max_page_count=1")  # SQLite raises this limit to the current size.
        assert database_class(connection).uids(after_uid=0, limit=1) == []


@pytest.mark.parametrize("name", ["changes.sqlite", "archive.sqlite"])
async def test_corrupt_file_is_set_aside_and_refilled(cluster_of, name):
    members = cluster_of(ROOMS | WORLD, count=2)
    member = members.all[0]
    await members.play(5, seconds=30)
    for number in range(CORRUPT_COPIES_MAX + 1):
        await member.stop()
        (member.folder / name).write_bytes(b"%d is not a database" % number * 100)
        member.open()
        await members.wait(1)
        assert await members.fill() == ["complete"] * 2
    assert [path.read_bytes()[:1] for path in sorted((member.folder / DAMAGED_DIRECTORY).iterdir())] == [b"1", b"2"]
    await assert_has_everything(members, member)
    until_ms = members.wall_ms
    await members.wait(2 * DAY_S)
    await assert_has_each_minute(members, member, until_ms)


@pytest.mark.parametrize(
    ("file", "damage"),
    [
        (
            "changes",
            "UPDATE block SET images = zeroblob(9) WHERE id IN (SELECT block FROM run WHERE lvc BETWEEN 3 AND 6)",
        ),
        ("changes", "UPDATE run SET first_ms = 7 WHERE lvc BETWEEN 3 AND 6"),
        ("samples", "UPDATE step SET body = zeroblob(9) WHERE level = 0"),
    ],
)
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_damaged_rows_are_found_and_refilled(cluster_of, file, damage, is_read_first):
    members = cluster_of(ROOMS | WORLD, count=2)
    member = members.all[0]
    await members.play(5, seconds=61)
    assert await member.archivist.passes.verify() == []
    assert getattr(member.archive, file).opened.execute(damage).rowcount
    await member.stop()
    member.open()
    await members.wait(1)
    if is_read_first:
        assert await member.walk("small") == members.every_version("small")
    assert await member.archivist.passes.verify()
    assert await members.fill() == ["complete"] * 2
    assert await member.archivist.passes.verify() == []
    await assert_has_everything(members, member)


@pytest.mark.parametrize(
    "error", [MemoryError(), zstandard.ZstdError("decompression error: Allocation error : not enough memory")], ids=repr
)
@pytest.mark.parametrize("rooms", [ROOMS, WORLD], ids=["changes", "samples"])
async def test_lack_of_memory_is_not_corruption(cluster_of, monkeypatch, error, rooms):
    members = cluster_of(rooms, count=1)
    (member,) = members.all
    await members.play(5, seconds=61)
    await member.stop()

    class Decompressor:
        is_failing = True

        def __init__(self, create=zstandard.ZstdDecompressor):
            self.original = create()

        def __getattr__(self, name):
            return getattr(self.original, name)

        def decompress(self, frame):
            if self.is_failing:
                raise error
            return self.original.decompress(frame)

    monkeypatch.setattr(zstandard, "ZstdDecompressor", Decompressor)
    with pytest.raises(MemoryError):
        verify_archive(member.folder)
    Decompressor.is_failing = False
    member.open()
    await members.wait(1)
    Decompressor.is_failing = True
    with pytest.raises(MemoryError):
        await member.archivist.passes.verify()
    Decompressor.is_failing = False
    assert not member.archive.losses and not (member.folder / DAMAGED_DIRECTORY).exists()
    await assert_has_everything(members, member)


def test_block_that_declares_a_huge_size_is_corrupt():
    magic, single_segment_with_long_size, last_block_of_one_byte = b"\x28\xb5\x2f\xfd", b"\xe0", b"\x09\0\0x"
    frame = magic + single_segment_with_long_size + (1 << 50).to_bytes(8, "little") + last_block_of_one_byte
    with pytest.raises(DamagedBlock):
        Block(EncodedBlock(frame, b"", b"", b""), zstandard.ZstdDecompressor())


async def test_archive_keeps_its_floor_on_a_nearly_full_disk(cluster_of):
    members = cluster_of({"room": 100_000}, count=1, total_bytes=300 << 20)
    (member,) = members.all
    for _ in range(90):
        members.change(Tx("room", [(0, members.rng.randbytes(100_000))]))
        await members.wait(10)
    assert member.archive.nbytes > 9 << 20
    member.disk.needed_bytes = member.disk.free_bytes
    await members.wait(1)
    assert (
        3 << 20 < member.archive.nbytes <= 6 << 20
        and member.archivist.retention_by_resolution()[0].reason == "disk_full"
    )
    assert await member.has("room", members.versions["room"][-10].at_ms)
