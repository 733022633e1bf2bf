"""A host with an arena keeps its memory, its local files and the cluster consistent, even if a swap fails."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Host, Reason
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import NEVER_S, PATIENT, swap
from tests.unit.sdk.hotswap.thread_hosts import swap as threads_swap
from tests.unit.sdk.turns import turned

SIZE = 8 * 4096
RULES = """
VERSION = "v2"

def new_state():
    return b""

def tick(memory, what="work"):
    memory[0] += 1
    memory[5000] = memory[0]
    if what == "raise":
        raise RuntimeError("boom")
    if what == "steal":
        memory[1] = 99
    return f"{memory[0]} of {VERSION}"

def invariant(memory):
    return memory[1] < 50
"""
BAD = (
    RULES
    + """
made, ticks = tick, 0

def tick(memory, what="work"):
    global ticks
    ticks += 1
    memory[9000] = 7
    return made(memory, "raise" if ticks == 3 else what)
"""
)


def arena_of(room: lastgood.Space, folder: Path) -> lastgood.Arena:
    return lastgood.Arena(room, SIZE, path=str(folder / "arena"), tracking="compare")


def made(folder: Path, arena: Any, source: str = RULES, version: str = "v1", **options: Any) -> Host:
    code = hotswap.load(plugins.write(folder, f"{version}.py", source, version), name="rules")
    return Host(code, room=arena, **{"limits": PATIENT, "save_every_s": NEVER_S, **options})


async def test_killed_game_resumes_from_its_last_tick(tmp_path: Path, room: lastgood.Space) -> None:
    with arena_of(room, tmp_path) as arena:
        host = made(tmp_path, arena)
        await host.__aenter__()
        assert host.state is arena.memory and len(await room.read()) == 0, "zeros are not sent"
        assert [await host.tick() for _ in range(3)][-1] == "3 of v1"
        await host._room_sync.save()
        host._room_sync.next_check_at = 0.0
        assert await host.tick() == "4 of v1"  # and nobody closes the host
    assert (await room.read())[0] == 3
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as again:
            assert (await room.read())[0] == 4 and await again.tick() == "5 of v1"
        assert await room.read() == bytes(arena.memory)
        await room.rollback(await room.snapshot("now"))
    with arena_of(await room.store.space(room.name), tmp_path) as arena:  # the files are of the epoch before
        async with made(tmp_path, arena) as again:
            assert await again.tick() == "6 of v1"


async def test_failed_tick_is_rolled_back(tmp_path: Path, room: lastgood.Space) -> None:
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await host.tick()
            before = bytes(arena.memory)
            assert await host.tick("raise") is None and bytes(arena.memory) == before
            host._room_sync.next_check_at = 0.0
            assert await host.tick("steal") is None and bytes(arena.memory) == before
            assert (host.health.failures, host.health.error) == (2, "invariant returned False")
            assert await host.tick() == "2 of v1"


async def test_failed_version_does_not_change_the_arena(tmp_path: Path, room: lastgood.Space) -> None:
    bad = plugins.write(tmp_path, "bad.py", BAD)
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await host.tick()
            for turn in (1, 2):
                outcome, said = await swap(host, bad)
                assert (outcome.reason, outcome.guard_error, host.version) == (Reason.TICK, None, "v1")
                assert arena.memory[9000] == 0 and said[-1] == f"{arena.memory[0]} of v1", turn
                assert host.state is arena.memory
                await host._room_sync.save()  # the play since then counts: nothing is loaded
                assert await room.read() == bytes(arena.memory) and said[-1] == f"{arena.memory[0]} of v1"


async def test_confirmed_version_continues_in_the_arena(tmp_path: Path, room: lastgood.Space) -> None:
    good = plugins.write(tmp_path, "good.py", RULES)
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await host.tick()
            outcome, said = await swap(host, good)
            assert outcome.live and host.state is arena.memory
            turn = sum(one.endswith("v1") for one in said) + 1
            assert said[-1] == f"{arena.memory[0]} of v2"
            assert (await host.take_back()).version == "v1"
            assert host.state is arena.memory and await host.tick() == f"{turn + 1} of v1"


@pytest.mark.parametrize("why", ["invariant", "cluster"])
async def test_unconfirmed_version_does_not_change_the_arena(
    why: str, tmp_path: Path, room: lastgood.Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = plugins.write(tmp_path, "good.py", RULES)
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            saving = host._room_sync.save_candidate

            async def fail() -> Any:
                if why == "invariant":
                    host.state[1] = 99
                await saving()
                assert arena.memory[0] >= 5, "the new version's state is in the arena"
                raise lastgood.StorageFull("no room")

            monkeypatch.setattr(host._room_sync, "save_candidate", fail)
            outcome, said = await swap(host, good)
            assert (outcome.reason, host.version) == (Reason.CONFIRM, "v1")
            assert host.state is arena.memory
            left = arena.memory[0]
            assert left == sum(one.endswith("v1") for one in said), "only what v1 has played counts"
            assert host._room_sync.enforce_invariant(
                host._game
            )  # takes the snapshot that is not due after each of these quick ticks
            assert await host.tick("raise") is None and arena.memory[0] == left
            await host._room_sync.save()
            assert (await room.read())[0] == left


async def test_kill_before_confirmation_restores_the_old_state(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = plugins.write(tmp_path, "good.py", RULES)
    files = tmp_path / "killed"
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await host.tick()
            saving = host._room_sync.save_candidate

            async def copy() -> Any:
                """The files are those of a process that was killed here."""
                await saving()
                files.mkdir()
                for file in (tmp_path / "arena").iterdir():
                    if file.is_file():
                        (files / file.name).write_bytes(file.read_bytes())
                raise lastgood.StorageFull("no room")

            monkeypatch.setattr(host._room_sync, "save_candidate", copy)
            await swap(host, good)
            await host._room_sync.save()
            played = bytes(arena.memory)
    with lastgood.Arena(await room.store.space(room.name), SIZE, path=str(files)) as arena:
        assert bytes(arena.memory) != played, "the new version's state"
        async with made(tmp_path, arena) as host:
            assert bytes(arena.memory) == played


async def test_arena_follows_a_rollback_by_another_client(tmp_path: Path, room: lastgood.Space) -> None:
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await host.tick()
            await host._room_sync.save()
            good = await room.snapshot("good")
            await host.tick()
            await host._room_sync.save()
            other = await room.store.space(room.name)
            await other.rollback(good)
            await host._room_sync.save()  # though nothing has changed here
            assert await host.tick() == "2 of v1"
            await other.resync()
            await other.write(1, b"\x63")  # what the invariant does not accept
            for _ in range(2):
                with pytest.raises(hotswap.BrokenRule):
                    await host.tick()
                    await host._room_sync.save()
            assert arena.memory[1] == 0 and (await other.read())[1] == 0x63, "neither takes the other's state"
            await other.write(1, b"\x05")
            await host._room_sync.save()
            assert arena.memory[1] == 5


async def test_idle_game_loads_a_write_by_another_client(tmp_path: Path, room: lastgood.Space) -> None:
    """Otherwise it would notice the write by its next move, and lose that move."""
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            await (await room.store.space(room.name)).write(0, b"\x20")
            await host._room_sync.save()
            assert await host.tick() == "33 of v1"
    assert (await room.read())[0] == 33


async def test_a_restart_does_not_save_over_a_state_that_was_refused(tmp_path: Path, room: lastgood.Space) -> None:
    with arena_of(room, tmp_path) as arena, pytest.raises(hotswap.BrokenRule):
        async with made(tmp_path, arena) as host:
            await host.tick()
            await (await room.store.space(room.name)).write(0, b"\x20\x63")
    with arena_of(await room.store.space(room.name), tmp_path) as arena:
        async with made(tmp_path, arena, RULES.replace("< 50", "< 100"), "v3") as host:
            assert await host.tick() == "33 of v3"


async def test_retried_reload_after_a_rollback_restores_the_previous_version(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with arena_of(room, tmp_path) as arena:
        async with made(tmp_path, arena) as host:
            loading = arena._link.load

            async def fail() -> None:
                await loading()
                raise lastgood.Unavailable("no node answers")

            good = await room.snapshot("good")
            assert (await swap(host, plugins.write(tmp_path, "good.py", RULES)))[0].live
            done = await (await room.store.space(room.name)).rollback(good)
            cluster.events = [turned(1, done.epoch, room.uid) | {"to_lvc": done.to_lvc}]
            with monkeypatch.context() as broken, pytest.raises(lastgood.Unavailable):
                broken.setattr(arena._link, "load", fail)
                await host._room_sync.save()
            await host._room_sync.save()
            assert await host.tick() == "1 of v1"


async def test_unlinked_arena_and_invalid_states_are_rejected(tmp_path: Path, room: lastgood.Space) -> None:
    with lastgood.Arena(None, SIZE) as arena, pytest.raises(TypeError, match="not linked to a space"):
        made(tmp_path, arena)
    with arena_of(room, tmp_path) as arena:
        for returned, why in (("{}", "bytes, not a dict"), ("bytes(40_000)", "40000 bytes, but the arena has 32768")):
            with pytest.raises(lastgood.Unsavable, match=why):
                async with made(tmp_path, arena, RULES + f"\ndef new_state():\n    return {returned}", "v3"):
                    pass


def test_thread_host_swaps_code_on_an_arena(tmp_path: Path, url: str) -> None:
    bad, good = plugins.write(tmp_path, "bad.py", BAD), plugins.write(tmp_path, "good.py", RULES)
    code = hotswap.load(plugins.write(tmp_path, "v1.py", RULES, "v1"), name="rules")
    with lastgood.sync.connect(url) as store, ThreadPoolExecutor(1) as pool:
        room = store.space("room", create=True)
        with lastgood.SyncArena(room, SIZE, tracking="compare") as arena:
            with hotswap.ThreadHost(code, room=arena, limits=PATIENT, save_every_s=NEVER_S) as host:
                assert threads_swap(host, pool, bad)[0].reason is Reason.TICK and arena.memory[9000] == 0
                assert threads_swap(host, pool, good)[0].live and host.state is arena.memory
            assert room.read() == bytes(arena.memory) and host.version == "v2"
