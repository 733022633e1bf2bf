"""The embeddable parts of the SDK on a real cluster: pytest fixtures, mementos, guarded hot swaps and uvloop."""

import asyncio
import contextlib
import os
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import uvloop

import lastgood
from lastgood import hotswap, testing

pytestmark = pytest.mark.cluster


class Scores:
    """An originator."""

    codec = lastgood.JsonCodec(dict[str, int], name="scores", version=1)

    def __init__(self, **scores: int) -> None:
        self.by_name = scores

    def save(self) -> lastgood.Memento:
        return self.codec.pack(self.by_name)

    def restore(self, memento: lastgood.Memento) -> None:
        self.by_name = self.codec.unpack(memento)


def test_each_test_gets_its_own_space(lastgood_space: lastgood.sync.Space, lastgood_store: lastgood.sync.Store) -> None:
    assert lastgood_space.read() == b"" and "test_each_test_gets_its_own_space" in lastgood_space.name
    lastgood_space.write(0, b"mine")
    here = [one.name for one in lastgood_store.spaces() if one.name.startswith("test-")]
    assert here == [lastgood_space.name], "those of earlier tests are gone"


async def test_caretaker_keeps_and_restores_mementos(
    lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space
) -> None:
    scores = Scores(ann=1)
    async with lastgood.connect(lastgood_cluster.endpoints) as store:
        space = await store.space(lastgood_space.name)
        await space.set_policy(lastgood.Policy(labelled=16))
        caretaker = lastgood.Caretaker(space, scores)
        for turn in range(20):
            scores.by_name["ann"] = turn
            await caretaker.keep(f"turn {turn}")
        kept = [one.label async for one in caretaker.kept()]
        assert kept == [f"turn {turn}" for turn in range(19, 3, -1)], "as many labelled ones as its policy keeps"
        await caretaker.restore("turn 7")
        assert scores.by_name == {"ann": 7}
    blocking = lastgood.sync.Caretaker(lastgood_space, scores)
    assert blocking.restore().label == "turn 19" and scores.by_name == {"ann": 19}
    blocking.keep("by a thread")
    assert next(blocking.kept()).label == "by a thread"


RULES = """
VERSION = "{version}"

def tick(state):
    state["turn"] += {step}
    return state["turn"]

def invariant(state):
    return state["turn"] < 10_000_000  # ticks go on while a version is loaded, thousands on a busy machine
"""


def write(folder: Path, version: str, step: int) -> Path:
    path = folder / f"{version}.py"
    path.write_text(RULES.format(version=version, step=step))
    return path


async def test_failed_swap_rolls_back_the_space(
    lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space, tmp_path: Path
) -> None:
    """Every turn is written. After the bad version fails, the state and the space are as they were at the swap."""
    codec = lastgood.JsonCodec(dict[str, int], name="rules", version=1)
    limits = hotswap.Limits(probation_ticks=3, tick_s=60, guard_s=60, probation_s=120)
    async with lastgood.connect(lastgood_cluster.endpoints) as store:
        room = await store.space(lastgood_space.name)

        def guard(version: str) -> lastgood.Guard:
            return room.guard(version, deadline_s=120)

        async def swap(path: Path) -> tuple[hotswap.Outcome, list[int]]:
            swapping = asyncio.ensure_future(host.swap(path))
            seen = []
            while not swapping.done():
                seen.append(await host.tick())
                # A write that was on its way when the space went back is refused: it is of the failed version.
                with contextlib.suppress(lastgood.StaleEpoch):
                    await room.write(0, b"%08d" % seen[-1])
            return await swapping, seen

        code = hotswap.load(write(tmp_path, "v1", 1), name="rules")
        async with hotswap.Host(code, {"turn": 0}, codec=codec, limits=limits, guard=guard) as host:
            good, seen = await swap(write(tmp_path, "v2", 2))
            assert good.live and await room.read() == b"%08d" % seen[-1]
            bad, _ = await swap(write(tmp_path, "v3", 4_000_000))
            assert (bad.live, bad.reason, bad.guard_error) == (False, hotswap.Reason.INVARIANT, None)
            after = [update.state for update in await store.updates.list(space=room.name)]
            assert after == ["aborted", "confirmed"]
            turn = await host.tick()
            await room.write(0, b"%08d" % turn)
            assert host.version == "v2" and turn % 2 == seen[-1] % 2 and turn < 4_000_000
            assert await room.read() == b"%08d" % turn


async def test_external_rollback_also_reverts_the_code(
    lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space, tmp_path: Path
) -> None:
    """After `lastgood rollback ROOM --update v2`, the version that produced the restored state continues from it."""
    limits = hotswap.Limits(probation_ticks=3, tick_s=60, guard_s=60, probation_s=120)
    async with lastgood.connect(lastgood_cluster.endpoints) as store:
        room = await store.space(lastgood_space.name)
        code = hotswap.load(write(tmp_path, "v1", 1), name="rules")
        async with hotswap.Host(code, {"turn": 0}, room=room, save_every_s=0.01, limits=limits) as host:
            await host.tick()
            for version in ("v2", "v3"):
                swapping = asyncio.ensure_future(host.swap(write(tmp_path, version, 0)))
                while not swapping.done():
                    await host.tick()
                assert (await swapping).live and host.version == version
            _, update = await store.updates.list(space=room.name)
            operator = await store.space(room.name)
            good = await operator.load(at=f"snapshot:{update.snapshot}")
            await operator.rollback(update=update.id)
            while host.version == "v3":
                await host.tick()
            assert host.version == "v1", "and not v2, which may be what was bad"
            assert host.state["turn"] >= good["turn"] and host.way_back is None
            turn = host.state["turn"]
            assert await host.tick() == turn + 1


