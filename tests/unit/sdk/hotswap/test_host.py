"""Swaps in an asyncio service restore the last good code and state after any failure of the new version."""

import asyncio
import gc
import re
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

import pytest

from lastgood import hotswap
from lastgood.hotswap import Host, Phase, Reason
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import HANGS, PATIENT, SHORT_S, limits, made, swap, turns
from tests.unit.sdk.hotswap.plugins import Gate
from tests.waiting import eventually

"""A limit for what hangs until the test ends; nothing that is to succeed runs under it."""


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    async with made(tmp_path) as host:
        yield host


async def test_a_good_version_takes_over_between_two_ticks(host: Host, tmp_path: Path) -> None:
    outcome, said = await swap(host, plugins.good(tmp_path))
    assert outcome.live and outcome.reason is outcome.error is outcome.guard_error is None and outcome.ticks == 5
    assert (outcome.version, outcome.previous, outcome.phase) == ("v2", "v1", Phase.LIVE)
    versions = [one.split()[-1] for one in said]
    assert versions == sorted(versions) and versions.count("v2") >= 5
    assert turns(said) == list(range(1, len(said) + 1)), "no turn was lost or made twice"
    assert host.version == "v2" and host.phase is Phase.LIVE and host.state["by"] == "v2"
    assert outcome.interruption_s > 0


MIGRATES = plugins.GOOD + "\ndef migrate(state, version):\n"
CHECKS = plugins.GOOD + "\ndef health_check(state):\n"


@pytest.mark.parametrize(
    ("source", "reason", "error"),
    [
        ("import no_such_module", Reason.IMPORT, "ModuleNotFoundError: No module named 'no_such_module'"),
        ("def tick(", Reason.IMPORT, "SyntaxError"),
        ("raise SystemExit(3)", Reason.IMPORT, "SystemExit: 3"),
        ("import rules.inner", Reason.IMPORT, "is not a package"),
        ("VERSION = 'v2'", Reason.IMPORT, "rules v2 has no function tick"),
        ("async def tick(state): pass", Reason.IMPORT, "tick of rules .* is a coroutine"),
        (plugins.GOOD + "migrate = 3", Reason.IMPORT, "has no function migrate"),
        (MIGRATES + "    import rules.inner", Reason.MIGRATION, "is not a package"),
        (MIGRATES + "    raise KeyError(version)", Reason.MIGRATION, "KeyError: 'v1'"),
        (MIGRATES + "    state['turn'] = 99", Reason.MIGRATION, "migrate returned nothing"),
        (MIGRATES + "    return [state]", Reason.MIGRATION, r"Unsavable: .*Expected `object`, got `array`"),
        (MIGRATES + "    return {'turn': object()}", Reason.MIGRATION, r"counter\['turn'\] is an object"),
        (plugins.GOOD + "\ndef invariant(state): return state['gold'] > 0", Reason.MIGRATION, "KeyError: 'gold'"),
        (CHECKS + "    state['turn'] = 99; 1 / 0", Reason.HEALTH, "ZeroDivisionError"),
        (CHECKS + "    return False", Reason.HEALTH, "health_check returned False"),
    ],
)
async def test_failure_before_the_switch_does_not_affect_the_game(
    host: Host, tmp_path: Path, source: str, reason: Reason, error: str
) -> None:
    """The old code goes on as if nothing had been; every turn is made once, on the state as it was."""
    outcome, said = await swap(host, plugins.write(tmp_path, "bad.py", source))
    assert not outcome.live and outcome.reason is reason
    assert outcome.error is not None and re.search(error, outcome.error), outcome.error
    assert turns(said) == list(range(1, len(said) + 1)) and host.version == "v1"
    assert outcome.ticks == 0 and outcome.interruption_s == 0
    following, _ = await swap(host, plugins.good(tmp_path))
    assert following.live


