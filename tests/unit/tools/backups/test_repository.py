"""Tests that a repository remains consistent under concurrent backups, pruning, crashes and corruption."""

import asyncio
import os
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

import lastgood
from lastgood_server.tools.backups.begin import keep_intent_alive
from lastgood_server.tools.backups.documents import (
    VERSION,
    AmbiguousBackup,
    BackupNotFound,
    DeletionMark,
    append_document_checksum,
    backup_id,
    life_number,
    parse_utc_time,
    rfc3339,
)
from lastgood_server.tools.backups.objects import DirectoryStorage
from lastgood_server.tools.backups.repository import ABANDONED_AFTER, UPLOAD_DURATION_MAX, Repository
from lastgood_server.tools.backups.retention import RetentionRules
from lastgood_server.tools.streams.format import DamagedStream, NewerStream
from tests.tiers import slow_after
from tests.unit.tools.streams.memory_repository import (
    LAST,
    NOW,
    SPACE,
    Halting,
    Killed,
    Memory,
    backup,
    build,
    filled,
    identity,
    intact,
    intent,
    store,
)


def test_different_streams_get_different_backup_ids() -> None:
    """Two clients with the same timer take two snapshots of one state in one second."""
    one = lastgood.Snapshot(
        id=7, label="backup", space="a", uid=1, kind="full", reason="asked", base=None, lvc=3, epoch=1, root="11" * 16,
        size=1, pages=1, dirty_pages=0, bytes=0, index=9, created="2026-03-01T00:00:00.100Z", expires=None, pins=[],
    )  # fmt: skip
    other = msgspec.structs.replace(one, id=8)
    ids = {backup_id(snapshot, base) for snapshot in (one, other) for base in (None, identity(1), identity(2))}
    assert len(ids) == 6
    assert {found[:17] for found in ids} == {"20260301T000000Z-"}
    assert backup_id(msgspec.structs.replace(one, pins=["x"], expires="later"), None) in ids


@pytest.mark.parametrize("block", slow_after(1, range(4)))
async def test_concurrent_backups_and_pruning_leave_chains_intact(block: int) -> None:
    for seed in range(block * 100, block * 100 + 100):
        chance = random.Random(seed)
        count = chance.randrange(1, 10)
        kept = await filled(count)
        clients = [Repository(Memory(kept, random.Random(chance.random()))) for _ in range(4)]
        await asyncio.gather(
            build(clients[0], count), clients[1].prune(SPACE, LAST, NOW),
            build(clients[2], count + 1), clients[3].prune(SPACE, RetentionRules(last=chance.randrange(1, 4)), NOW),
        )  # fmt: skip
        backups = await intact(kept)
        assert identity(count + 1) in {one.id for one in backups}, f"seed {seed}"


async def test_repository_recovers_from_a_crash_at_any_request() -> None:
    """A deletion or a backup that breaks off anywhere leaves nothing half, and the next one ends it."""
    for requests in range(60):
        kept = await filled(6)
        mortal = Repository(Memory(kept, random.Random(1), requests))
        try:
            await build(mortal, 6)
            await mortal.prune(SPACE, LAST, NOW)
        except Killed:
            pass
        await intact(kept)
        later = NOW + ABANDONED_AFTER + timedelta(days=1)
        repository = Repository(Memory(kept, random.Random(2)))
        await build(repository, 7)
        await repository.prune(SPACE, LAST, later)
        await repository.prune(SPACE, LAST, later)
        backups = await intact(kept)
        names = {one.id for one in backups}
        assert identity(7) in names
        assert {name.split("/")[2] for name in kept if name.startswith("spaces/")} == names, f"killed after {requests}"
        assert not [name for name in kept if not name.startswith("spaces/")], f"killed after {requests}"


