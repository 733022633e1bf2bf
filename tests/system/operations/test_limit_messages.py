"""Commands name the limit or the setting that applies."""

import pytest

import lastgood
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_status_reports_a_full_key_store_instead_of_full_disks(running, tmp_path):
    user = User(running, tmp_path)
    with lastgood.sync.connect(running.endpoints, timeout_s=60) as store:
        for number in range(127):
            store.kv.put(f"full/{number}", bytes(512 << 10))
        with pytest.raises(lastgood.StorageFull):
            store.kv.put("full/last", bytes(512 << 10))
        output = user.invoke("status").output
        assert "refused within five minutes: the key-value store is full" in output
        assert "99% full (the limits are 100,000 keys and 64 MiB)" in output
        assert "free disk space" not in output
        store.kv.delete("full/", recurse=True)
        assert "disks or the key-value store were full" in user.invoke("status").output


def test_integer_too_long_for_json_is_explained_and_can_be_rolled_back(running, tmp_path):
    user, state = User(running, tmp_path), {"key": 10**4300, "gold": -1}
    with lastgood.sync.connect(running.endpoints) as store:
        room = store.space("digits-1", create=True)
        room.save({"key": 1, "gold": 5})
        room.save(state)
        assert room.load() == state
        assert "more than 4,300 digits" in user.invoke("state", "show", room.name).output
        assert room.name in user.run("changed", "--prefix", "digits-", "--since", "1m ago")
        user.run("rollback", "--prefix", "digits-", "--where", "gold < 0")
        assert room.load() == {"key": 1, "gold": 5}


def test_setting_a_ttl_says_that_existing_snapshots_are_not_affected(running, tmp_path):
    user, notice = User(running, tmp_path), "Existing snapshots are not affected"
    user.run("space", "create", "ttl")
    user.run("snapshot", "create", "ttl")
    assert notice in user.run("space", "set", "ttl", "--ttl", "1h")
    assert [snapshot["expires"] for snapshot in user.json("snapshot", "list", "ttl")] == [None]
    assert f"Future snapshots will not expire. {notice}" in user.run("space", "set", "ttl", "--no-ttl")
    assert "--no-ttl" in user.invoke("space", "set", "ttl", "--ttl", "0").output
    assert notice not in user.run("space", "set", "ttl", "--ring", "5")