@pytest.mark.parametrize(
    ("source", "reason", "ticks", "error"),
    [
        (plugins.BAD_TICK_3, Reason.TICK, 2, "RuntimeError: boom"),
        (plugins.CORRUPTS, Reason.INVARIANT, 0, "invariant returned False"),
        ("def tick(state): raise SystemExit(9)", Reason.TICK, 0, "SystemExit: 9"),
        ("import asyncio\ndef tick(state): raise asyncio.CancelledError", Reason.TICK, 0, "CancelledError"),
        ("def tick(state): return state['none'][0]", Reason.TICK, 0, "KeyError: 'none'"),
        ("def tick(state): return tick(state)", Reason.TICK, 0, "RecursionError"),
    ],
)
async def test_failure_in_probation_restores_code_and_state(
    host: Host, tmp_path: Path, source: str, reason: Reason, ticks: int, error: str
) -> None:
    """Code and state of the switch are back, and whoever ticked sees a turn of the old code instead of an error."""
    source = source if "VERSION" in source else source + "\nVERSION = 'v2'\n"
    outcome, said = await swap(host, plugins.write(tmp_path, "bad.py", "VERSION = 'v2'\n" + source))
    assert not outcome.live and (outcome.reason, outcome.phase, outcome.ticks) == (reason, Phase.PROBATION, ticks)
    assert outcome.error is not None and error in outcome.error
    assert outcome.trace is not None
    kept = [one for one in said if one.endswith("v1")]
    assert turns(kept) == list(range(1, len(kept) + 1)), "the old state goes on where it was at the switch"
    assert len(said) - len(kept) == ticks
    assert host.version == "v1" and host.state == {"turn": len(kept), "by": "v1"}
    following, _ = await swap(host, plugins.good(tmp_path))
    assert following.live


@pytest.mark.parametrize("source", [plugins.SPINS, plugins.WAITS])
async def test_hanging_tick_is_rolled_back_while_the_loop_runs(tmp_path: Path, gate: Gate, source: str) -> None:
    """The loop goes on meanwhile; the hung thread has only the state that was thrown away."""
    beats = 0

    async def beat() -> None:
        nonlocal beats
        while True:
            beats += 1
            await asyncio.sleep(0)

    async with made(tmp_path, limits=limits(tick_s=SHORT_S)) as host:
        beating = asyncio.ensure_future(beat())
        outcome, said = await swap(host, plugins.write(tmp_path, "bad.py", source))
        beating.cancel()
        assert (outcome.live, outcome.reason, outcome.phase) == (False, Reason.HANG, Phase.PROBATION)
        assert outcome.error == "tick did not finish within 0.05 s"
        assert turns(said) == list(range(1, len(said) + 1)) and host.state == {"turn": len(said), "by": "v1"}
        assert beats > len(said)


@pytest.mark.parametrize(
    ("source", "limit", "phase"),
    [
        (HANGS.format(""), "load_s", Phase.LOADING),
        (plugins.GOOD + HANGS.format("def migrate(state, version): "), "migrate_s", Phase.MIGRATING),
        (plugins.GOOD + HANGS.format("def health_check(state): "), "check_s", Phase.CHECKING),
    ],
)
async def test_hanging_step_fails_the_swap(tmp_path: Path, gate: Gate, source: str, limit: str, phase: Phase) -> None:
    async with made(tmp_path, limits=limits(**{limit: SHORT_S})) as host:
        outcome, said = await swap(host, plugins.write(tmp_path, "bad.py", source))
        assert (outcome.live, outcome.reason, outcome.phase) == (False, Reason.HANG, phase)
        assert turns(said) == list(range(1, len(said) + 1)) and host.version == "v1"


CANNOT_BE_ENDED = """
import builtins, threading, time

def health_check(state):
    gate = builtins.lastgood_test_gate
    try:
        threading.current_thread().name = "hangs"
        while not gate.is_set():
            time.sleep(0.01)
    finally:
        gate.wait()
"""