async def test_base_of_a_backup_in_progress_is_not_pruned() -> None:
    kept = await filled(3)
    repository = Repository(Memory(kept, random.Random(1)))
    assert await repository.try_announce(intent(3, 1))
    await store(repository, backup(4, None))
    assert await repository.prune(SPACE, LAST, NOW) == [identity(2)]
    assert {one.snapshot for one in await intact(kept)} == {0, 1, 4}
    assert await repository.ids_marked_for_deletion("a") == set()
    # Nobody went on with it for a week.
    gone = await repository.prune(SPACE, LAST, NOW + ABANDONED_AFTER + timedelta(hours=1))
    assert gone == [identity(1), identity(0)]


async def test_newest_backup_is_chosen_by_version_instead_of_time() -> None:
    kept: dict[str, bytes] = {}
    repository = Repository(Memory(kept, random.Random(1)))
    made = [backup(number, None) for number in (50, 40, 30)]  # the clock goes back
    states = [msgspec.structs.replace(one, lvc=lvc, snapshot=lvc) for lvc, one in enumerate(made, 1)]
    for one in states:
        await store(repository, one)
    assert await repository.backups("a") == states
    assert await repository.backup("a", None) == states[-1]
    assert await repository.prune(SPACE, LAST, NOW, new_backup_id=states[1].id) == [states[0].id]
    assert await repository.prune(SPACE, LAST, NOW) == [states[1].id]

    # The cluster is lost; in a new one the space begins again with the same uid, and its backups go on.
    assert life_number(states, 1, "then") == 1
    anew = msgspec.structs.replace(backup(20, None), born="later", life=life_number(states, 1, "later"), lvc=0)
    await store(repository, anew)
    assert await repository.prune(anew.origin, LAST, NOW) == []
    assert await repository.backup("a", None, preferred_origin=anew.origin) == anew


async def test_spaces_with_the_same_name_are_selected_and_pruned_separately() -> None:
    kept: dict[str, bytes] = {}
    repository = Repository(Memory(kept, random.Random(1)))
    ours = [backup(number, None) for number in (0, 3)]
    theirs = [msgspec.structs.replace(backup(number, None), born="later", life=2) for number in (1, 2, 4)]
    for one in (*ours, *theirs):
        await store(repository, one)
    assert await repository.backup("a", None, preferred_origin=SPACE) == ours[-1]
    assert await repository.backup("a", None, preferred_origin=theirs[0].origin) == theirs[-1]
    assert await repository.backup("a", ours[0].id, preferred_origin=theirs[0].origin) == ours[0]
    # In a third cluster, perhaps after a disaster, nobody can know which one is meant.
    for preferred_origin in (None, SPACE._replace(born="just now")):
        with pytest.raises(AmbiguousBackup, match=f"a@{ours[-1].id} .*a@{theirs[-1].id}"):
            await repository.backup("a", None, preferred_origin=preferred_origin)
    assert await repository.prune(theirs[0].origin, LAST, NOW) == [theirs[1].id, theirs[0].id]
    assert await repository.backups("a") == [*ours, theirs[-1]]


async def test_backup_that_is_pruned_while_in_progress_is_not_committed() -> None:
    """The clock of the one who deletes is eight days ahead."""
    kept = await filled(2)
    before = set(kept)
    repository = Repository(Memory(kept, random.Random(1)))
    one = backup(2, 1)
    first, second = f"{one.prefix}part-00000000", f"{one.prefix}part-00000001"
    assert await repository.try_announce(intent(2, 1))
    await repository.objects.put(first, b"x")
    assert await repository.prune(SPACE, RetentionRules(), NOW + ABANDONED_AFTER + timedelta(days=1)) == []
    assert set(kept) == before
    await repository.objects.put(second, b"x")
    with pytest.raises(BackupNotFound, match=first):
        await repository.commit(one, {first, second})
    assert len(await intact(kept)) == 2
    # While it is being deleted as well: all is still there, but not for long.
    await repository.objects.put(first, b"x")
    deleting = Halting(kept, "delete spaces/")
    ahead = NOW + ABANDONED_AFTER + timedelta(days=1)
    gone = asyncio.ensure_future(Repository(deleting).prune(SPACE, RetentionRules(), ahead))
    await deleting.reached.wait()
    with pytest.raises(BackupNotFound, match="run the command again"):
        await repository.commit(one, {first, second})
    deleting.may_go_on.set()
    await gone
    assert set(kept) == before


