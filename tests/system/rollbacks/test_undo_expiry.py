"""An operator undoes a TTL that was too short, and repairs spaces of which some have expired."""

import json
import re
import shlex
from datetime import UTC, datetime, timedelta
from itertools import count
from urllib.request import Request, urlopen

import pytest

import lastgood
import lastgood.sync
from lastgood.client.deleting import retention
from tests.system.users import User
from tests.waiting import until

pytestmark = pytest.mark.cluster
JSON_HEADERS = {"Content-Type": "application/json"}
PREFIXES = (f"cart{number}:" for number in count(1))


@pytest.fixture
def prefix():
    return next(PREFIXES)


@pytest.fixture
def store(running):
    with lastgood.sync.connect(running.endpoints) as store:
        yield store


def expire_now(store, *names):
    for name in names:
        store.expire(name, 0.001)
    until(lambda: all(store.get(name, default=None) is None for name in names))


def hours_left(store, name):
    expires = store.space(name).info().expires
    return expires and round((datetime.fromisoformat(expires) - datetime.now(UTC)) / timedelta(hours=1))


@pytest.mark.parametrize("command", ["rollback --to good", "changed"])
def test_printed_commands_correct_the_ttl(running, tmp_path, store, prefix, command):
    user = User(running, tmp_path)
    for name in ("live", "expired", "reused", "checked-out"):
        store.put(prefix + name, {"items": 1}, ttl="1h")
    store.snapshot_many(prefix=prefix, label="good")
    expire_now(store, f"{prefix}expired", f"{prefix}checked-out")
    store.put(f"{prefix}checked-out", {"items": 2}, ttl="1h")
    store.delete(f"{prefix}checked-out")

    report = user.run(*command.split(), "--prefix", prefix)
    set_ttl, restore = (shlex.split(line) for line in re.findall(r"`lastgood ((?:expire|space) .*?)`", report))
    user.run(*set_ttl)
    assert hours_left(store, f"{prefix}live") == 1
    user.run(*(word for word in set_ttl if word != "--dry-run"))
    assert user.json(*restore)["restored"] == [f"{prefix}expired"]
    assert [hours_left(store, prefix + name) for name in ("live", "expired")] == [24, 24]

    expire_now(store, f"{prefix}reused")
    store.put(f"{prefix}reused", {"items": 3}, ttl="1h")
    assert "a new space has that name" in user.run(*restore, code=1)
    assert (store.get(f"{prefix}reused"), hours_left(store, f"{prefix}reused")) == ({"items": 3}, 1)
    deletions = user.json("space", "restore", "--prefix", prefix, "--since", "1h ago", "--dry-run")
    assert deletions["restored"] == [f"{prefix}checked-out"]


def test_restore_sets_keeps_or_removes_the_deadline(store, prefix):
    name = f"{prefix}1"
    store.put(name, {"items": 1}, ttl="1h")
    expire_now(store, name)
    assert [space.name for space in store.deleted_spaces(prefix, expired=True)] == [name]
    assert not [*store.deleted_spaces(prefix, expired=False)]
    for options, hours in [({"ttl": timedelta(hours=5)}, 5), ({}, 5), ({"ttl": None}, None), ({"ttl": 7_200}, 2)]:
        store.restore_space(name, **options)
        assert hours_left(store, name) == hours
        store.delete(name)
    (space,) = store.deleted_spaces(prefix, expired=False)
    assert (space.expired, space.overdue, bool(space.expires)) == (False, False, True)


def test_repair_and_its_undo_ignore_expired_spaces(running, store, prefix):
    names = [prefix + name for name in ("expired", "live", "reused")]
    for name in names:
        store.put(name, {"gold": 17}, ttl="1h")
    store.snapshot_many(prefix=prefix, label="good")
    for name in names:
        store.put(name, {"gold": -1}, ttl="1h")
    expire_now(store, names[0], names[2])
    store.put(names[2], {"gold": -2}, ttl="1h")

    def fix(case):
        return {"gold": 0}

    repair_name = prefix.rstrip(":")
    assert store.repair(repair_name, fix, names=names, since="@good", dry_run=True).left == {}
    report = store.repair(repair_name, fix, prefix=prefix, since="@good")
    assert (report.changed, report.left, report.warnings) == (names[1:], {}, [])
    assert hours_left(store, names[1]) == 1

    expire_now(store, *names[1:])
    store.put(names[2], {"gold": 5}, ttl="1h")
    undo = Request(f"{running.endpoints[0]}/v1/repairs/{repair_name}/undo", b'{"dry_run": true}', JSON_HEADERS)
    with urlopen(undo) as response:
        assert json.load(response)["left"] == {}
    assert store.undo_repair(repair_name).left == {}


