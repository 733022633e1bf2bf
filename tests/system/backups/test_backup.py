"""Creating, interrupting, verifying, corrupting and restoring backups of real nodes, in directories and buckets."""

import asyncio
import json
import re
import shutil
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import lastgood
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.begin import PendingBackup, begin
from lastgood_server.tools.backups.documents import append_document_checksum, backup_prefix, parse_utc_time
from lastgood_server.tools.backups.make import make
from lastgood_server.tools.backups.objects import DirectoryStorage
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.local import LocalCluster
from tests.system.filling import fill
from tests.system.users import User
from tests.unit.tools.backups.bucket_server import KEY_ID, SECRET, BucketServer, serving

pytestmark = pytest.mark.cluster


@pytest.fixture
def user(running: LocalCluster, tmp_path: Path) -> User:
    return User(running, tmp_path)


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[BucketServer]:
    with serving() as server:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield server


def change(user: User, space: str, text: bytes) -> None:
    (user.folder / "change").write_bytes(text)
    user.run("write", space, "--offset", "4096", "change")


def test_backup_chain_is_created_restored_and_pruned(user: User, bucket: BucketServer) -> None:
    place = "s3://bucket/pre/fix"
    fill(user.endpoints, "a", 2)
    roots = []
    for text in (b"one", b"two", b"three"):
        change(user, "a", text)
        roots.append(user.root("a"))
        user.run("backup", "run", place, "a", "--full-every", "2")
    listed = user.json("backup", "list", place)
    assert [one["root"] for one in listed] == roots
    assert [one["base"] for one in listed] == [None, listed[0]["id"], None]
    assert listed[1]["pages"] == 1
    assert all(one["ok"] for one in user.json("backup", "verify", place))
    assert [one["pins"] for one in user.json("snapshot", "list", "a") if one["pins"]] == []

    user.run("backup", "restore", place, f"a@{listed[1]['id']}", "--space", "b")
    assert user.root("b") == roots[1]
    drill = user.json("backup", "restore", place, "a", "--drill")
    assert (drill["root"], drill["space"]) == (roots[2], None)
    assert user.json("receive", "--pending") == []
    assert user.json("backup", "restore", place, f"a@{listed[0]['id']}", code=1)["error"]["code"] == "would_replace"
    back = user.json("backup", "restore", place, f"a@{listed[0]['id']}", "--replace")
    assert user.root("a") == roots[0]
    user.run("rollback", "a", f"snapshot:{back['left_snapshot']}")
    assert user.root("a") == roots[2]

    done = user.json("backup", "run", place, "a", "--keep-last", "1")
    assert set(done["deleted"]) == {listed[0]["id"], listed[1]["id"]}
    assert len(user.json("backup", "verify", place)) == 2
    assert user.json("backup", "list", "s3://bucket/other") == []
    for mistyped in (["mistyped"], [place, "none"]):
        assert user.json("backup", "list", *mistyped, code=1)["error"]["code"] == "no_backup"
    assert user.json("backup", "restore", place, "none", code=1)["error"]["code"] == "no_backup"