async def test_threads_that_hang_are_bounded(tmp_path: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
    async with made(tmp_path, limits=limits(check_s=SHORT_S)) as host:
        from_lane = host._wait_for_job

        async def hangs() -> bool:
            return host._job_thread._thread.name == "hangs"

        async def once_it_hangs(answer: object, limit_s: float) -> object:
            if limit_s == SHORT_S:  # a thread that is given up on its way to the check just ends
                await eventually(hangs)
            return await from_lane(answer, limit_s)

        monkeypatch.setattr(host, "_wait_for_job", once_it_hangs)
        path = plugins.write(tmp_path, "bad.py", plugins.GOOD + CANNOT_BE_ENDED)
        for _ in range(4):
            outcome, _ = await swap(host, path)
            assert outcome.reason is Reason.HANG
        with pytest.raises(hotswap.HotswapError, match="4 threads of earlier versions hang"):
            await host.swap(path)
        stuck = list(host._hung_threads)
        gate.set()
        for lane in stuck:
            lane._thread.join(60)
        assert not any(lane.alive for lane in stuck)
        outcome, _ = await swap(host, plugins.write(tmp_path, "bad.py", "1 / 0"))
        assert outcome.reason is Reason.IMPORT


async def test_threads_of_a_failed_version_are_reported(host: Host, tmp_path: Path, gate: Gate) -> None:
    source = """
import builtins, threading

def serve():
    builtins.lastgood_test_gate.wait()

threading.Thread(target=serve, name="its-server", daemon=True).start()
VERSION = "v2"
"""
    outcome, _ = await swap(host, plugins.write(tmp_path, "bad.py", plugins.BAD_TICK_3 + source))
    assert outcome.reason is Reason.TICK and outcome.threads == ("its-server",)


async def test_concurrent_swap_is_rejected(host: Host, tmp_path: Path) -> None:
    path = plugins.good(tmp_path)
    first = asyncio.ensure_future(host.swap(path))
    while host.phase is not Phase.PROBATION:
        await asyncio.sleep(0)
    with pytest.raises(hotswap.SwapInProgress, match="another swap is probation"):
        await host.swap(path)
    while not first.done():
        await host.tick()
    assert (await first).live


async def test_a_probation_without_ticks_ends(tmp_path: Path) -> None:
    async with made(tmp_path, limits=limits(probation_s=SHORT_S)) as host:
        await host.tick()
        outcome = await host.swap(plugins.good(tmp_path))
        assert (outcome.reason, outcome.error) == (Reason.UNUSED, "the new version ran no ticks in 0.05 s")
        assert host.state == {"turn": 1, "by": "v1"} and host.version == "v1"


async def test_cancelled_swap_restores_the_old_version(host: Host, tmp_path: Path) -> None:
    swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path)))
    while host.phase is not Phase.PROBATION:
        await asyncio.sleep(0)
    assert (await host.tick()) == "1 of v2"
    swapping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await swapping
    assert (await host.tick()) == "1 of v1" and host.phase is Phase.LIVE
    assert (await swap(host, plugins.good(tmp_path)))[0].live


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.CHECKING])
async def test_hanging_swap_can_be_cancelled(tmp_path: Path, gate: Gate, phase: Phase) -> None:
    before = HANGS.format("") if phase is Phase.LOADING else HANGS.format("def health_check(state): ")
    async with made(tmp_path) as host:
        swapping = asyncio.ensure_future(host.swap(plugins.write(tmp_path, "bad.py", plugins.GOOD + before)))
        while not gate.reached:
            await asyncio.sleep(0)
        assert host.phase is phase
        swapping.cancel()
        with pytest.raises(asyncio.CancelledError):
            await swapping
        assert (await host.tick()) == "1 of v1"


async def test_cancelled_tick_restores_the_old_version(host: Host, tmp_path: Path, gate: Gate) -> None:
    swapping = asyncio.ensure_future(host.swap(plugins.write(tmp_path, "bad.py", plugins.WAITS)))
    while host.phase is not Phase.PROBATION:
        await asyncio.sleep(0)
    ticking = asyncio.ensure_future(host.tick())
    while not host._tick_lock.locked():
        await asyncio.sleep(0)
    ticking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await ticking
    assert (await swapping).reason is Reason.CANCELLED
    assert (await host.tick()) == "1 of v1"


async def test_close_cancels_the_swap_and_rejects_new_ones(host: Host, tmp_path: Path) -> None:
    swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path)))
    while host.phase is not Phase.PROBATION:
        await asyncio.sleep(0)
    await host.close()
    outcome = await swapping
    assert outcome.reason is Reason.CANCELLED and host.version == "v1"
    with pytest.raises(hotswap.HotswapError, match="this host is closed"):
        await host.swap(plugins.good(tmp_path))


async def test_the_state_is_migrated(host: Host, tmp_path: Path) -> None:
    more = """
import dataclasses, lastgood

@dataclasses.dataclass
class Game:
    turns: int

CODEC = lastgood.StructCodec(Game, version=2)

def migrate(old, version):
    assert version == "v1"
    return Game(old.pop("turn"))

def tick(game):
    game.turns += 1
    return f"{game.turns} of {VERSION}"

def invariant(game):
    assert isinstance(game, Game)
"""
    await host.tick()
    outcome, said = await swap(host, plugins.good(tmp_path, more=more))
    assert outcome.live and turns(said) == list(range(2, len(said) + 2))
    async with host.between_ticks() as (code, state):
        assert code.version == "v2" and state.turns == len(said) + 1