def test_bulk_deletion_needs_force_only_if_spaces_that_are_not_overdue_fill_the_retention(store, prefix, monkeypatch):
    retained_count = sum(not space.overdue for space in store.deleted_spaces())
    monkeypatch.setattr(retention, "RESTORABLE_SPACES_MAX", retained_count + 1)
    store.put(f"{prefix}cart", {}, ttl="1m")
    for name in ("guild", "session"):
        store.put(prefix + name, {})
    expire_now(store, f"{prefix}session")
    preview = store.delete_many(prefix=f"{prefix}cart", dry_run=True)
    assert (preview.evicted, preview.needs_force) == (0, None)

    store.delete(f"{prefix}guild")
    with pytest.raises(lastgood.TooLarge, match="would purge 1 that have a deadline"):
        store.delete_many(prefix=f"{prefix}cart")


def test_expired_space_is_restored_after_a_rollback_has_deleted_its_successor(running, tmp_path, store, prefix):
    user, name = User(running, tmp_path), f"{prefix}1"
    store.put(name, {"items": 1})
    store.snapshot_many(prefix=prefix, label="good")
    expire_now(store, name)
    store.put(name, {})
    report = user.run("rollback", "--to", "good", "--prefix", prefix)
    user.run(*shlex.split(re.search(r"`lastgood (space restore --expired .*?)`", report)[1]))
    assert store.get(name) == {"items": 1}


def abort_output(user, prefix, names, deploy):
    """Runs `deploy` during an update of the names, or else of the prefix, and aborts the update."""
    update = user.json("update", "open", *(names or ["--prefix", prefix]), "--label", "v2", "--deadline", "5m")
    deploy()
    return user.run("update", "abort", update["id"]), user.run("update", "show", update["id"])


@pytest.mark.parametrize("lists_spaces", [False, True])
def test_abort_prints_the_commands_that_recover_an_expired_space(running, tmp_path, store, prefix, lists_spaces):
    user, names = User(running, tmp_path), [f"{prefix}1", f"{prefix}2"]
    for name in names:
        store.put(name, {"gold": 17}, ttl="1h")

    def deploy():
        store.put(names[0], {"gold": -1}, ttl="1h")
        expire_now(store, names[0])

    outputs = abort_output(user, prefix, names if lists_spaces else None, deploy)
    commands, shown_commands = (re.findall(r"`lastgood ((?:space|rollback) .*?)`", text) for text in outputs)
    assert commands == shown_commands
    for command in commands:
        user.run(*shlex.split(command.replace("NAME", names[0]).removesuffix(" --dry-run")))
    assert store.get(names[0]) == {"gold": 17}


@pytest.mark.parametrize("lists_spaces", [False, True])
def test_printed_undo_of_an_abort_returns_the_deadlines_too(running, tmp_path, store, prefix, lists_spaces):
    user, names = User(running, tmp_path), [f"{prefix}1", f"{prefix}2"]
    store.put(names[0], "old document")
    store.put(names[1], "old session", ttl="1h")

    def deploy():
        for name, ttl in zip(names, ["2h", None], strict=True):
            store.delete(name)
            store.put(name, "new", ttl=ttl)

    output, _ = abort_output(user, prefix, names if lists_spaces else None, deploy)
    assert [hours_left(store, name) for name in names] == [None, 1]
    for command in re.search(r"undo it: (.*)", output)[1].split("; "):
        user.run(*shlex.split(command)[1:])
    assert [(store.get(name), hours_left(store, name)) for name in names] == [("new", 2), ("new", None)]
