"""Which calls count towards a probation or fail it, and that a good version loses no progress."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Host, Outcome, Phase, Reason, base
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.hotswap import plugins, thread_hosts
from tests.unit.sdk.hotswap.hosts import NEVER_S, limits

SHOP = """
def new_state(): return {"gold": 100}
def tick(state): pass
def invariant(state): return state["gold"] >= 0
class TooPoor(Exception): pass
def buy(state, price):
    if price > state["gold"]:
        raise TooPoor(f"only {state['gold']} gold")
    state["gold"] -= price
"""
ARENA = SHOP.replace('{"gold": 100}', "bytes([100])").replace('"gold"', "0").replace("'gold'", "0")
MIGRATES = "def migrate(old, version): return old\n"


def made(folder: Path, source: str = SHOP, room: Any = None, **other: float) -> Host:
    code = hotswap.load(plugins.write(folder, "one.py", source), version="v1")
    options: Any = {"codec": plugins.COUNTER} if room is None else {"room": room, "save_every_s": NEVER_S}
    return Host(code, limits=limits(**other), **options)


async def on_probation(host: Host, folder: Path, source: str = SHOP) -> asyncio.Future[Outcome]:
    swapping = asyncio.ensure_future(host.swap(plugins.write(folder, "two.py", source), version="v2"))
    while host.phase is not Phase.PROBATION:
        assert not swapping.done(), swapping.result()
        await asyncio.sleep(0)
    return swapping


async def ticked(host: Host, swapping: asyncio.Future[Outcome], *args: Any) -> Outcome:
    while not swapping.done():
        await host.tick(*args)
    return await swapping


async def test_calls_do_not_count_in_a_game_with_ticks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "TICKLESS_AFTER_S", 0)
    async with made(tmp_path) as host:
        await host.tick()
        swapping = await on_probation(host, tmp_path, SHOP + "def tick(state): 1 / 0")
        for _ in range(20):
            await host.call("buy", 0)
        assert (await ticked(host, swapping)).reason is Reason.TICK


async def test_calls_count_in_a_game_without_ticks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "TICKLESS_AFTER_S", 0.05)
    async with made(tmp_path, probation_s=NEVER_S) as host:
        swapping = await on_probation(host, tmp_path)
        for _ in range(5):
            await host.call("buy", 1)
        outcome = await swapping
        assert (outcome.live, outcome.ticks, host.state) == (True, 5, {"gold": 95})


@pytest.mark.parametrize("more", ["", MIGRATES, "def sell(state): raise TooPoor"])
async def test_refusal_does_not_fail_the_probation(tmp_path: Path, more: str) -> None:
    async with made(tmp_path) as host:
        swapping = await on_probation(host, tmp_path, SHOP + more)
        await host.call("buy", 80)
        with pytest.raises(Exception, match="only 20 gold"):
            await host.call("buy", 50)  # the state at the switch had enough
        with pytest.raises(TypeError):
            await host.call("buy", "much")
        with pytest.raises(Exception, match=r"^$" if "sell" in more else "not callable"):
            await host.call("sell")
        assert (await ticked(host, swapping)).live and host.state == {"gold": 20}


@pytest.mark.parametrize(
    "buy", ["raise ValueError('only 100 gold')", "raise TooPoor('no shop')", "state['gold'] = -1; raise TooPoor"]
)
async def test_error_that_differs_from_the_old_version_fails_the_probation(tmp_path: Path, buy: str) -> None:
    async with made(tmp_path) as host:
        swapping = await on_probation(host, tmp_path, f"{SHOP}def buy(state, price): {buy}")
        with pytest.raises(Exception, match="only 100 gold"):
            await host.call("buy", 500)
        assert not (await swapping).live and host.state == {"gold": 100}


DAMAGES = """
fair = buy
def buy(state, price):
    state[{gold}] = 40
    fair(state, price)
