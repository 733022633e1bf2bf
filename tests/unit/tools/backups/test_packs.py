"""Tests the pack format, and concurrent changes to packs."""

import asyncio
import random
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import zstandard
from msgspec.structs import asdict, replace

from lastgood_server.tools.backups.deleting import delete
from lastgood_server.tools.backups.documents import Backup, PackedBackup, decode_document
from lastgood_server.tools.backups.pack_format import (
    SECTION_HEADER,
    Content,
    decode_pack,
    encode_pack,
    index_section,
    seal_section,
)
from lastgood_server.tools.backups.packs import Packs
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.retiring import retire
from lastgood_server.tools.backups.unpacking import read_packed_content
from lastgood_server.tools.streams.format import DamagedStream, NewerStream
from tests.golden_files import assert_golden
from tests.tiers import slow_after
from tests.unit.tools.streams.memory_repository import NOW, Killed, Memory, backup, identity, store

GOLDEN = Path(__file__).parents[3] / "golden" / "streams" / "pack.bin"
EXPIRES = "2026-11-22T10:30:00.000Z"


def item(space, number):
    data = f"{space} in run {number}".encode()
    facts = asdict(backup(number, None)) | {"space": space, "size": len(data), "cluster": "one", "max_pages": 7}
    return PackedBackup(**facts), Content({"ring": 4, "ttl_s": None}, data)


def test_golden_pack_is_decoded():
    items = [item("a", 1), item("b", 2)]
    for raw in (GOLDEN.read_bytes(), encode_pack(items)[2]):
        assert [(replace(one, bytes=1), content) for one, content in decode_pack(raw)] == items


def test_pack_without_deadlines_has_the_released_format():
    def version_and_index(pack):
        return pack[4:6], zstandard.decompress(index_section(pack)[SECTION_HEADER.size :])

    golden_pack = GOLDEN.read_bytes()
    assert version_and_index(encode_pack(decode_pack(golden_pack))[2]) == version_and_index(golden_pack)


def test_pack_with_a_deadline_has_version_2():
    session, content = item("b", 2)
    items = [item("a", 1), (replace(session, version=2, expires=EXPIRES), content)]
    for pack in (GOLDEN.with_name("pack-deadline.bin").read_bytes(), encode_pack(items)[2]):
        assert pack[4:6] == b"\x00\x02"
        assert [(replace(packed, bytes=1), content) for packed, content in decode_pack(pack)] == items


async def test_backup_document_has_a_deadline_only_in_version_2():
    objects = {}
    repository = Repository(Memory(objects, random.Random(0)))
    backups = [backup(1, None), replace(backup(2, 1), version=2, expires=EXPIRES)]
    for stored_backup in backups:
        await store(repository, stored_backup)
    documents = {name: raw for name, raw in objects.items() if name.endswith("backup.json")}
    assert [decode_document(name, raw, Backup) for name, raw in documents.items()] == backups
    assert [b"expires" in raw for raw in documents.values()] == [False, True]
    assert_golden(GOLDEN.with_name("backup-documents.txt"), b"".join(documents.values()), level=14)


def test_changed_or_missing_byte_is_reported_as_corruption():
    raw = GOLDEN.read_bytes()
    for at in range(len(raw)):
        for wrong in (raw[:at], raw[:at] + bytes([raw[at] ^ 2]) + raw[at + 1 :]):
            with pytest.raises(DamagedStream) as raised:
                decode_pack(wrong)
            assert raised.type is DamagedStream
    with pytest.raises(NewerStream, match="version 3"):
        decode_pack(seal_section(b"", 3))


async def race(seed):
    rng, objects = random.Random(seed), {}

    async def client(requests=10_000):
        for _ in range(rng.randrange(80)):
            await asyncio.sleep(0)
        await (packs := Packs(Memory(objects, rng, requests), "runs")).refresh()
        return packs

    def is_needed(one):
        return one.space == "named"

    async def needed():
        return is_needed

    async def join(number):
        packs, now = await client(rng.choice([rng.randrange(30), 10_000, 10_000])), NOW + timedelta(hours=number)
        await packs.repack([one for one in sorted(packs.names) if rng.random() < 0.8], is_needed, now)

    async def erase():
        await (await client()).erase(lambda one: one.space == "secret", needed, NOW + timedelta(hours=3))

    async def read():
        for number in range(3):
            ids = dict.fromkeys(("named", "plain"), identity(number))
            found = [content async for items in (await client()).read(ids, {}) for _, content in items]
            assert sorted(found) == [item(space, number)[1] for space in ids], seed

    first = await client()
    for number in range(3):
        await first.put(f"{identity(number)}-000000", [item(space, number) for space in ("named", "plain", "secret")])
    await first.drop({name: [0] for name in first.names}, NOW)
    ends = await asyncio.gather(join(1), join(2), erase(), read(), return_exceptions=True)
    assert [end for end in ends if end and not isinstance(end, Killed)] == [], seed
    await read()
    left = {one.space for name, raw in objects.items() if name.endswith(".pack") for one, _ in decode_pack(raw)}
    assert any(ends) or left == {"named", "plain"}, seed


@pytest.mark.slow
async def test_concurrent_repacks_erasures_and_crashes_lose_no_backup():
    for seed in range(300):
        await race(seed)


async def retire_concurrently(seed):
    rng = random.Random(seed)
    objects = {}
    may_be_killed = seed % 2
    for number in (1, 2):
        items = [item(space, number) for space in ("open", "closed", "erased")]
        await Packs(Memory(objects, rng), "runs").put(f"{identity(number)}-000000", items)

    async def client(requests=10_000):
        for _ in range(rng.randrange(150)):
            await asyncio.sleep(0)
        return Repository(Memory(objects, rng, requests))

    async def run(now):
        repository = await client(rng.randrange(30) if may_be_killed else 10_000)
        with suppress(Killed):
            packs = await repository.packs("runs")
            sources = packs.names
            await retire(repository, packs, sources, lambda backup: backup.space != "open", now)
            await packs.repack(sources, lambda backup: False, now)

    async def read(space):
        repository = await client()
        backups = (await repository.list_all_backups(space)).backups
        contents = [await read_packed_content(repository, backup) for backup in backups]
        assert contents == [item(space, number)[1] for number in (1, 2)], f"seed {seed}"

    async def erase():
        await delete(await client(), "erased", None, NOW + timedelta(minutes=2))

    await asyncio.gather(run(NOW), run(NOW + timedelta(minutes=1)), read("closed"), read("open"), erase())
    await asyncio.gather(read("closed"), read("open"))
    stored = {backup.space for name, raw in objects.items() if name.endswith(".pack") for backup, _ in decode_pack(raw)}
    assert may_be_killed or "erased" not in stored, f"seed {seed}"


@pytest.mark.parametrize("seed_count", slow_after(1, [40, 1_000]))
async def test_retiring_neither_hides_a_backup_nor_brings_back_an_erased_one(seed_count):
    for seed in range(seed_count):
        await retire_concurrently(seed)


async def test_pack_that_cannot_be_read_is_neither_replaced_nor_retired():
    objects = {}
    repository = Repository(Memory(objects, random.Random(0)))
    packs = await repository.packs("runs")
    await packs.put(f"{identity(1)}-000000", [item("a", 1), item("b", 1)])
    objects[f"packs/runs/{identity(1)}-000000.pack"] += b"corrupt"
    before = dict(objects)
    await retire(repository, packs, packs.names, lambda backup: True, NOW)
    await packs.repack(packs.names, lambda backup: False, NOW)
    assert objects == before
