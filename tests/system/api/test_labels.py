"""Snapshot labels, update labels and their policies, through HTTP, the SDK and the CLI."""

import asyncio
from pathlib import Path

import pytest

import lastgood
from lastgood_server.chaos.aging import create_idle_rooms
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster


def test_imports_do_not_evict_labelled_snapshots(user: User, room: str, tmp_path: Path) -> None:
    space, state = f"{room}-world", tmp_path / "state"
    state.write_bytes(b"good state")
    user.run("space", "create", space, "--ring", 2)
    user.run("import", space, state)
    user.run("snapshot", "create", space, "--label", "good")
    for hour in range(4):
        state.write_text(f"hour {hour}")
        last = user.json("import", space, state)
    for _ in range(3):
        user.run("snapshot", "create", space)
    user.run("rollback", space, f"snapshot:{last['snapshot']}")
    user.run("rollback", space, "@good")
    assert user.run("read", space) == "good state"


def test_snapshot_of_very_many_spaces_names_the_label_that_it_displaces(user: User, contract_cluster) -> None:
    async def label_rooms() -> list[lastgood.Cut]:
        async with lastgood.connect(contract_cluster.endpoints, timeout_s=120) as store:
            await create_idle_rooms(store, "many-")
            return [await store.snapshot_many(prefix="many-", label=f"hour-{hour}") for hour in range(65)]

    cuts = asyncio.run(label_rooms())
    assert [bool(cut.notice) for cut in cuts] == [False] * 64 + [True]
    assert "(@hour-0)" in cuts[-1].notice and "--pin" in cuts[-1].notice
    assert "(@hour-1)" in user.invoke("snapshot", "create", "--prefix", "many-", "--label", "next").stderr


def test_evicted_label_is_reported_in_responses_errors_and_events(user: User, api: Client, room: str) -> None:
    changed = user.json("space", "set", room, "--labelled", 1, "--ttl-s", 9e6)
    assert (changed["policy"]["labelled"], changed["policy"]["ttl_s"], changed["policy"]["ring"]) == (1, 9e6, 16)
    user.run("snapshot", "create", room, "--label", "one")
    told = user.invoke("snapshot", "create", room, "--label", "two")
    assert "(@one)" in told.stderr and "--pin" in told.stderr
    assert "(@two)" in api.good("POST", f"/v1/spaces/{room}/snapshots", {"label": "three"})["notice"]
    assert "notice" not in api.good("POST", f"/v1/spaces/{room}/snapshots", {})
    missed = user.run("rollback", room, "@one", code=1)
    assert "not_found" in missed and "was displaced by newer ones at 20" in missed and "--pin" in missed
    events = api.good("GET", f"/v1/events?index=0&types=snapshot.expired&space={room}")
    assert ["--pin" in event["detail"] for event in events if event["cause"] == "labelled"] == [True] * len(events)
    assert user.json("space", "set", room, "--no-ttl")["policy"]["ttl_s"] is None
    user.run("space", "set", room, code=2)
    assert api.ask("PATCH", f"/v1/spaces/{room}", {"policy": {"labelled": 0}}).code == "bad_request"


def test_confirmed_update_can_be_rolled_back_by_its_label(user: User, api: Client, room: str) -> None:
    before = user.invoke("read", room).stdout_bytes
    opened = user.json("update", "open", room, "--label", "v9", "--deadline-s", 60)
    api.good("PUT", f"/v1/spaces/{room}/data?offset=0", b"a plugin's bytes")
    user.run("update", "confirm", room)
    listed = user.run("update", "list", room).splitlines()
    assert listed[0].split()[:5] == ["ID", "LABEL", "STATE", "SPACES", "OPENED"]
    assert listed[1].split()[:4] == [str(opened["id"]), "v9", "confirmed", room]
    assert api.ask("GET", f"/v1/spaces/{room}/snapshots/@v9").code == "not_found"
    assert "1 page would change" in user.run("rollback", room, "--update", "v9", "--dry-run")
    user.run("rollback", room, "--update", "v9")
    assert user.invoke("read", room).stdout_bytes == before
    for name in ("v9", opened["id"]):
        done = api.good("POST", f"/v1/spaces/{room}/rollback", {"update": name})
        assert done["snapshot"] == opened["snapshot"]
    with lastgood.sync.connect(user.endpoints) as store:
        assert store.space(room).rollback(update="v9").snapshot == opened["snapshot"]
        with pytest.raises(lastgood.NotFound, match="there is no update 'v8'"):
            store.space(room).rollback(update="v8")
        with pytest.raises(ValueError, match="exactly one rollback target"):
            store.space(room).rollback("good", update="v9")
    user.run("rollback", room, "@good", "--update", "v9", code=2)
    assert api.ask("POST", f"/v1/spaces/{room}/rollback", {"to": 1, "update": "v9"}).code == "bad_request"


def test_aborting_an_update_reverts_an_import(user: User, room: str, tmp_path: Path) -> None:
    space = f"{room}-made"
    for state in ("good", "bad"):
        (tmp_path / state).write_text(state)
    user.run("import", space, tmp_path / "good")
    user.run("update", "open", space, "--label", "v2", "--deadline-s", 60)
    user.run("import", space, tmp_path / "bad")
    assert user.run("read", space) == "bad"
    user.run("update", "abort", space)
    assert user.run("read", space) == "good"
    user.run("import", f"{space}-not", tmp_path / "missing", code=2)
    assert f"{space}-not" not in user.run("space", "list")


def test_rollback_without_a_prefix_warns_of_other_updates_with_the_label(user: User, room: str) -> None:
    for count, space in enumerate([f"{room}-1", f"{room}-2"]):
        user.run("space", "create", space)
        for _ in range(2):
            user.run("update", "open", space, "--label", room, "--deadline-s", 600)
            user.run("update", "confirm", space)
        assert user.invoke("rollback", "--update", room).stderr.count("--prefix") == count