async def test_state_without_migrate_goes_through_both_codecs(tmp_path: Path) -> None:
    source = """
import dataclasses, lastgood

@dataclasses.dataclass
class Game:
    turn: int
    by: str = ""
@MORE@
CODEC = lastgood.StructCodec(Game, version=@N@)
VERSION = "v@N@"

def tick(game):
    game.turn += 1
    return f"{game.turn} of {VERSION}"
"""
    texts = {1: "", 2: "    mana: int = 50", 3: "    must: int", 4: "    gold: int = 1"}
    paths = {}
    for number, more in texts.items():
        text = source.replace("@MORE@", more).replace("@N@", str(number))
        paths[number] = plugins.write(tmp_path, f"g{number}.py", text)
    paths[3].write_text(paths[3].read_text().replace('    by: str = ""\n', ""))
    code = hotswap.load(paths[1], name="game")
    async with Host(code, code.module.Game(0), limits=PATIENT) as host:
        outcome, _ = await swap(host, paths[2])
        assert outcome.live and host.state.mana == 50
        outcome, _ = await swap(host, paths[3])
        assert outcome.reason is Reason.MIGRATION and "missing required field `must`" in str(outcome.error)
        outcome, _ = await swap(host, paths[4])
        assert outcome.live and host.state.gold == 1 and not hasattr(host.state, "mana")


async def test_version_in_another_file_can_import_its_predecessor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A name that nobody gave is that of each file, and not handed on: `import old_rules` would mean the new one."""
    old = plugins.good(tmp_path, "old_rules.py", "v1")
    new = plugins.write(tmp_path, "new_rules.py", "from old_rules import tick\nVERSION = 'v2'\n")
    monkeypatch.syspath_prepend(tmp_path)
    async with Host(hotswap.load(old), plugins.start(), codec=plugins.COUNTER, limits=PATIENT) as host:
        outcome, _ = await swap(host, new)
        assert outcome.live, outcome.error


def loaded_rules() -> set[str]:
    gc.collect()
    return {one.__name__ for one in gc.get_objects() if isinstance(one, ModuleType) and "_lastgood_" in one.__name__}


async def test_old_versions_are_freed(host: Host, tmp_path: Path) -> None:
    """Many swaps, good and bad ones, and nothing of the modules that are gone is left."""
    path = plugins.good(tmp_path)
    bad = plugins.write(tmp_path, "bad.py", "VERSION = 'v2'\n" + plugins.CORRUPTS)
    host._limits = limits(probation_ticks=1)
    before = loaded_rules()
    for number in range(60):
        outcome, _ = await swap(host, bad if number % 4 == 3 else path)
        assert outcome.live == (number % 4 != 3)
    async with host.between_ticks() as (code, _):
        async with asyncio.timeout(30):  # a thread of the last bad one may still be ending
            while loaded_rules() - before != {code.alias}:
                await asyncio.sleep(0.01)
    assert threading.active_count() < 20


def late_package(folder: Path, version: str) -> Path:
    """A version that imports a part of itself in each tick."""
    root = folder / version / "game"
    root.mkdir(parents=True)
    (root / "late.py").write_text(f"BY = '{version}'\n")
    (root / "__init__.py").write_text(
        f"VERSION = '{version}'\n\ndef tick(state):\n    from game import late\n    return f'1 of {{late.BY}}'\n"
    )
    return root


async def test_previously_run_code_can_be_swapped_in_again(tmp_path: Path) -> None:
    """Back to code that was in charge before, the owner's or one that the host loaded; and to that in charge."""
    first = hotswap.load(late_package(tmp_path, "v1"))
    async with Host(first, plugins.start(), codec=plugins.COUNTER, limits=PATIENT) as host:
        assert (await swap(host, late_package(tmp_path, "v2")))[0].live
        async with host.between_ticks() as (second, _):
            pass
        for code in (first, second, second, first, first):
            assert (await swap(host, code))[0].live
            sys.modules.pop(f"{code.alias}.late", None)
            del code.module.late
            assert await host.tick() == f"1 of {code.version}"
    first.unload()


async def test_rejected_code_that_the_caller_loaded_stays_loaded(host: Host, tmp_path: Path) -> None:
    code = hotswap.load(plugins.write(tmp_path, "bad.py", "VERSION = 'v2'"))
    assert (await swap(host, code))[0].reason is Reason.IMPORT
    assert sys.modules[code.alias] is code.module
    code.unload()


async def test_host_requires_loaded_code_and_a_codec(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="not loaded code"):
        Host("rules.py", {})  # type: ignore[arg-type]
    code = hotswap.load(plugins.good(tmp_path))
    with pytest.raises(hotswap.HotswapError, match="defines no CODEC, and the host was given none"):
        Host(code, plugins.start())
    code.unload()


@pytest.mark.parametrize("wrong", [{"probation_ticks": 0}, {"tick_s": 0}, {"load_s": -1}, {"check_s": float("nan")}])
def test_limits_are_checked(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        limits(**wrong)
