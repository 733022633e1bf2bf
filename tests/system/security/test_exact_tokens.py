"""A token for one space and one key permits all work on these, and no access to longer names."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

import lastgood
import lastgood.sync
from lastgood.api.requests import TakeOver
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.localfiles import write_atomically
from lastgood_server.tools.probe import fetch
from tests.system.users import User
from tests.waiting import PATIENT, until

pytestmark = pytest.mark.cluster
NEW_TOKEN = "token", "new", "--role", "write", "--name", "shop"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("exact")
    with LocalCluster.create(directory / "c", nodes=1, secure=True, settings=PATIENT).up() as cluster:
        limits = "--spaces", "shop,shop.db,map", "--keys", "shop-1", "--out", cluster.folder / "shop.token"
        line = User(cluster, directory).run(*NEW_TOKEN, *limits)
        table = cluster.folder / "tokens"
        write_atomically(table, table.read_text() + line, mode=0o600)
        until(lambda: http_status(cluster, "/v1/token") == 200)
        yield cluster


def http_status(cluster, path):
    trust = replace(cluster.trust(), token=(cluster.folder / "shop.token").read_text().strip())
    return fetch(cluster.endpoints[0], path, trust=trust, timeout_s=60).status


def connect(cluster, token):
    return lastgood.sync.connect(cluster.endpoints, cafile=cluster.trust().cafile, token=token)


@pytest.fixture
def admin(cluster):
    with connect(cluster, cluster.trust().token) as store:
        for name in ("shop", "shop2", "map"):
            store.put(name, {"gold": 1})
        for key in ("shop-1", "shop-12/secret"):
            store.kv.put(key, "1")
        yield store


@pytest.fixture
def shop(cluster):
    with connect(cluster, cluster.folder / "shop.token") as store:
        yield store


@pytest.fixture
def user(cluster, tmp_path):
    token_file = str(cluster.folder / "shop.token")
    return User(cluster, tmp_path, LASTGOOD_TOKEN_FILE=token_file, LASTGOOD_CACERT=cluster.trust().cafile)


@pytest.mark.parametrize(
    ("options", "limits"),
    [
        ("--spaces a-,b --spaces c. --keys d/,e", "spaces=a-,c. keys=d/ exact-spaces=b exact-keys=e"),
        ("--spaces shop.db --keys shop-1 --open-ended", "spaces=shop.db keys=shop-1"),
        ("--keys fleet", "exact-keys=fleet"),
    ],
)
def test_value_that_ends_in_a_letter_or_digit_is_an_exact_name(user, options, limits):
    assert user.json(*NEW_TOKEN, *options.split())["line"].endswith(f" shop {limits}")


def test_longer_names_are_refused_in_every_interface(cluster, admin, shop, user):
    for command, call, path in [
        ("get shop2", lambda: shop.get("shop2"), "/v1/spaces/shop2/state"),
        ("list --prefix shop", lambda: [*shop.states("shop")], "/v1/states?prefix=shop"),
        ("kv get shop-12/secret", lambda: shop.kv.get("shop-12/secret"), "/v1/kv/shop-12/secret"),
        ("kv list shop-1", lambda: shop.kv.list("shop-1"), "/v1/kv/shop-1?recurse"),
        ("kv delete shop-1 --recurse", lambda: shop.kv.delete("shop-1", recurse=True), "/v1/kv/shop-1?keys"),
    ]:
        assert "exact-spaces=shop,shop.db,map exact-keys=shop-1" in user.run(*command.split(), code=1), command
        with pytest.raises(lastgood.Forbidden):
            call()
        assert http_status(cluster, path) == 403
    assert admin.kv.get("shop-12/secret").value == b"1"


def test_own_key_can_be_read_written_and_rolled_back(cluster, admin, shop, user):
    index = shop.kv.get("shop-1").modify_index
    user.run("kv", "put", "shop-1", "2")
    assert http_status(cluster, "/v1/keys/history?prefix=shop-1&only=key") == 200
    user.run("kv", "rollback", "shop-1", "--to", index)
    assert shop.kv.get("shop-1").value == b"1" and http_status(cluster, "/v1/kv/shop-1") == 200


def test_own_key_can_be_listed_and_watched(admin, shop, user):
    for command in ("list", "history"):
        assert "--exact" in user.run("kv", command, "shop-1", code=1)
        output = user.run("kv", command, "shop-1", "--exact")
        assert "shop-1" in output and "shop-12" not in output
    assert {change.key for change in admin.kv.history("shop-1", exact=True)} == {"shop-1"}
    index = shop.kv.list("shop-1", exact=True).index
    admin.kv.put("shop-1", "2")
    assert [entry.value for entry in shop.kv.list("shop-1", index, exact=True).entries] == [b"2"]


def test_own_space_can_be_saved_rolled_back_and_exported(admin, shop, user):
    user.run("snapshot", "create", "shop", "--label", "good")
    for selection in (["--to", "good"], ["--where", "gold < 0", "--only", "gold"]):
        shop.put("shop", {"gold": -1})
        undo = user.json("rollback", "shop", *selection).get("undo")
        assert shop.get("shop") == {"gold": 1}
    user.run("rollback", undo)
    assert shop.get("shop") == {"gold": -1}
    user.run("log", "shop", "gold")
    user.run("space", "create", "shop.db")
    user.run("sql", "shop.db", "create table items(name)")
    user.run("export", "shop.db", "copy.db")
    user.run("import", "shop.db", "copy.db")


def test_guard_of_the_own_space_is_visible_and_ends_with_a_takeover(cluster, admin, shop):
    async def take_over_as_another_process():
        token = cluster.folder / "shop.token"
        async with lastgood.connect(cluster.endpoints, cafile=cluster.trust().cafile, token=token) as store:
            await store.ask(TakeOver(space="map"))  # `Space.take_over` would spare the guards of this process

    admin.space("map").take_over()
    guard = partial(admin.guard, deadline_s=600, holder_s=60)
    with guard(["shop2"], label="foreign"), pytest.raises(lastgood.UpdateRolledBack), guard(["map"], label="own"):
        assert [update.label for update in shop.updates()] == ["own"]
        asyncio.run(take_over_as_another_process())
