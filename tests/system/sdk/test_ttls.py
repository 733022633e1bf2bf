"""TTLs in every client: on one cluster, on a fleet, within a guard, and with nodes that do not support them."""

import asyncio
import json
import os
import subprocess
import time
from contextlib import AsyncExitStack
from datetime import datetime, timedelta
from functools import partial
from urllib.request import Request, urlopen

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood_server.node.log.levels import SPACE_DEADLINES
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.system.client_programs import DRIVERS, GO, JAVASCRIPT, build

pytestmark = pytest.mark.cluster
slow = partial(pytest.param, marks=pytest.mark.slow)
each_client = pytest.mark.parametrize("call", ["python", slow("go"), slow("javascript")], indirect=True)
CALLS_WITH_TTL = "put", "add", "get", "expire", "change"


def command(urls: list[str], *words: str):
    return CliRunner().invoke(cli, words, env={"LASTGOOD_ENDPOINTS": ",".join(urls)})


def hours_left(store: lastgood.sync.Store, name: str) -> int | None:
    expires = store.space_info(name).expires
    return expires and round((datetime.fromisoformat(expires).timestamp() - time.time()) / 3600)


def count_up(state):
    state["count"] += 1


@pytest.fixture(params=["cluster", slow("fleet")])
def urls(request, running):
    return running.endpoints if request.param == "cluster" else request.getfixturevalue("fleet_urls")


@pytest.fixture(scope="module", params=["released", "low level"])
def old_urls(request, tmp_path_factory):
    environ = environ_of(LAST) if request.param == "released" else {}
    environ = environ | {"LASTGOOD_LEVEL_MAX": str(SPACE_DEADLINES - 1)}
    with LocalCluster.create(tmp_path_factory.mktemp("old") / "c", nodes=1, env=environ).up() as cluster:
        yield cluster.endpoints


@pytest.fixture
def name() -> str:
    return f"session-{os.urandom(6).hex()}"


def call_python(store, call, name, state=None, inner=None, abortUrl=None, **ttl):
    match call:
        case "put" | "add":
            return store.put(name, state, if_absent=call == "add", **ttl)
        case "get" | "expire":
            return getattr(store, call)(name, **ttl)
        case "change":
            return store.change(name, count_up, default={"count": 0}, create=True, **ttl)
        case "duration":
            return store.put(name, {}, ttl=timedelta(hours=1))
        case "listed":
            return [bool(row.expires) for row in store.states(name)]
    with store.guard([name], label="v2", deadline_s=60, holder_s=30):
        if abortUrl:
            urlopen(Request(abortUrl, method="POST")).close()
        return call_python(store, **inner)


@pytest.fixture(scope="module")
def call(request, tmp_path_factory):
    """Returns a function that makes a call with one of the clients, and returns its result or error code."""
    if request.param != "python":
        client = {"go": GO, "javascript": JAVASCRIPT}[request.param]
        program = build(client, (DRIVERS / f"expiry{client.suffix}").read_text(), tmp_path_factory.mktemp("expiry"))

    def make_call(urls, call, name, **fields):
        if request.param == "python":
            with lastgood.sync.connect(urls) as store:
                try:
                    return call_python(store, call, name, **fields)
                except (lastgood.LastgoodError, TypeError, ValueError) as error:
                    return getattr(error, "code", type(error).__name__)
        line = json.dumps({"call": call, "name": name, **fields})
        (outcome,) = json.loads(subprocess.check_output([*program, *urls], input=line, text=True)).values()
        return outcome

    return make_call


@each_client
def test_deadline_is_set_extended_and_removed(call, urls, name):
    call = partial(call, urls)
    with lastgood.sync.connect(urls) as store:
        for session in (f"{name}:{number}" for number in range(3)):
            assert (call("expire", session, ttl="1h"), call("get", session, ttl="1h")) == (False, None)
            assert call("duration", session) is True and hours_left(store, session) == 1
            assert call("put", session, state={"count": 9}) == "precondition_required"
            assert call("add", session, state={"count": 9}, ttl="9h") is False and hours_left(store, session) == 1
            assert call("put", session, state={"count": 1}, ttl="2h") is True and hours_left(store, session) == 2
            assert call("get", session, ttl="3h") == {"count": 1} and hours_left(store, session) == 3
            assert call("change", session, ttl="9h") == {"count": 2} and hours_left(store, session) == 3
            assert call("listed", session) == [True]
            assert call("expire", session, ttl="never") is True and call("listed", session) == [False]
            assert call("expire", session, ttl="1ms") is True
            time.sleep(0.01)
            assert call("change", session, ttl="4h") == {"count": 1} and hours_left(store, session) == 4