"""


@pytest.mark.parametrize("more", ["", MIGRATES])
@pytest.mark.parametrize("in_arena", [False, True])
async def test_refusal_after_changing_the_state_fails_the_probation(
    tmp_path: Path, room: lastgood.Space, in_arena: bool, more: str
) -> None:
    source, gold = (ARENA, 0) if in_arena else (SHOP, "gold")
    with lastgood.Arena(room, 4096, tracking="compare") as arena:
        async with made(tmp_path, source, arena if in_arena else room) as host:
            swapping = await on_probation(host, tmp_path, source + more + DAMAGES.format(gold=repr(gold)))
            await host.call("buy", 60)
            assert "buy changed the state before it raised" in str((await swapping).error)
            assert (host.version, host.state[gold]) == ("v1", 40)
            swapping = await on_probation(host, tmp_path, source + more)
            with pytest.raises(Exception, match="only 40 gold"):
                await host.call("buy", 60)
            assert (await ticked(host, swapping)).live


@pytest.mark.parametrize("why", ["both change it", "no time to pack"])
async def test_refusal_that_may_have_changed_the_state_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    source = SHOP.replace("    if price", "    state['gold'] -= 1\n    if price") if why == "both change it" else SHOP
    if why == "no time to pack":
        monkeypatch.setattr("lastgood.hotswap.swap.PACKING_ALLOWANCE_S", -1e12)
    async with made(tmp_path, source) as host:
        swapping = await on_probation(host, tmp_path, source)
        with pytest.raises(Exception, match="gold"):
            await host.call("buy", 500)
        outcome = await ticked(host, swapping)
        assert outcome.live and outcome.warnings == ("a refused call of buy may have changed the state",)


async def test_call_that_uses_a_removed_field_fails_the_probation(tmp_path: Path) -> None:
    """The old version would stumble over the migrated state in the same way."""
    source = SHOP.replace("def invariant", "def unused")
    async with made(tmp_path, source) as host:
        swapping = await on_probation(host, tmp_path, source + "def migrate(old, version): return {'cents': 1}")
        await host.call("buy", 1)
        assert (await swapping).error == "KeyError: 'gold'" and host.state == {"gold": 99}


def test_refusal_does_not_fail_the_probation_of_a_thread_host(tmp_path: Path) -> None:
    code = hotswap.load(plugins.write(tmp_path, "one.py", SHOP))
    with hotswap.ThreadHost(code, codec=plugins.COUNTER, limits=limits()) as host, ThreadPoolExecutor(1) as pool:
        swapping = pool.submit(host.swap, tmp_path / "one.py")
        while host.phase is not Phase.PROBATION:
            assert not swapping.done()
        with pytest.raises(Exception, match="only 100 gold"):
            host.call("buy", 500)
        while not swapping.done():
            host.tick()
        assert swapping.result().live and thread_hosts.swap(host, pool, tmp_path / "one.py")[0].live


# ---------------------------------------------------------------- few ticks


def time_is_up(host: Host, probations: int = 1) -> None:
    host._evaluate_probation(host._current_swap, probations * host._limits.probation_s)


async def test_a_slow_game_passes_when_the_time_is_up(tmp_path: Path) -> None:
    async with made(tmp_path, probation_ticks=10**9, probation_s=0.1) as host:
        outcome = await ticked(host, await on_probation(host, tmp_path))
        assert outcome.live and outcome.ticks > 0


@pytest.mark.parametrize("in_arena", [False, True])
async def test_calls_are_kept_if_no_tick_comes(tmp_path: Path, room: lastgood.Space, in_arena: bool) -> None:
    source = ARENA if in_arena else SHOP
    with lastgood.Arena(room, 4096, tracking="compare") as arena:
        async with made(tmp_path, source, arena if in_arena else room) as host:
            await host.tick()
            swapping = await on_probation(host, tmp_path, source)
            await host.call("buy", 30)
            time_is_up(host)
            assert (await swapping).reason is Reason.UNUSED and host.version == "v1"
            await host.call("buy", 1)
    assert ((await room.read())[0] if in_arena else (await room.load())["gold"]) == 69


@pytest.mark.parametrize("comes", [False, True])
async def test_calls_on_a_migrated_state_extend_the_probation(tmp_path: Path, comes: bool) -> None:
    async with made(tmp_path) as host:
        await host.tick()
        swapping = await on_probation(host, tmp_path, SHOP + MIGRATES)
        await host.call("buy", 30)
        time_is_up(host)
        assert host.phase is Phase.PROBATION
        if comes:
            await host.tick()
        time_is_up(host, base.PROBATION_FACTOR_MAX)
        outcome = await swapping
        lost = (False, ("the effects of 1 calls are lost",), 100)
        assert (outcome.live, outcome.warnings, host.state["gold"]) == ((True, (), 70) if comes else lost)


# ---------------------------------------------------------------- the cluster is away


class Outage:
    """Makes writes fail as they do when no node answers, and counts them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.tries, self.has_open_update, tx = 0, False, lastgood.Space.tx

        def fail(*args: Any, **named: Any) -> Any:
            if self.has_open_update:
                return tx(*args, **named)
            self.tries += 1
            raise lastgood.Unavailable("no node answers")

        monkeypatch.setattr(lastgood.Space, "tx", fail)
        monkeypatch.setattr(base, "CONFIRM_RETRY_S", 0.001)