def test_client_works_under_uvloop(lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space) -> None:
    async def work() -> list[int]:
        assert type(asyncio.get_running_loop()).__module__.startswith("uvloop")
        async with lastgood.connect(lastgood_cluster.endpoints) as store:
            room = await store.space(lastgood_space.name)
            written = await asyncio.gather(*(room.write(at * 16, b"%016d" % at) for at in range(200)))
            before = await room.snapshot("all")
            await room.tx([(0, b"gone")])
            await room.rollback(before)
            assert await room.read(0, 3200) == b"".join(b"%016d" % at for at in range(200))
            caretaker_space = await store.space(f"{lastgood_space.name}-mementos", create=True)
            await lastgood.Caretaker(caretaker_space, Scores(ann=1)).keep("one")
            await caretaker_space.delete()
            async with room.guard("under uvloop", deadline_s=60):
                await room.write(0, b"kept")
            assert await room.read(0, 4) == b"kept"
            return [one.lvc for one in written]

    assert sorted(uvloop.run(work())) == list(range(1, 201))


@pytest.mark.slow
def test_start_restarts_only_the_killed_node(
    lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space
) -> None:
    before = {node["id"]: node["pid"] for node in lastgood_cluster.nodes}
    lastgood_cluster.kill("n2")
    lastgood_space.write(0, b"written meanwhile")
    lastgood_cluster.start()
    after = {node["id"]: node["pid"] for node in lastgood_cluster.nodes}
    assert [name for name in before if before[name] != after[name]] == ["n2"]
    assert lastgood_space.read() == b"written meanwhile"
    with pytest.raises(KeyError):
        lastgood_cluster.kill("n9")


@pytest.mark.slow
def test_pytest_finds_the_fixtures(tmp_path: Path) -> None:
    """Pytest must load the plugin through its entry point. Adding `-p` would register it twice."""
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "--fixtures",
            "-q",
            "--rootdir",
            str(tmp_path),
            tmp_path,
        ],
        capture_output=True,
        text=True,
        timeout=120,
        cwd=tmp_path,
        check=False,
    )
    for name in ("lastgood_cluster [session scope]", "lastgood_space", "lastgood_store [session scope]"):
        assert name in done.stdout


def test_server_is_located_by_environment_interpreter_or_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert testing.find_server({"LASTGOOD_SERVER": "docker exec 'my node' lastgood"}) == [
        *("docker", "exec", "my node", "lastgood")
    ]
    monkeypatch.setattr(testing, "find_spec", lambda name: name)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert testing.find_server({"PATH": str(tmp_path)}) is None
    script = tmp_path / "lastgood"
    script.touch(mode=0o755)
    assert testing.find_server({"PATH": ""}) == [str(script)]
    monkeypatch.setattr(testing, "find_spec", lambda name: None)  # a `lastgood` that only says what to install
    assert testing.find_server({"PATH": str(tmp_path)}) is None
    monkeypatch.setattr(sys, "executable", str(tmp_path / "bin" / "python"))
    assert testing.find_server({"PATH": str(tmp_path)}) == [str(script)]


@pytest.mark.parametrize(("status", "words"), [(1, "no room"), (3, "not ready")])
def test_failed_server_start_reports_status_and_output(tmp_path: Path, status: int, words: str) -> None:
    script = tmp_path / "lastgood"
    script.write_text(f"#!/bin/sh\necho {words} >&2\nexit {status}\n")
    script.chmod(0o755)
    cluster: Any = testing.TestCluster([str(script)], tmp_path)
    with pytest.raises(RuntimeError, match=rf"lastgood up failed \({status}\): {words}"):
        cluster.start()


@pytest.mark.slow
def test_start_retries_with_other_ports_after_a_port_conflict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(1)  # by luck the same ports are drawn twice in one of 300 runs
    monkeypatch.setattr(random, "SystemRandom", lambda: chance)
    script = tmp_path / "lastgood"
    script.write_text(
        f"#!/bin/sh\ncd {tmp_path}\necho $* >> asked\n"
        'if [ $(wc -l < asked) -lt 3 ]; then echo "port 1 is in use" >&2; exit 1; fi\necho \'{"ready": ["http://a"]}\'\n'
    )
    script.chmod(0o755)
    cluster = testing.TestCluster([str(script)], tmp_path)
    cluster.start()
    asked = (tmp_path / "asked").read_text().splitlines()
    assert cluster.endpoints == ["http://a"] and len(asked) == 3 and len(set(asked)) == 3
    assert os.environ.get("XDG_STATE_HOME") != str(tmp_path / "state")