async def test_each_backup_document_is_read_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """It looks at all again and again: with those of a year, one each hour, that took a bucket minutes."""
    kept = await filled(8)
    objects = Memory(kept, random.Random(1))
    read: list[str] = []
    get = objects.get
    monkeypatch.setattr(objects, "get", lambda name: read.append(name) or get(name))
    repository = Repository(objects)
    await build(repository, 8)
    await repository.prune(SPACE, RetentionRules(last=2), NOW)
    assert len(await repository.backups("a")) == len(await intact(kept)) < 9  # what was deleted is not remembered
    documents = [name for name in read if name.endswith("/backup.json")]
    assert len(documents) == len(set(documents)) == 9


async def test_refreshed_intent_does_not_expire() -> None:
    kept: dict[str, bytes] = {}
    repository = Repository(Memory(kept, random.Random(1)))
    days = iter(range(1000))
    assert await repository.try_announce(intent(0, None))
    async with keep_intent_alive(repository, intent(0, None), lambda: NOW + timedelta(days=next(days)), every_s=0):
        while parse_utc_time((await repository.intents("a"))[0].begun) < NOW + 2 * ABANDONED_AFTER:
            pass
    await repository.prune(SPACE, RetentionRules(), NOW + 2 * ABANDONED_AFTER)
    assert len(await repository.intents("a")) == 1


async def test_old_staging_files_are_removed(tmp_path: Path) -> None:
    repository = Repository(DirectoryStorage(str(tmp_path)))
    await store(repository, backup(0, None))
    now = datetime.now(UTC)
    old, new = now - UPLOAD_DURATION_MAX - timedelta(hours=1), now - UPLOAD_DURATION_MAX + timedelta(hours=1)
    folders = (f"spaces/a/{identity(0)}", f"spaces/a/{identity(9)}", "intents/a", "doomed/a")
    for folder in folders:
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        for name, at in ((".staged-old", old), (".staged-new", new)):
            (tmp_path / folder / name).write_bytes(b"half")
            os.utime(tmp_path / folder / name, (at.timestamp(), at.timestamp()))
    await repository.prune(SPACE, RetentionRules(), now)
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob(".staged-*")} == {
        f"{folder}/.staged-new" for folder in folders
    }
    await repository.prune(SPACE, RetentionRules(), now + UPLOAD_DURATION_MAX)
    assert [path.name for path in (tmp_path / "spaces" / "a").iterdir()] == [identity(0)]
    assert len(await repository.backups("a")) == 1


@pytest.mark.parametrize("ends_first", [False, True])
async def test_deletion_mark_survives_a_concurrent_deletion(ends_first: bool) -> None:
    """It has looked, and nobody built on the oldest. Now somebody begins to, and another deletion lets it be for him:
    that takes nothing back of what the first one has said."""
    kept: dict[str, bytes] = {}
    repository = Repository(Memory(kept, random.Random(1)))
    for number in (0, 1):
        await store(repository, backup(number, None))
    deleting, beginning = Halting(kept, "delete spaces/"), Halting(kept, "find doomed/")
    gone = asyncio.ensure_future(Repository(deleting).prune(SPACE, LAST, NOW))
    await deleting.reached.wait()
    begun = asyncio.ensure_future(Repository(beginning).try_announce(intent(2, 0)))
    await beginning.reached.wait()
    if ends_first:
        deleting.may_go_on.set()
        await gone
    else:
        assert await repository.prune(SPACE, LAST, NOW) == []
    beginning.may_go_on.set()
    assert not await begun
    deleting.may_go_on.set()
    assert await gone == [identity(0)]