@each_client
def test_guard_has_the_same_rules(call, running, name):
    def guarded(inner_call, abort_url=None, **fields):
        inner = {"call": inner_call, "name": name, **fields}
        return call(running.endpoints, "guard", name, inner=inner, abortUrl=abort_url)

    with lastgood.sync.connect(running.endpoints) as store:
        store.put(name, 0)
        assert guarded("put", state=1, ttl="1h") is True and hours_left(store, name) == 1
        assert guarded("put", state=2) == "precondition_required"
        assert guarded("get", ttl="2h") == 1 and hours_left(store, name) == 2
        assert guarded("expire", ttl="never") is True and hours_left(store, name) is None
        abort_url = f"{running.endpoints[0]}/v1/spaces/{name}/updates/{store.updates(limit=1)[0].id + 1}/abort"
        assert guarded("expire", abort_url, ttl="1h") in ("stale_epoch", "UpdateRolledBack")
        assert hours_left(store, name) is None


@each_client
@pytest.mark.parametrize("ttl", ["1800", "", "0s", "-5m", "1.8µs", "soon", "1800000000s"])
def test_invalid_text_changes_nothing(call, running, name, ttl):
    for kind in CALLS_WITH_TTL:
        assert call(running.endpoints, kind, name, state=1, ttl=ttl) in ("bad_request", "ValueError", "TypeError")
    assert name not in command(running.endpoints, "space", "list", "--prefix", name).stdout


@pytest.mark.slow
@pytest.mark.parametrize("call", ["javascript"], indirect=True)
def test_javascript_refuses_numbers_and_misplaced_ttls(call, running, name):
    for ttl in (1800, 1_800_000, 0, True, False):
        assert {call(running.endpoints, kind, name, state=1, ttl=ttl) for kind in CALLS_WITH_TTL} == {"TypeError"}
    mistakes = "ttlAsDefault ttlOfHandlePut ttlOfHandleChange ttlOfChange ttlOfExistingRoom notANumber omittedTtl"
    mistakes += " bareTtlOfRoom numberOfRoom misspeltTtlOfRoom ttlAsDefaultOfHandleChange ttlAsDefaultOfChange"
    for mistake in mistakes.split():
        assert call(running.endpoints, mistake, name) == "TypeError", mistake
    assert call(running.endpoints, "defaultWithTtlField", name) == {"ttl": 64}


@pytest.mark.slow
def test_go_does_not_compile_a_number_as_a_ttl(tmp_path, capfd):
    source = (DRIVERS / "expiry.go").read_text().replace("time.Hour.String()", "1800")
    with pytest.raises(subprocess.CalledProcessError):
        build(GO, source, tmp_path)
    assert "cannot use 1800" in capfd.readouterr().err


def test_python_refuses_invalid_numbers_and_misplaced_ttls(running, name):
    with lastgood.sync.connect(running.endpoints) as store:
        for ttl in (0, -1, 0.0001, float("nan"), float("inf"), time.time(), timedelta(0), True, False, datetime.now()):
            for kind in CALLS_WITH_TTL:
                with pytest.raises((TypeError, ValueError), match="ttl"):
                    call_python(store, kind, name, ttl=ttl)
            with pytest.raises((TypeError, ValueError), match="ttl"):
                store.space(name, create=True, ttl=ttl)
        assert store.put(name, {"count": 0}, if_absent=True)
        for mistake in (
            lambda: store.space(name, ttl=60),
            lambda: store.change(name, count_up, ttl=60),
            lambda: store.change(store.space(name), count_up, default={}, create=True, ttl=60),
            lambda: store.get(name, at="version:1", ttl=60),
            lambda: store.get(name, {}, ttl=60),
        ):
            with pytest.raises((TypeError, ValueError)):
                mistake()
        assert (store.get(name), hours_left(store, name)) == ({"count": 0}, None)
        with pytest.raises(AttributeError, match=r"expire\(name, ttl\) of the store"):
            store.space(name).expire(60)


@pytest.mark.slow
@each_client
def test_old_cluster_refuses_a_ttl(call, old_urls, name):
    with lastgood.sync.connect(old_urls) as store:
        store.put(name, {"count": 0})
        for kind in CALLS_WITH_TTL:
            space = f"{name}:new" if kind in ("add", "change") else name
            assert call(old_urls, kind, space, state=1, ttl="1h") in ("bad_request", "conflict", "not_found"), kind
        for words in (("put", name, "1", "--ttl"), ("expire", name), ("expire", "--prefix", name)):
            assert command(old_urls, *words, "1h").exit_code == 1
        assert [(row.space, row.state) for row in store.states(name)] == [(name, {"count": 0})]


@pytest.mark.slow
def test_large_state_gets_its_deadline(running, name):
    with lastgood.sync.connect(running.endpoints) as store:
        text = os.urandom(2_500_000).hex()
        store.put(name, text, ttl=3600)
        with pytest.raises(lastgood.PreconditionRequired, match="ttl=None"):
            store.put(name, text)
        assert hours_left(store, name) == 1 and store.get(name, ttl=7200) == text


async def expire_now(store: lastgood.Store, name: str) -> None:
    await store.expire(name, 0.001)
    await asyncio.sleep(0.01)


