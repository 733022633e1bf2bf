"""Tests the tables of page digests that are stored with a backup."""

import random
from pathlib import Path

import pytest

from lastgood_server.tools.backups import digest_tables
from lastgood_server.tools.backups.digest_tables import decode_table, encode_table, put_tables, stored_rows
from lastgood_server.tools.backups.objects import DirectoryStorage, ObjectNotFound
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

GOLDEN = Path(__file__).parents[3] / "golden" / "streams"
ROWS = {3: bytes(range(256)) * 16, 9: bytes(4096)}


def test_table_matches_the_golden_file() -> None:
    assert (GOLDEN / "table.bin").read_bytes() == encode_table(ROWS), "written differently now: a new version"
    assert decode_table((GOLDEN / "table.bin").read_bytes()) == ROWS


def test_corrupt_table_is_rejected() -> None:
    raw = encode_table(ROWS)
    for at in random.Random(1).sample(range(len(raw)), 300):
        bad = bytearray(raw)
        bad[at] ^= 1
        with pytest.raises(DamagedStream):
            decode_table(bytes(bad))
    for stop in (0, 10, 28, len(raw) - 1):
        with pytest.raises(DamagedStream):
            decode_table(raw[:stop])
    with pytest.raises(NewerStream):
        decode_table(raw[:5] + b"\x02" + raw[6:])


async def test_large_table_is_split_into_several_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest_tables, "ROWS_MAX", 4)
    folder = DirectoryStorage(str(tmp_path))
    whole = {leaf: bytes([leaf]) * 4096 for leaf in range(1, 22, 2)}

    async def batches():
        items = list(whole.items())
        for at in range(0, len(items), 3):
            yield dict(items[at : at + 3])

    count = await put_tables(folder, "x/", batches())
    assert count == 3
    found: dict[int, bytes] = {}
    async for rows in stored_rows(folder, "x/", count):
        found |= rows
    assert found == whole
    with pytest.raises(ObjectNotFound):
        async for _ in stored_rows(folder, "x/", 4):
            pass
    await folder.put("x/digests-00000000", encode_table(dict(list(whole.items())[4:8])))
    with pytest.raises(DamagedStream, match="order"):
        async for _ in stored_rows(folder, "x/", 2):
            pass
