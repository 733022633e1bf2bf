"""`lastgood send` and `lastgood receive` on real nodes, including node failures, broken pipes and killed clients."""

import asyncio
import contextlib
import fcntl
import json
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.system.filling import MIB, PAGE, fill
from tests.system.users import User
from tests.unit.tools.streams.sample_streams import frames, head

pytestmark = pytest.mark.cluster
NODES = 3


@pytest.fixture
def user(running: LocalCluster, tmp_path: Path) -> User:
    return User(running, tmp_path)


def ended(user: User, peer: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Rows of streams to or from there by purpose and state. A client that went over to another node in between, as
    on a busy machine, leaves one behind that says no more."""
    found = [row for row in json.loads(user.run("transfers", "--json")) if row["peer"] == peer]
    return {(row["purpose"], row["state"]): row for row in found if row["state"] in ("done", "failed")}


def test_streams_are_listed_as_transfers_with_their_exact_size(user: User) -> None:
    fill(user.endpoints, "seen", 3)
    sent = user.json("send", "seen@two", "seen.lgs")
    user.run("receive", "seen.lgs", "--space", "seen-2")
    nbytes = (user.folder / "seen.lgs").stat().st_size
    rows = ended(user, "seen.lgs")
    for purpose, direction in (("send", "out"), ("receive", "in")):
        row = rows[purpose, "done"]
        assert row["id"].startswith(sent["stream"])
        assert (row["direction"], row["reason"]) == (direction, None)
        assert row["wire_bytes"] == nbytes == sent["bytes"]
        assert row["done_bytes"] == row["total_bytes"] == sent["pages"] * PAGE
    assert rows["send", "done"]["codec"] == "lz4"
    # What is refused has failed, and says why.
    (user.folder / "bad.lgs").write_bytes((user.folder / "seen.lgs").read_bytes()[:-20])
    said = user.json("receive", "bad.lgs", "--space", "seen-3", code=1)["error"]
    user.run("receive", "--abort", said["token"])
    failed = ended(user, "bad.lgs")["receive", "failed"]
    assert failed["reason"] and failed["wire_bytes"] == nbytes - 20
    user.run("send", "seen@one", "--to", user.endpoints[0], "--to-space", "seen-4")
    row = ended(user, user.endpoints[0])["send", "done"]
    assert row["wire_bytes"] == row["done_bytes"] == row["total_bytes"] > MIB


def test_send_can_select_an_earlier_moment(user: User) -> None:
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space("then", create=True)
        room.save({"gold": 17})
        time.sleep(0.05)
        then = datetime.now(UTC).isoformat()
        time.sleep(0.05)
        room.save({"gold": -1})
        sent = user.json("send", f"then@{then}", "then.lgs")
        assert sent["snapshot"] is None
        assert user.json("send", f"then@{then}", "then.lgs") == sent, "the same stream, which can be continued"
        user.run("receive", "then.lgs", "--space", "then-b")
        assert user.run("send", "then@lvc:1", "--to", user.endpoints[0], "--to-space", "then-c").startswith("sent ")
        for name in ("then-b", "then-c"):
            assert store.space(name).load() == {"gold": 17}
        assert [space.name for space in store.spaces(".")] == []


def test_full_and_incremental_streams_reproduce_the_space(user: User) -> None:
    content = fill(user.endpoints, "a", 3)
    user.run("send", "a@one", "one.lgs")
    sent = user.json("send", "a@two", "--from", "@one", "two.lgs")
    assert sent["pages"] <= 5
    assert (user.folder / "two.lgs").stat().st_size < 8 * PAGE
    assert not list(user.folder.glob("*.part"))

    refused = user.json("receive", "two.lgs", "--space", "b", code=0)  # its base is found in the space it came from
    assert refused["space"] == "b"
    user.run("space", "delete", "b")
    user.run("receive", "one.lgs", "--space", "b")
    user.run("receive", "two.lgs", "--space", "b")
    user.run("export", "b", "out")
    assert (user.folder / "out").read_bytes() == content
    assert user.json("snapshot", "list", "b")[0]["label"] == "two"
    again = user.json("receive", "two.lgs", "--space", "b")
    assert again["root"] == user.root("a")


def test_incremental_stream_without_its_base_reports_the_required_root(user: User) -> None:
    fill(user.endpoints, "c", 1, seed=2)
    user.run("send", "c@two", "--from", "@one", "two.lgs")
    root = user.json("snapshot", "show", "c", "@one")["root"]
    user.run("space", "delete", "c")
    said = user.json("receive", "two.lgs", code=1)["error"]
    assert said["code"] == "no_base"
    assert root in said["detail"]
    assert "c" not in user.names()


def test_diverged_space_is_replaced_only_on_request(user: User) -> None:
    fill(user.endpoints, "d", 1, seed=3)
    user.run("send", "d@one", "one.lgs")
    before = user.root("d")
    assert user.json("receive", "one.lgs", code=1)["error"]["code"] == "would_replace"
    assert user.root("d") == before
    _, undo = user.run("receive", "one.lgs", "--replace").strip().split("; undo it: lastgood ")
    told = next(line for line in user.run("history").splitlines() if "d was replaced;" in line)
    assert told.endswith(f"; received d@1; undo: lastgood {undo}")
    assert user.root("d") == user.json("snapshot", "show", "d", "@one")["root"] != before
    user.run(*undo.split())
    assert user.root("d") == before


def test_stream_may_not_reuse_the_name_of_a_space_deleted_during_an_update(user: User) -> None:
    fill(user.endpoints, "tried", 1, seed=3)
    user.run("send", "tried@one", "one.lgs")
    update = user.json("update", "open", "tried", "--label", "v2", "--deadline", "5m")["id"]
    before = user.root("tried")
    assert f"and so does update {update} unless it is confirmed" in user.run("space", "delete", "tried")
    assert user.json("space", "list", "--deleted")[0]["held_by"] == update
    assert user.json("receive", "one.lgs", code=1)["error"]["code"] == "update_in_progress"
    assert user.json("update", "abort", "tried")["notice"].endswith("came back: 1")
    assert user.root("tried") == before


def test_rejected_receive_stores_no_data_and_takes_no_snapshot(user: User) -> None:
    fill(user.endpoints, "k", 1, seed=3)
    user.run("send", "k@one", "one.lgs")
    before, pending = user.json("snapshot", "list", "k"), user.json("receive", "--pending")
    assert user.json("receive", "one.lgs", code=1)["error"]["code"] == "would_replace"
    assert (user.json("snapshot", "list", "k"), user.json("receive", "--pending")) == (before, pending)
    user.run("receive", "one.lgs", "--replace")


async def test_reported_snapshot_matches_the_stream_despite_concurrent_writes(user: User) -> None:
    await asyncio.to_thread(fill, user.endpoints, "w", 1, seed=3)
    await asyncio.to_thread(user.run, "send", "w@one", "one.lgs")
    async with lastgood.connect(user.endpoints) as store:
        room = await store.space("w2", create=True, page_size=PAGE)
        written = asyncio.Event()

        async def write() -> None:
            while True:
                with contextlib.suppress(lastgood.StaleEpoch):
                    await room.write(0, b"next")
                    written.set()
                    continue
                await room.resync()

        writer = asyncio.ensure_future(write())
        for _ in range(3):
            await written.wait()
            done = await asyncio.to_thread(user.json, "receive", "one.lgs", "--space", "w2", "--replace")
            kept = await (await store.space("w2")).get_snapshot(done["snapshot"])
            assert (kept.root, kept.label) == (done["root"], "one")
            assert kept.root == (await (await store.space("w")).get_snapshot("@one")).root
        writer.cancel()


def test_corrupt_or_truncated_stream_creates_no_visible_space(user: User) -> None:
    fill(user.endpoints, "e", 2, seed=4)
    user.run("send", "e@one", "one.lgs", "--codec", "zstd")
    whole = (user.folder / "one.lgs").read_bytes()
    (user.folder / "cut.lgs").write_bytes(whole[: len(whole) * 2 // 3])
    said = user.json("receive", "cut.lgs", "--space", "e2", code=1)["error"]
    assert (said["code"], said["token"][:5]) == ("interrupted", "lgs1-")
    bad = bytearray(whole)
    bad[len(bad) // 2] ^= 1
    (user.folder / "bad.lgs").write_bytes(bad)
    assert "digest" in user.json("receive", "bad.lgs", "--space", "e2", code=1)["error"]["detail"]
    assert "e2" not in user.names()
    assert [one["token"][:37] for one in user.json("receive", "--pending")] == [said["token"][:37]]
    user.run("receive", "one.lgs", "--space", "e2")
    assert user.json("receive", "--pending") == []
    assert user.root("e2") == user.json("snapshot", "show", "e", "@one")["root"]


def test_stream_with_a_wrong_root_hash_is_discarded(user: User) -> None:
    """Every frame is intact, but the content is not the snapshot that the header declares."""
    (user.folder / "liar.lgs").write_bytes(b"".join(frames(head(3))))
    said = user.json("receive", "liar.lgs", "--space", "liar", code=1)["error"]
    assert (said["code"], "11" * 16 in said["detail"]) == ("wrong_root", True)
    assert "liar" not in user.names()
    assert user.json("receive", "--pending") == []


def test_killed_receive_resumes_with_its_token(user: User, running: LocalCluster) -> None:
    fill(user.endpoints, "f", 8, seed=5)
    user.run("send", "f@one", "one.lgs", "--codec", "raw")
    whole = (user.folder / "one.lgs").read_bytes()
    receiver = user.start("receive", "-", "--space", "g", stdin=subprocess.PIPE)
    assert receiver.stdin is not None
    receiver.stdin.write(whole[: len(whole) * 3 // 4])
    receiver.stdin.flush()
    deadline = time.monotonic() + 60
    while not (pending := user.json("receive", "--pending")) or pending[0]["frames"] == 0:
        assert time.monotonic() < deadline, pending
    receiver.kill()
    receiver.communicate()
    assert "g" not in user.names()

    running.kill(running.ids[0])  # and the rest comes while a node is away
    try:
        token = user.json("receive", "--pending")[0]["token"]
        sender = user.start("send", "f@one", "-", "--resume", token)
        receiver = user.start("receive", "-", "--space", "g", stdin=sender.stdout)
        out, err = receiver.communicate(timeout=60)
        assert (receiver.returncode, b"received g@" in out) == (0, True), err
        sender.communicate(timeout=60)
        assert sender.returncode == 0
        assert user.root("g") == user.json("snapshot", "show", "f", "@one")["root"]
    finally:
        running.start()
        running.wait_ready()
    assert user.json("receive", "--pending") == []
    assert user.run("send", "f@two", "-", "--resume", token, code=2)


def test_killed_send_resumes_its_partial_file(user: User) -> None:
    """A kill can truncate the file at any byte."""
    fill(user.endpoints, "h", 8, seed=6)
    done = user.json("send", "h@one", "one.lgs")
    whole = (user.folder / "one.lgs").read_bytes()
    unfinished = user.folder / "one.lgs.part"
    assert not unfinished.exists()
    for stop, there in ((0, 0), (10, 0), (100, 0), (len(whole) // 2, 1), (len(whole) - 1, 4), (len(whole), 4)):
        unfinished.write_bytes(whole[:stop])
        (user.folder / "one.lgs").unlink()
        assert user.json("send", "h@one", "one.lgs")["there_before"] == there
        assert (user.folder / "one.lgs").read_bytes() == whole
    user.run("receive", "one.lgs", "--space", "h2")
    assert user.root("h2") == done["root"]
    unfinished.write_bytes(b"somebody else's")
    assert user.json("send", "h@one", "one.lgs", code=1)["error"]["code"] == "other_stream"


def test_second_sender_to_the_same_file_is_rejected(user: User) -> None:
    fill(user.endpoints, "k", 2, seed=9)
    done = user.json("send", "k@one", "one.lgs")
    whole = (user.folder / "one.lgs").read_bytes()
    unfinished = user.folder / "one.lgs.part"
    unfinished.write_bytes(whole[:-1])
    with open(unfinished, "rb") as first:
        fcntl.flock(first, fcntl.LOCK_EX)
        said = user.json("send", "k@one", "one.lgs", "--codec", "zstd", code=1)["error"]
        assert said == {"detail": "one.lgs.part is being written by another send", "code": "other_stream"}
        assert unfinished.read_bytes() == whole[:-1]
    assert user.json("send", "k@one", "one.lgs")["there_before"] > 0
    user.run("receive", "one.lgs", "--space", "k2")
    assert user.root("k2") == done["root"]


@pytest.mark.slow
def test_send_survives_deletion_of_its_source_and_abandoned_copies_expire(user: User) -> None:
    mib = 16  # more than what waits in the pipe and in the sender
    fill(user.endpoints, "j", mib, seed=8)
    user.run("send", "j@one", "one.lgs", "--codec", "raw")
    whole = (user.folder / "one.lgs").read_bytes()
    killed, sender = (user.start("send", "j@one", "-", "--codec", "raw") for _ in range(2))
    assert killed.stdout is not None and sender.stdout is not None
    assert killed.stdout.read(MIB) == whole[:MIB]
    killed.kill()
    killed.communicate()
    begun = sender.stdout.read(MIB)
    user.run("snapshot", "delete", "j", "@one")
    user.run("space", "delete", "j")
    assert begun + sender.stdout.read() == whole
    _, err = sender.communicate(timeout=60)
    assert sender.returncode == 0, err
    # What the killed one held is in a space that ends by itself.
    (left,) = asyncio.run(hidden(user.endpoints))
    (held,) = left
    assert held.expires is not None
    lasts = datetime.fromisoformat(held.expires) - datetime.fromisoformat(held.created)
    assert lasts <= timedelta(days=1)


async def hidden(endpoints: list[str]) -> list[list[lastgood.Snapshot]]:
    """Snapshots of each space that no list shows."""
    async with lastgood.connect(endpoints) as store:
        names = [info.name async for info in store.spaces(".receive-")]
        return [[one async for one in (await store.space(name)).snapshots()] for name in names]


def test_send_copies_directly_to_another_cluster(user: User, started, tmp_path: Path) -> None:
    fill(user.endpoints, "i", 2, seed=7, page_size=4096)
    other = User(started(), tmp_path)
    there = ("--to", ",".join(other.endpoints))
    user.run("send", "i@one", *there)
    assert user.json("send", "i@two", "--from", "@one", *there)["pages"] < 30
    assert other.root("i") == user.root("i")