async def test_guarded_put_creates_no_permanent_space(running, name, monkeypatch):
    async with lastgood.connect(running.endpoints) as store, AsyncExitStack() as stack:
        await store.put(f"{name}:other", 1)
        await stack.enter_async_context(store.guard(prefix=name, label="v2", deadline_s=60))
        ask = store.ask

        def fail_writes(request, **options):
            if isinstance(request, lastgood.api.requests.PostTx):
                raise RuntimeError("the program has died")
            return ask(request, **options)

        assert await store.put(f"{name}:short", 1, ttl=0.001)
        monkeypatch.setattr(store, "ask", fail_writes)
        with pytest.raises(RuntimeError):
            await store.put(name, 1, ttl=3600)
        assert (await store.space_info(name)).expires


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("is_atomic", [False, True])
async def test_change_starts_again_after_an_expiry(running, name, is_reused, is_atomic):
    names = [name, f"{name}:other"][: 1 + is_atomic]
    counts = []
    async with lastgood.connect(running.endpoints) as store:

        async def count_all(states):
            if not counts:
                await expire_now(store, name)
                if is_reused:
                    await store.put(name, {"count": 10}, ttl=60)
            counts.append(states[0]["count"])
            for state in states:
                count_up(state)

        await store.put(name, {"count": 5}, ttl=60)
        await store.change(names, count_all, default={"count": 0}, create=True, ttl=60)
        assert counts == [5, 10 * is_reused]
        rows = await store.states(name)
        assert [row.state["count"] for row in rows if row.expires] == [counts[-1] + 1, 1][: len(names)]


@pytest.mark.parametrize("did_exist", [False, True])
async def test_change_with_a_ttl_does_not_continue_across_a_rollback(running, name, did_exist):
    async with lastgood.connect(running.endpoints) as store:
        await store.put(name if did_exist else f"{name}:other", {"count": 0}, ttl=60)
        await store.snapshot_many(prefix=name, label="good")
        await store.put(name, {"count": 5}, ttl=60)

        async def roll_back(state):
            await store.rollback(prefix=name, to="good")

        with pytest.raises(lastgood.StaleEpoch if did_exist else lastgood.NotFound):
            await store.change(name, roll_back, default={"count": 0}, create=True, ttl=60)


async def test_handle_keeps_the_deadline_and_cannot_save_into_a_successor(running, name):
    async with lastgood.connect(running.endpoints) as store:
        session = await store.space(name, create=True, ttl=60)
        deadline = (await session.info()).expires
        await session.put({"user": "ann"})
        state = await session.load()
        assert deadline and (await session.info()).expires == deadline
        await expire_now(store, name)
        with pytest.raises(lastgood.NotFound):
            await session.save(state)
        await store.put(name, {"user": "bob"}, ttl=60)
        for write in (session.save, session.put):
            with pytest.raises(lastgood.StaleEpoch):
                await write(state)
        assert await session.load() == {"user": "bob"}


def test_expire_command(urls, name):
    run = partial(command, urls)
    names = [f"{name}:{number}" for number in range(6)]
    with lastgood.sync.connect(urls) as store:
        for space in names:
            store.put(space, 1)
        for words in ((names[0], "1800"), (names[0],), ("--prefix", "", "1h"), (names[0], "1h", "--prefix", name)):
            assert run("expire", *words).exit_code == 2
        assert run("expire", name, "1h").exit_code == 1
        assert run("expire", names[0], "1h").stdout == f"{names[0]} expires in 1h\n"
        assert "expires" in run("space", "show", names[0]).stdout
        assert "EXPIRES" in run("space", "list", "--prefix", name).stdout.upper()
        preview = run("expire", "--prefix", name, "2h", "--dry-run").stdout
        assert preview == "would set 6 spaces to expire in 2h; 5 had no deadline before\n"
        assert [hours_left(store, space) for space in names] == [1, *[None] * 5]
        store.space(names[-1]).snapshot("kept", pin=True)
        result = run("expire", "--prefix", name, "2h")
        assert result.exit_code == 1 and f"skipped {names[-1]}" in result.stderr
        assert [hours_left(store, space) for space in names] == [*[2] * 5, None]
        assert run("expire", "--prefix", name, "never").stdout == "removed the deadline of 5 spaces\n"
        assert {hours_left(store, space) for space in names} == {None}


def test_commands_that_save_set_the_deadline(running, name, tmp_path):
    run = partial(command, running.endpoints)
    (tmp_path / "state.json").write_text("2")
    with lastgood.sync.connect(running.endpoints) as store:
        assert run("put", name, "1", "--ttl", "1800").exit_code == 2
        assert run("put", name, "1", "--ttl", "1h").exit_code == 0 and hours_left(store, name) == 1
        assert run("put", name, "2").exit_code == 1
        assert run("put", name, "2", "--if-version", "1", "--ttl", "2h").exit_code == 0 and hours_left(store, name) == 2
        assert run("state", "set", name, str(tmp_path / "state.json"), "--create", "--ttl", "never").exit_code == 0
        assert hours_left(store, name) is None


def test_snapshot_ttl_is_not_mistaken_for_a_deadline(running, name):
    assert f"lastgood expire {name}" in command(running.endpoints, "space", "create", name, "--ttl", "30m").stderr