async def test_backup_cannot_begin_on_a_marked_or_missing_base() -> None:
    kept = await filled(3)
    repository = Repository(Memory(kept, random.Random(1)))
    mark = DeletionMark(version=VERSION, id=identity(99), space="a", ids=[identity(0)], begun=rfc3339(NOW))
    await repository.objects.put(f"doomed/a/{mark.id}.json", append_document_checksum(msgspec.json.encode(mark)))
    assert not await repository.try_announce(intent(3, 2))
    assert not await repository.try_announce(intent(3, 77))
    assert await repository.try_announce(intent(3, None))


async def test_foreign_and_corrupt_documents_are_reported() -> None:
    one = backup(0, None)
    for raw, kind in (
        (b"", DamagedStream),
        (msgspec.json.encode(one), DamagedStream),
        (append_document_checksum(msgspec.json.encode(one)).replace(b'"lvc":0', b'"lvc":1'), DamagedStream),
        (append_document_checksum(b"{"), DamagedStream),
        (append_document_checksum(b"[]"), DamagedStream),
        (append_document_checksum(msgspec.json.encode(msgspec.structs.replace(one, version=3))), NewerStream),
        (append_document_checksum(msgspec.json.encode(msgspec.structs.replace(one, id="../../x"))), DamagedStream),
        (append_document_checksum(msgspec.json.encode(msgspec.structs.replace(one, space="b"))), DamagedStream),
    ):
        repository = Repository(Memory({f"{one.prefix}backup.json": raw}, random.Random(1)))
        backups, damaged = await repository.list_standalone_backups("a")
        assert backups == [] and type(damaged[one.id]) is kind
        with pytest.raises(DamagedStream):
            await repository.backup("a", None)


async def test_corrupt_backup_blocks_pruning_but_does_not_hide_others() -> None:
    kept = await filled(6)
    repository = Repository(Memory(kept, random.Random(1)))
    name = f"{backup(1, 0).prefix}backup.json"
    whole, kept[name] = kept[name], b"rotten"
    backups, damaged = await repository.list_standalone_backups("a")
    assert [one.snapshot for one in backups] == [0, 2, 3, 4, 5] and list(damaged) == [identity(1)]
    assert await repository.backup("a", None) == backups[-1]
    assert await repository.backup("a", identity(0)) == backups[0]
    before = dict(kept)
    with pytest.raises(DamagedStream, match=identity(1)):
        await repository.prune(SPACE, LAST, NOW)
    assert kept == before
    assert await repository.prune(SPACE, RetentionRules(last=5), NOW) == []  # there was nothing to delete
    kept[name] = whole
    # An intent that can't be read may build on any as well.
    kept[f"intents/a/{identity(9)}.json"] = b"rotten"
    with pytest.raises(DamagedStream, match=identity(9)):
        await repository.prune(SPACE, LAST, NOW)
    del kept[f"intents/a/{identity(9)}.json"]
    assert len(await repository.prune(SPACE, LAST, NOW)) == 4

    # If it may be the newest one, an older one is brought back only by name.
    kept[f"{backup(5, 4).prefix}backup.json"] = b"rotten"
    with pytest.raises(DamagedStream, match=f"select another explicitly, such as a@{identity(4)}"):
        await repository.backup("a", None)
    assert (await repository.backup("a", identity(4))).snapshot == 4


async def test_missing_base_is_reported() -> None:
    kept = await filled(3)
    repository = Repository(Memory(kept, random.Random(1)))
    del kept[f"{backup(1, 0).prefix}backup.json"]
    with pytest.raises(BackupNotFound, match=f"builds on {identity(1)}"):
        repository.chain(await repository.backup("a", None), await repository.backups("a"))
    with pytest.raises(BackupNotFound, match="no backup of b"):
        await repository.backup("b", None)


@pytest.mark.parametrize("text", ["", "yesterday", "0001-01-01T00:00:00+23:59", "2026-13-01T00:00:00Z"])
def test_invalid_timestamp_is_rejected(text: str) -> None:
    with pytest.raises(DamagedStream, match="not a valid time"):
        parse_utc_time(text)
