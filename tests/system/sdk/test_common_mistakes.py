"""Calls that users try before reading the manual either work or fail with a helpful message."""

import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.routes import Rules

pytestmark = pytest.mark.cluster


@pytest.fixture
def store(contract_cluster):
    port = int(contract_cluster.endpoints[0].rpartition(":")[2])
    with lastgood.sync.connect(("127.0.0.1", port)) as store:
        yield store


def test_single_value_is_accepted_in_place_of_a_list(store) -> None:
    room = store.space("tries-one", create=True)
    for given in (room, room.name):
        with store.guard(given, label="v2", deadline_s=30):
            room.write(0, b"good")
        assert len(store.snapshot_many(given, label="good").snapshots) == 1
    event = next(iter(store.events(space=room, types="snapshot.created", after=0)))
    assert event.space == room.name
    fork = store.space("tries-fork", create=True, fork="tries-one@good")
    assert fork.read() == b"good"
    room.write(0, b"now!")
    assert store.space("tries-now", create=True, fork=room.name).read() == b"now!"
    with pytest.raises(lastgood.Conflict, match="exists already; whether it began as that moment is not known"):
        store.space("tries-now", create=True, fork=f"{room.name}@0s ago")
    assert store.kv.put("tries/motd", "hello") and store.kv.get("tries/motd").value == b"hello"


def test_dict_is_accepted_as_a_policy(store) -> None:
    room = store.space("tries-policy", create=True, policy={"ring": 8})
    assert room.info().policy.ring == 8
    assert room.set_policy({"interval_s": 5}).policy == lastgood.PolicyState(ring=8, interval_s=5)
    for take in (room.set_policy, lambda policy: store.space("tries-none", create=True, policy=policy)):
        with pytest.raises(lastgood.BadRequest, match=r"unknown field `rings`.* known: dirty_ratio, .*ring, ttl_s"):
            take({"rings": 8})


def test_starting_a_route_version_is_idempotent(store) -> None:
    start = store.routes.start
    first = start("tries", "v1", url="http://10.0.0.1:80")
    assert start("tries", "v1", url="http://10.0.0.1:80") == first
    started = start("tries", "v2", 10, url="http://10.0.0.2:80")
    assert start("tries", "v1") == start("tries", "v2") == start("tries", "v2", 10) == started
    with pytest.raises(lastgood.Conflict, match="v2 is under way"):
        start("tries", "v2", 20)
    moved = start("tries", "v1", url="http://10.0.0.3:80").rules
    assert (moved.weights, moved.targets) == (
        started.rules.weights,
        {"v1": "http://10.0.0.3:80", "v2": "http://10.0.0.2:80"},
    )
    store.routes.promote("tries")
    assert store.release("tries", "v3", weights=100, every_s=0, url="http://10.0.0.4:80").state == "confirmed"


def test_restarted_instance_does_not_reactivate_its_version(store) -> None:
    """The instance may run the previous version, a rolled-back one, one whose release failed, or the next one."""
    room, start = store.space("tries-checked", create=True), store.routes.start
    room.save({"gold": 17})
    start("again", "v1")
    start("again", "v2", 50)
    assert store.routes.promote("again") == start("again", "v1")
    assert store.routes.rollback("again").rules.default == "v1"
    assert start("again", "v2").rules == Rules("v1")
    with pytest.raises(lastgood.UpdateRolledBack, match="the check returned False"):
        store.release("again", "v3", weights=[100], every_s=0, check=lambda: room.load()["gold"] > 17)
    for version in ("v3", "v4"):
        start("again", "v3")
        assert store.release("again", version, weights=[100], every_s=0).state == "confirmed"
        assert store.routes.rollback("again").rules.default == "v1"


@dataclass
class Game:
    score: int = 0
    lock: Any = field(default_factory=threading.Lock, compare=False)


def test_codec_accepts_a_single_excluded_field() -> None:
    made = lastgood.StructCodec(Game, version=1, exclude="Game.lock")
    assert made.unpack(made.pack(Game(7))) == Game(7)


@pytest.mark.parametrize(
    ("attempt", "words"),
    [
        (lambda store, room: room.write(0, "text"), "expected a bytes-like object, not a str"),
        (lambda store, room: room.tx((0, b"a")), r"pairs of an offset and bytes, as in \[\(0, b'gold=17'\)\]"),
        (lambda store, room: room.rollback(1.0), "1.0 is not a snapshot"),
        (lambda store, room: room.load(Game()), "pass the class Game"),
        (lambda store, room: store.routes.start("tries-words", 2.1), "must be a string such as 'v2', got 2.1"),
        (lambda store, room: store.routes.start("tries-words", "v1", "10%"), "a number from 0 to 100, got '10%'"),
        (lambda store, room: store.release("x", "v2", every_s=timedelta(1)), "every_s must be a number of seconds"),
        (lambda store, room: lastgood.connect(os.environ.get("NOT_SET")), "no endpoint given"),
        (lambda store, room: lastgood.connect("127.0.0.1", timeout_s="5"), "timeout_s must be a number of seconds"),
        (lambda store, room: lastgood.StructCodec(Game(), version=1), "pass the class Game"),
        (lambda store, room: lastgood.StructCodec(Game, version="1"), "a positive integer, got '1'"),
        (lambda store, room: lastgood.FixedCodec([("hp", "u2")], name="r", version=1), r"as in \{'hp': 'u2'\}"),
        (lambda store, room: lastgood.FixedCodec({"hp": int}, name="r", version=1), "is not a valid field type; use "),
    ],
)  # fmt: skip
def test_invalid_arguments_get_helpful_errors(store, attempt: Callable[..., Any], words: str) -> None:
    room = store.space("tries-words", create=True)
    room.put({"score": 1})
    with pytest.raises((TypeError, ValueError), match=words):
        attempt(store, room)


def test_host_rejects_a_room_name_in_place_of_a_handle(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text("def tick(state): pass")
    with pytest.raises(TypeError, match="'game-17' is a room name"):
        hotswap.Host(hotswap.load(tmp_path / "rules.py"), room="game-17")