@pytest.mark.parametrize("in_arena", [False, True])
@pytest.mark.parametrize("end", ["waits", "expires", "is aborted", "is cancelled"])
async def test_host_and_room_agree_after_an_outage_during_confirmation(
    tmp_path: Path,
    room: lastgood.Space,
    cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    in_arena: bool,
    end: str,
) -> None:
    source, stays = ARENA if in_arena else SHOP, end in ("waits", "expires")

    async def saved() -> int:
        return (await room.read())[0] if in_arena else (await room.load())["gold"]

    with lastgood.Arena(room, 4096, tracking="compare") as arena:
        async with made(tmp_path, source, arena if in_arena else room) as host:
            swapping, outage = await on_probation(host, tmp_path, source), Outage(monkeypatch)
            await host.call("buy", 10)
            while outage.tries < 3:
                await host.tick()
            await host.call("buy", 20)
            assert "no node answers" in str(host.health.save_error)
            if end == "expires":
                cluster.expire(1)
            elif end == "is aborted":
                cluster.op_abortUpdate(1, "by an operator")
            elif end == "is cancelled":
                swapping.cancel()
                await asyncio.wait({swapping})
            outage.has_open_update = True
            await asyncio.wait({swapping})
            assert host.version == ("v2" if stays else "v1")
            await host.call("buy", 1)
            await host._room_sync.save()
            assert await saved() == (69 if stays else 99) and host.health.save_error is None
            if stays:
                await host.take_back()
                assert (host.version, await saved()) == ("v1", 100)


# ---------------------------------------------------------------- the event loop

READS = """
import asyncio, time
def new_state(): return {"read": []}
def tick(state, inbox, woken):
    state["read"] += inbox
    asyncio.get_running_loop().call_later(0, woken.append, 1)
    time.sleep(0.002)
"""


@pytest.mark.parametrize("debug", [False, True])
async def test_other_tasks_do_not_run_during_a_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, debug: bool
) -> None:
    monkeypatch.setattr(base, "BLOCK_LOOP_S", NEVER_S)  # the machine may be busy
    asyncio.get_running_loop().set_debug(debug)
    sent: list[int] = []
    inbox: list[int] = []
    woken: list[int] = []

    async def send() -> None:
        while True:
            sent.append(len(sent))
            inbox.append(sent[-1])
            await asyncio.sleep(0)

    async with made(tmp_path, READS) as host:
        swapping, sending, ticks = await on_probation(host, tmp_path, READS), asyncio.ensure_future(send()), 0
        while not swapping.done():
            await host.tick(inbox, woken)
            inbox.clear()
            ticks += 1
        sending.cancel()
        assert (await swapping).live and host.state["read"] == sent
        assert asyncio.get_running_loop().get_debug() == debug
        while len(woken) < ticks:
            await asyncio.sleep(0)


async def test_tick_that_overlaps_other_tasks_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gate: Any
) -> None:
    monkeypatch.setattr(base, "BLOCK_LOOP_S", 0.001)
    async with made(tmp_path) as host:
        swapping = await on_probation(host, tmp_path, plugins.WAITS)
        ticking = asyncio.ensure_future(ticked(host, swapping))
        while not gate.reached:
            await asyncio.sleep(0)
        gate.set()
        outcome = await ticking
        assert outcome.live and outcome.warnings == (
            "a call took more than 0.001 s, so other tasks ran concurrently with it",
        )