def test_every_damaged_object_is_detected(user: User) -> None:
    fill(user.endpoints, "c", 1, seed=2)
    user.run("backup", "run", "bk", "c", "--codec", "zstd")
    change(user, "c", b"again")
    user.run("backup", "run", "bk", "c")
    files = sorted(path for path in (user.folder / "bk" / "spaces").rglob("*") if path.is_file())
    assert len(files) == 6
    for path in files:
        whole = path.read_bytes()
        bad = bytearray(whole)
        bad[len(bad) // 2] ^= 4
        for damage in (bytes(bad), whole[:-1], None):
            if damage is None:
                path.unlink()
            else:
                path.write_bytes(damage)
            told = user.json("backup", "list", "bk") if damage is None and path.name == "backup.json" else None
            if told is not None:
                assert len(told) < 2  # half of a backup is none
            else:
                user.run("backup", "verify", "bk", code=1)
        path.write_bytes(whole)
    user.run("backup", "verify", "bk")


def test_damaged_backup_is_reported_and_does_not_block_others(user: User) -> None:
    fill(user.endpoints, "r", 1, seed=6)
    for number in range(2):
        change(user, "r", b"%d" % number)
        user.run("backup", "run", "bk", "r", "--full-every", "1")
    first, second = (one["id"] for one in user.json("backup", "list", "bk"))
    rotten = "20200101T000000Z-00000000"
    (user.folder / "bk" / "spaces" / "r" / rotten).mkdir()
    (user.folder / "bk" / "spaces" / "r" / rotten / "backup.json").write_bytes(b"rotten")
    listed = user.json("backup", "list", "bk")
    assert [(one["id"], one["problem"] is None) for one in listed] == [(first, True), (second, True), (rotten, False)]
    assert f"r@{rotten} can't be read" in user.run("backup", "list", "bk")
    assert f"1 of 3 backups are damaged: r@{rotten}" in user.run("backup", "verify", "bk", code=1)
    assert user.json("backup", "restore", "bk", "r", "--space", "r2")["backup"] == second
    user.run("backup", "restore", "bk", f"r@{rotten}", "--space", "r3", code=1)
    # What was made is told, and then why nothing was deleted.
    change(user, "r", b"more")
    told = user.run("backup", "run", "bk", "r", "--keep-last", "1", "--full-every", "1", code=1)
    assert told.index("r: full backup") < told.index(f"no old backup was deleted, because {rotten}")
    assert len(user.json("backup", "list", "bk")) == 4


def test_broken_chain_triggers_a_full_backup(user: User) -> None:
    fill(user.endpoints, "d", 1, seed=7)
    user.run("backup", "run", "bk", "d")
    (rotten,) = (user.folder / "bk" / "spaces").rglob("part-00000000")
    change(user, "d", b"one")
    user.run("backup", "run", "bk", "d")
    rotten.unlink()
    told = user.run("backup", "verify", "bk", code=1)
    assert "2 of 2 backups are damaged" in told and "--full" in told, "the second one builds on the first"
    assert "2 runs cannot be restored" in told
    assert "d: full backup" in user.run("backup", "run", "bk", "d"), "its chain is not whole"
    assert "unchanged" in user.run("backup", "run", "bk", "d")
    made = user.json("backup", "run", "bk", "d", "--full")
    assert user.json("backup", "restore", "bk", "d", "--drill")["backup"] == made["id"]


def test_backup_with_corrupt_digests_is_not_used_as_a_base(user: User) -> None:
    fill(user.endpoints, "rot", 1, seed=8)
    user.run("backup", "run", "bk", "rot")
    (rotten,) = (user.folder / "bk").rglob("digests-00000000")
    rotten.write_bytes(b"rotten")
    change(user, "rot", b"one")
    assert user.json("backup", "run", "bk", "rot")["base"] is None
    change(user, "rot", b"two")
    newest = user.json("backup", "run", "bk", "rot")
    assert newest["base"] is not None
    assert [one["ok"] for one in user.json("backup", "verify", "bk", f"rot@{newest['id']}")] == [True, True]
    assert {path.name for path in (user.folder / "bk").iterdir()} == {"runs", "spaces"}


def test_backup_metric_advances_only_after_a_complete_run(user: User) -> None:
    def told(prefix: str = "") -> float:
        with urllib.request.urlopen(f"{user.endpoints[0]}/metrics", timeout=60) as answer:
            text = answer.read().decode()
        label = f'{{prefix="{prefix}"}}' if prefix else ""
        found = re.findall(rf"^lastgood_backup_finished_seconds{re.escape(label)} (.+)", text, re.MULTILINE)
        return float(found[0]) if found else 0

    fill(user.endpoints, "told-a", 2)
    fill(user.endpoints, "told-b", 2)
    before = told()
    names = [one["name"] for one in user.json("space", "list")]
    user.run("backup", "run", "place", *names, "missing", code=1)
    user.run("backup", "run", "place", "told-a")
    assert told() == before, "some spaces were not saved"
    user.run("backup", "run", "place", "--prefix", "told-")
    assert told("told-") > before == told(), "all with this prefix were saved, and no others"
    user.run("backup", "run", "place", *names)
    saved = told()
    assert saved > before
    user.run("backup", "run", "place", "--prefix", "")
    user.run("backup", "run", "place", "--prefix", "")
    assert told() > saved, "nothing had changed, so all is saved"


def test_only_changed_spaces_are_backed_up(user: User) -> None:
    for name in ("same-1", "same-2"):
        fill(user.endpoints, name, 1)

    def run(*words: str) -> dict[str, dict[str, object]]:
        result = user.invoke("backup", "run", "bk", "--prefix", "same-", "--json", *words)
        assert result.exit_code == 0, result.output
        return {one["space"]: one for one in map(json.loads, result.stdout.splitlines()) if "unchanged" in one}

    first = run()
    assert [one["unchanged"] for one in first.values()] == [False, False]
    again = run()
    assert {name: one["id"] for name, one in again.items()} == {name: one["id"] for name, one in first.items()}
    assert [one["unchanged"] for one in again.values()] == [True, True]
    change(user, "same-1", b"new")
    third = run()
    assert (third["same-1"]["base"], third["same-2"]["id"]) == (first["same-1"]["id"], first["same-2"]["id"])
    # A policy is in a backup too, a full one can be due, other rules count at once, and what was deleted is made again.
    user.run("space", "set", "same-2", "--ring", "9")
    assert run()["same-2"]["unchanged"] is False
    assert run("--full-every", "1", "--keep-last", "1")["same-1"]["base"] is None
    assert len(user.json("backup", "list", "bk")) == 6, (
        "of each the full one, and the one before with what it builds on"
    )
    shutil.rmtree(user.folder / "bk" / "spaces" / "same-1")
    assert [one["unchanged"] for one in run().values()].count(True) == 1
    # Without its notes a run does more, and fails at nothing.
    for path in (user.folder / "bk" / "runs").rglob("*.json"):
        path.write_bytes(b"rotten")
    assert [one["unchanged"] for one in run().values()] == [False, False]
    assert [one["unchanged"] for one in run().values()] == [True, True]
    assert not [one for name in first for one in user.json("snapshot", "list", name) if one["label"] == "backup"]


@pytest.mark.slow
def test_upload_resumes_after_a_bucket_outage(
    user: User, bucket: BucketServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lastgood_server.tools.backups.parts.PART_FRAMES", 2)
    fill(user.endpoints, "d", 10, seed=3)  # 5 frames of pages: three parts
    place = "s3://bucket/d"
    bucket.dies_after_puts = 3  # the intent, the digests, a part
    said = user.json("backup", "run", place, "d", "--retry-s", "0.2", code=1)
    assert said["error"]["code"] == "storage_failed"
    before = list(bucket.puts)
    assert not [name for name in before if "backup.json" in name]

    bucket.dies_after_puts = None
    bucket.faults = ["slow", "half", "gone", "slow"]
    done = user.json("backup", "run", place, "d", "--keep-last", "3")
    assert done["went_on"]
    parts = [name for name in bucket.puts if "/part-" in name]
    assert len(parts) == len(set(parts)) == 3, "no part went up twice"
    assert user.json("backup", "verify", place)[0]["ok"]
    assert not [name for name in bucket.objects if "intents" in name or "doomed" in name]
    assert [one["pins"] for one in user.json("snapshot", "list", "d") if one["pins"]] == []

    bucket.dies_after_puts = len(bucket.puts) + 1
    user.run("send", "d@one", "s3://bucket/sent/", "--retry-s", "0.2", code=1)
    bucket.dies_after_puts = None
    user.run("send", "d@one", "s3://bucket/sent/")
    names = [name for name in bucket.puts if name.startswith("sent/")]
    assert len(names) == len(set(names)) == 3
    user.run("receive", "s3://bucket/sent", "--space", "d2")
    assert user.root("d2") == user.json("snapshot", "show", "d", "@one")["root"]
    assert user.json("send", "d@two", "s3://bucket/sent/", code=1)["error"]["code"] == "other_stream"


def test_concurrent_runs_do_not_mix_their_streams(user: User) -> None:
    """This happens if two machines have the same schedule."""
    fill(user.endpoints, "two", 20, seed=4)
    folder = DirectoryStorage(str(user.folder / "bk"))

    async def both() -> None:
        async with lastgood.connect(user.endpoints) as store:
            begun = await asyncio.gather(*(begin(store, Repository(folder), ["two"], full_every=30) for _ in range(2)))
            ours = [one["two"] for one in begun if isinstance(one["two"], PendingBackup)]
            assert len({one.intent.id for one in ours}) == len({one.snapshot.id for one in ours}) > 0
            await asyncio.gather(*(make(store, Repository(folder), one, codec=PageCodec.LZ4) for one in ours))

    asyncio.run(both())
    assert all(one["ok"] for one in user.json("backup", "verify", "bk"))


def test_unusable_partial_backup_is_rewritten(user: User) -> None:
    """A killed run has left a part that is corrupt, truncated or from another stream."""
    fill(user.endpoints, "anew", 1, seed=5)
    user.run("send", "anew@one", "other/")
    other = (user.folder / "other" / "part-00000000").read_bytes()
    for number, raw in enumerate((other, b"rotten", other[:50])):
        folder = DirectoryStorage(str(user.folder / f"bk{number}"))

        async def broken_off(folder: DirectoryStorage = folder, raw: bytes = raw) -> None:
            async with lastgood.connect(user.endpoints) as store:
                begun = (await begin(store, Repository(folder), ["anew"], full_every=30))["anew"]
                assert isinstance(begun, PendingBackup)
                await folder.put(f"{backup_prefix('anew', begun.intent.id)}part-00000000", raw)

        asyncio.run(broken_off())
        assert user.json("backup", "run", folder.location, "anew")["went_on"]
        assert all(one["ok"] for one in user.json("backup", "verify", folder.location))


def test_resuming_a_backup_refreshes_its_start_time(user: User) -> None:
    """Otherwise, other runs would consider the old backup abandoned."""
    fill(user.endpoints, "old", 1, seed=7)
    repository = Repository(DirectoryStorage(str(user.folder / "bk")))

    async def twice() -> None:
        async with lastgood.connect(user.endpoints) as store:
            long_ago = datetime(2020, 1, 1, tzinfo=UTC)
            first = (await begin(store, repository, ["old"], full_every=30, now=lambda: long_ago))["old"]
            again = (await begin(store, repository, ["old"], full_every=30))["old"]
            assert isinstance(first, PendingBackup) and isinstance(again, PendingBackup) and again.resumed
            assert again.intent.id == first.intent.id
            assert await repository.intents("old") == [again.intent]
            assert parse_utc_time(again.intent.begun) > long_ago

    asyncio.run(twice())


def test_resumed_run_also_backs_up_the_current_state(user: User) -> None:
    """An operator who runs a backup before a shutdown expects the current state, not that of an earlier killed run."""
    fill(user.endpoints, "now", 1, seed=9)
    repository = Repository(DirectoryStorage(str(user.folder / "bk")))

    async def broken_off() -> None:
        async with lastgood.connect(user.endpoints) as store:
            assert isinstance((await begin(store, repository, ["now"], full_every=30))["now"], PendingBackup)

    asyncio.run(broken_off())
    change(user, "now", b"since then")
    user.run("backup", "run", "bk", "now")
    listed = user.json("backup", "list", "bk")
    assert len(listed) == 2 and listed[1]["root"] == user.root("now") != listed[0]["root"]


def test_concurrent_rollback_does_not_affect_a_backup(user: User) -> None:
    fill(user.endpoints, "turn", 1, seed=8)
    repository = Repository(DirectoryStorage(str(user.folder / "bk")))

    async def run() -> None:
        async with lastgood.connect(user.endpoints) as store:
            begun = (await begin(store, repository, ["turn"], full_every=30))["turn"]
            assert isinstance(begun, PendingBackup)
            room = await store.space("turn")
            await room.rollback("@one")
            made = await make(store, repository, begun, codec=PageCodec.LZ4)
            assert made.backup.root == begun.snapshot.root
            assert begun.snapshot.id not in [kept.id async for kept in room.snapshots()]

    asyncio.run(run())


def test_restore_all_restores_every_space(user: User) -> None:
    names = ["all-1", "all-2", "all-3"]
    for name in names:
        fill(user.endpoints, name, 1)
    user.run("backup", "run", "bk", "--prefix", "all-")
    change(user, "all-2", b"new")
    user.run("backup", "run", "bk", "--prefix", "all-")
    assert "all-1 already matches backup" in user.run("backup", "restore", "bk", "--all", "--prefix", "all-")
    roots = {name: user.root(name) for name in names}
    assert user.run("backup", "restore", "bk", "--all", "--drill").count("came back") == 3

    def restore(*words: str, code: int = 0) -> set[str]:
        said = user.run("backup", "restore", "bk", "--all", "--json", *words, code=code).splitlines()
        return {one["space"] for one in map(json.loads, (line for line in said if line[0] == "{")) if "took_s" in one}

    for name in names:
        user.run("space", "delete", name)
    assert restore("--prefix", "all-1") == {"all-1"}
    change(user, "all-1", b"played on")
    played = user.root("all-1")
    assert restore(code=1) == {"all-2", "all-3"}, "what was changed meanwhile stays, and holds up no other"
    assert {name: user.root(name) for name in names} == roots | {"all-1": played}
    assert restore("--replace") == set(names)
    assert {name: user.root(name) for name in names} == roots
    # Backups of the first release have no notes of runs, and name no cluster. Others without a run may not be all.
    for name in names:
        user.run("space", "delete", name)
    shutil.rmtree(user.folder / "bk" / "runs")
    assert "no complete run" in user.run("backup", "restore", "bk", "--all", code=1)
    for path in (user.folder / "bk").rglob("backup.json"):
        path.write_bytes(append_document_checksum(re.sub(rb',"cluster":.*', b"}", path.read_bytes().splitlines()[0])))
    assert restore() == {"all-2"}, "the last moment at which anything was backed up"
    for words in (["--all", "all-1"], [], ["all-1", "--prefix", ""], ["--all", "--space", "x"]):
        user.run("backup", "restore", "bk", *words, code=2)


def test_last_backup_of_a_deleted_space_is_kept_until_explicitly_deleted(user: User) -> None:
    for name in ("del-1", "del-2"):
        fill(user.endpoints, name, 1)

    def run(*words: str) -> list[str]:
        user.run("backup", "run", "bk", "--prefix", "del-", "--full-every", "1", *words)
        return [one["space"] for one in user.json("backup", "list", "bk")]

    for text in (b"one", b"two"):
        change(user, "del-1", text)
        run()
    user.run("space", "delete", "del-1")
    assert run("--keep-deleted", "30d") == ["del-1", "del-1", "del-2"]
    time.sleep(1.1)
    assert run("--keep-deleted", "1s") == run("--keep-deleted", "1s") == ["del-1", "del-2"]
    assert user.json("backup", "delete", "bk", "del-1")["deleted"]
    assert run() == ["del-2"]
    change(user, "del-2", b"more")
    first = user.json("backup", "list", "bk")[0]["id"]
    user.run("backup", "run", "bk", "--prefix", "del-")
    assert "builds on" in user.run("backup", "delete", "bk", f"del-2@{first}", code=1)
    user.run("backup", "delete", "bk", "none", code=1)
    assert len(user.json("backup", "verify", "bk")) == 2


def test_spaces_are_backed_up_at_one_consistent_moment(
    user: User, bucket: BucketServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer increments the first space and then the second, so the second must never be ahead."""
    place = "s3://bucket/both"
    stop, counted = threading.Event(), threading.Event()

    async def count() -> None:
        async with lastgood.connect(user.endpoints) as store:
            first, second = [await store.space(name, create=True) for name in ("m1", "m2")]
            number = 0
            while not stop.is_set():
                number += 1
                for space in (first, second):
                    await space.write(0, number.to_bytes(8, "big"))
                counted.set()

    writer = threading.Thread(target=asyncio.run, args=(count(),))
    writer.start()
    try:
        assert counted.wait(60)
        user.run("backup", "run", place, "m1", "m2")
        user.run("backup", "run", place, "m1", "m2")
        # The next one dies when one of them is ready: what was begun with it is gone on with.
        monkeypatch.setattr("lastgood_server.tools.cli.backups.backup_run.PARALLEL_SPACES", 1)
        bucket.dies_after_puts = len(bucket.puts) + 6  # two intents, four of the first backup's and the second one's
        user.run("backup", "run", place, "m1", "m2", "--retry-s", "0.2", code=1)
        bucket.dies_after_puts = None
        assert len(user.json("backup", "list", place)) == 5, "one of them was ready"
        user.run("backup", "run", place, "m1", "m2")
    finally:
        stop.set()
        writer.join()
    listed = user.json("backup", "list", place)
    moments = {name: [one["created"] for one in listed if one["space"] == name] for name in ("m1", "m2")}
    assert moments["m1"] == moments["m2"] and len(set(moments["m1"])) == 4
    for moment in moments["m1"]:
        ids = [f"{one['space']}@{one['id']}" for one in listed if one["created"] == moment]
        first, second = (came_back(user, place, ref) for ref in ids)
        assert second <= first <= second + 1


def came_back(user: User, place: str, ref: str) -> int:
    """The number in a backup."""
    user.run("backup", "restore", place, ref, "--space", "back", "--replace")
    user.run("read", "back", "--length", "8", "--output", "number")
    return int.from_bytes((user.folder / "number").read_bytes(), "big")


def test_credential_errors_do_not_reveal_the_secret(user: User, bucket: BucketServer) -> None:
    file = user.folder / "who"
    file.write_text(f"[default]\naws_access_key_id = {KEY_ID}\naws_secret_access_key = not-the-secret\n")
    told = user.run("backup", "list", "s3://bucket/x", "--s3-credentials", "who", "--json", code=1)
    assert "SignatureDoesNotMatch" in told
    assert "not-the-secret" not in told
    file.write_text("[default]\naws_access_key_id = x\nnot-the-secret\n")
    told = user.run("backup", "list", "s3://bucket/x", "--s3-credentials", "who", code=2)
    assert "not-the-secret" not in told


def test_keys_are_backed_up_and_restored(user: User) -> None:
    """The keys exceed one response. Unchanged keys are not backed up again, and the rules for
    spaces apply to them too."""
    user.run("space", "create", "beside")
    with lastgood.sync.connect(user.endpoints) as store:
        for number in range(12):
            store.kv.put(f"b/{number:02}", bytes([number]) * (500 << 10), number)
        store.kv.put("c", b"1")
        before = store.kv.list("")
        assert len(before.entries) == 13
        assert "13 keys" in user.run("backup", "run", "bk", "beside", "--keep-last", "2")
        assert "keys" not in user.run("backup", "run", "bk", "beside", "--keep-last", "2")
        for value in (b"2", b"3"):
            store.kv.put("c", value)
            user.run("backup", "run", "bk", "beside", "--keep-last", "2")
        assert len(list((user.folder / "bk" / "keys").glob("*/*/keys.json"))) == 2
        assert user.run("backup", "verify", "bk").count("keys/") == 2
        store.kv.put("c", b"other")
        store.kv.delete("b/", recurse=True)
        assert "12 keys" in user.run("backup", "restore", "bk", "--keys", "b/")
        assert [(one.key, one.value, one.flags) for one in store.kv.list("b/").entries] == [
            (one.key, one.value, one.flags) for one in before.entries[:12]
        ]
        assert "would restore 0" in user.run("backup", "restore", "bk", "--keys", "", "--drill", code=1)
        user.run("backup", "restore", "bk", "--all", code=1)
        assert store.kv.get("c").value == b"other", "it holds something else and stays"
        user.run("backup", "restore", "bk", "--all", "--replace")
        assert store.kv.get("c").value == b"3"
        (part, *_) = sorted((user.folder / "bk" / "keys").glob("*/*/part-*"))
        part.write_bytes(part.read_bytes()[:-1] + b"?")
        assert "does not match the checksum" in user.run("backup", "verify", "bk", code=1)
        store.kv.delete("", recurse=True, all=True)


@pytest.mark.slow
def test_restore_all_can_select_an_earlier_run(user: User) -> None:
    """The latest run contains the data that a bad version wrote."""
    moments = []
    for text in (b"good", b"bad"):
        for name in ("then-1", "then-2"):
            fill(user.endpoints, name, 1) if text == b"good" else change(user, name, text)
        user.run("kv", "put", "then", text.decode())
        for _ in range(3):  # the last two find no change
            user.run("backup", "run", "bk", "--prefix", "")
            moments.append((f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}", user.root("then-2")))
            time.sleep(1.1)  # names of runs tell seconds
    for moment, root in moments:
        user.run("backup", "restore", "bk", "--all", "--at", moment, "--replace")
        assert (user.root("then-2"), user.run("kv", "get", "then")) == (
            root,
            "good" if root == moments[0][1] else "bad",
        )
    user.run("backup", "restore", "bk", "--all", "--at", "1d ago", code=1)


def backups_of(user: User, space: str) -> list[dict[str, object]]:
    return user.json("backup", "list", "bk", space)


def test_space_whose_deletion_was_undone_keeps_its_backups(user: User, monkeypatch: pytest.MonkeyPatch) -> None:
    run = ("backup", "run", "bk", "--prefix", "undone-", "--full-every", "1", "--keep-deleted", "1d")
    for name in ("undone-1", "undone-2"):
        user.run("space", "create", name)
    for text in (b"one", b"two", b"three"):
        change(user, "undone-1", text)
        user.run(*run)
    user.run("space", "delete", "undone-1")
    user.run(*run)
    user.run("space", "restore", "undone-1")
    monkeypatch.setattr(
        "lastgood_server.tools.cli.backups.backup_run.now_utc", lambda: datetime.now(UTC) + timedelta(days=2)
    )
    assert "no longer exists" not in user.run(*run)
    assert len(backups_of(user, "undone-1")) == 4


def test_recreated_space_begins_with_a_full_backup(user: User) -> None:
    for text in (b"first", b"second"):
        user.run("space", "create", "again-1")
        change(user, "again-1", text)
        user.run("backup", "run", "bk", "--prefix", "again-")
        user.run("space", "delete", "again-1")
    assert [(one["life"], one["base"]) for one in backups_of(user, "again-1")] == [(1, None), (2, None)]


def test_runs_that_fail_keep_the_last_complete_one_and_save_the_keys(user: User) -> None:
    run = ("backup", "run", "bk", "fails-1", "fails-2", "--full-every", "1", "--keep-last", "1")
    for name in ("fails-1", "fails-2"):
        user.run("space", "create", name)
    user.run(*run)
    root = user.root("fails-1")
    user.run("space", "delete", "fails-2")
    for text in (b"one", b"two", b"three"):
        change(user, "fails-1", text)
        user.run("kv", "put", "fails", text.decode())
        assert "keys: backup" in user.run(*run, code=1)
    assert len(backups_of(user, "fails-1")) == 3
    user.run("backup", "restore", "bk", "--all", "--prefix", "fails-", "--replace")
    assert user.root("fails-1") == root


def test_restore_all_reports_spaces_that_only_other_runs_contain(user: User) -> None:
    for name in ("left-1", "right-1"):
        user.run("space", "create", name)
        user.run("backup", "run", "bk", "--prefix", name[:-1])
    drill = ("backup", "restore", "bk", "--all", "--drill")
    assert "all of left-1 came back" in user.run(*drill)
    assert "left-1: to return to that run, repeat the command with --prefix left- --replace" in user.run(*drill[:-1])
    user.run("backup", "run", "bk", "--prefix", "")
    assert "--prefix" not in user.run(*drill)
    change(user, "right-1", b"newer")
    user.run("backup", "run", "bk", "right-1")
    assert "right-1: to return to that run after a loss, restore each space by its name" in user.run(*drill)


def test_referenced_key_backups_are_retained_and_damage_is_reported(user: User) -> None:
    user.run("space", "create", "rules-1")
    for value in "abc":
        user.run("kv", "put", "rules", value)
        user.run("backup", "run", "bk", "--prefix", "rules-", "--keep-last", "4")
    for value in "de":
        user.run("kv", "put", "rules", value)
        user.run("backup", "run", "bk", "rules-1", "--keep-last", "1")
    saved = sorted((user.folder / "bk" / "keys").glob("*/*/keys.json"))
    assert len(saved) == 5, "each is named by a run"
    saved[-1].write_bytes(b"rotten")
    restore = ("backup", "restore", "bk", "--keys", "rules", "--replace")
    assert "delete it if you want to use the previous" in user.run(*restore, code=1)
    assert user.run("kv", "get", "rules") == "e"
    saved[-1].unlink()
    user.run(*restore)
    assert user.run("kv", "get", "rules") == "d"


def test_damaged_run_is_reported_and_a_stray_file_ignored(user: User) -> None:
    for name in ("noted-1", "noted-2"):
        user.run("space", "create", name)
    for text in (b"one", b"two"):
        change(user, "noted-1", text)
        user.run("backup", "run", "bk", "--prefix", "noted-")
    newest = max((user.folder / "bk" / "runs").glob("*/*.json"))
    for stray in (newest.with_name("Thumbs.db"), newest.parent.with_name(".DS_Store")):
        stray.write_bytes(b"stray")
    drill = ("backup", "restore", "bk", "--all", "--drill")
    assert user.run(*drill).count("came back") == 2
    user.run("backup", "verify", "bk")
    newest.write_bytes(b"rotten")
    assert "delete it if you want to use the previous" in user.run(*drill, code=1)
    assert newest.name in user.run("backup", "verify", "bk", code=1)


def test_incomplete_run_restores_nothing_until_its_lost_backup_is_deleted(user: User) -> None:
    for name in ("half-1", "half-2"):
        user.run("space", "create", name)
        change(user, name, b"then")
    user.run("backup", "run", "bk", "--prefix", "half-")
    assert "--prefix 'half-'" in user.run("backup", "list", "bk")
    then = user.root("half-1")
    change(user, "half-1", b"now")
    now = user.root("half-1")
    shutil.rmtree(user.folder / "bk" / "spaces" / "half-2")
    restore = ("backup", "restore", "bk", "--all", "--prefix", "half-", "--replace")
    assert "nothing was restored" in user.run(*restore, code=1) and user.root("half-1") == now
    assert "1 of its 2 backups are missing or damaged, including half-2@" in user.run("backup", "verify", "bk", code=1)
    user.run("backup", "delete", "bk", "half-2")
    user.run("backup", "verify", "bk")
    assert "backup of half-2 was deleted on request" in user.run(*restore) and user.root("half-1") == then


def test_restore_keeps_the_limit_of_a_space_that_was_once_larger(user: User) -> None:
    far = 65 << 30
    with lastgood.sync.connect(user.endpoints) as store:
        store.space("tiny", create=True, max_pages=3)
        wide = store.space("wide", create=True, max_pages=(80 << 30) // 4096)
        wide.write(far, b"far")
        user.run("backup", "run", "bk", "wide", "tiny")
        user.run("send", "wide", "wide.lgs")
        wide.tx([(0, b"near")], size=4)
        user.run("backup", "run", "bk", "wide")
        for name, max_pages in (("wide", (80 << 30) // 4096), ("tiny", 3)):
            user.run("backup", "restore", "bk", name, "--space", f"{name}-again")
            assert store.space_info(f"{name}-again").max_pages == max_pages
        assert store.space("wide-again").read() == b"near"
        user.run("receive", "wide.lgs", "--space", "wide-sent")
        store.space("wide-sent").write(far + (1 << 20), b"it can grow")
        for name in ("tiny", "tiny-again", "wide", "wide-again", "wide-sent"):
            store.space(name).delete()


def test_all_streams_of_a_pipe_are_received(user: User) -> None:
    fill(user.endpoints, "pipe", 1)
    change(user, "pipe", b"more")
    newest = user.json("snapshot", "create", "pipe", "--label", "last")["root"]
    user.run("send", "pipe@one", "first.lgs")
    user.run("send", "pipe@last", "second.lgs", "--from", "@one")
    first, second = ((user.folder / name).read_bytes() for name in ("first.lgs", "second.lgs"))
    user.run("receive", "first.lgs", "--space", "had-the-first")
    (user.folder / "both.lgs").write_bytes(first + second)
    for name in ("had-none", "had-the-first"):
        assert user.run("receive", "both.lgs", "--space", name).count("received") == 2 and user.root(name) == newest
    (user.folder / "more.lgs").write_bytes(first + b"and then something else")
    user.run("receive", "more.lgs", "--space", "had-junk", code=1)


def test_dash_means_standard_streams_or_starts_a_value(user: User) -> None:
    with user.start("import", "piped", "-", stdin=subprocess.PIPE) as process:
        assert not process.communicate(b"hello")[1] and process.returncode == 0
    for words in (
        ("read", "piped", "-o", "-"),
        ("read", "piped", "-o", "/dev/stdout"),
        ("export", "piped", "/dev/stdout"),
    ):
        assert user.invoke(*words).stdout_bytes == b"hello", words
    for words in (("-1h",), ("-Dpath=/x",), ("--", "-h")):
        user.run("kv", "put", "dash", *words)
        assert user.run("kv", "get", "dash") == words[-1]
    assert "Usage" in user.run("kv", "put", "-h")
