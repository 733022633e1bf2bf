"""An undo that cannot restore a space restores the others, reports that space, and exits with status 1."""

import shlex

import pytest

from lastgood_server.tools.local import LocalCluster
from tests.system.users import User

pytestmark = pytest.mark.cluster


def save(api, name, gold):
    api.good("PUT", f"/v1/spaces/{name}/state?create=true", {"gold": gold})


def test_undo_reports_a_space_that_was_removed_permanently(user, api):
    save(api, "match-old", 1)
    user.run("snapshot", "create", "--prefix", "match-", "--label", "good")
    for name in ("match-kept", "match-lost"):
        save(api, name, 2)
    preview = user.invoke("rollback", "--prefix", "match-", "--to", "good", "--dry-run")
    assert "occupy 8.0 KiB" in preview.stderr
    undo = user.json("rollback", "--prefix", "match-", "--to", "good")["undo"]
    user.run("space", "restore", "match-lost")
    api.good("DELETE", "/v1/fleet/copies/match-lost")  # removes it as a purge would

    result = user.invoke("rollback", undo)

    assert result.exit_code == 1 and "removed permanently: match-lost." in result.stderr
    assert api.good("GET", "/v1/spaces/match-kept/state") == {"gold": 2}


@pytest.mark.parametrize("options", [(), ("--only", "gold")], ids=["label alone", "with the path"])
def test_undo_of_a_field_reports_a_space_that_was_deleted_since(user, api, options):
    prefix = f"players{len(options)}-"
    for name in ("kept", "deleted"):
        for gold in (5, -1):
            save(api, prefix + name, gold)
    undo = user.json("rollback", "--prefix", prefix, "--where", "gold < 0", "--only", "gold")["undo"]
    api.good("DELETE", f"/v1/spaces/{prefix}deleted")

    assert f"{prefix}deleted" in user.run("rollback", undo, *options, code=1)
    assert api.good("GET", f"/v1/spaces/{prefix}kept/state") == {"gold": -1}


@pytest.mark.slow
def test_undo_without_the_history_of_its_rollback_prints_a_preview_of_the_whole_field(tmp_path):
    settings = {"archive_bytes": 0, "undo_records_max": 2}
    with LocalCluster.create(tmp_path / "cluster", nodes=1, settings=settings).up() as cluster:
        user = User(cluster, tmp_path)

        def put(ann, bob):
            user.run("put", "room-1", f'{{"gold": {{"ann": {ann}, "bob": {bob}}}}}')

        put(10, 20)
        put(-5, 20)
        undo = user.json("rollback", "--prefix", "room-", "--where", "gold/* < 0", "--only", "gold/*")["undo"]
        for bob in (100, 200, 270):
            put(10, bob)

        for space in ((), ("room-1",)):
            printed = user.run("rollback", *space, undo, "--only", "gold/*", code=1)
            assert "not rolled back: room-1" in printed and "also discards the later changes" in printed
        preview = printed.partition("preview it: lastgood ")[2].splitlines()[0]
        assert "gold/bob: 270 → 20" in user.run(*shlex.split(preview))
        assert user.json("get", "room-1") == {"gold": {"ann": 10, "bob": 270}}
