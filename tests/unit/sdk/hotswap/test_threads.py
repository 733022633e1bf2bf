"""Swaps with `ThreadHost`."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Phase, Reason, ThreadHost
from lastgood.hotswap.threads import _FairLock
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import HANGS, PATIENT, SHORT_S, limits, turns
from tests.unit.sdk.hotswap.plugins import Gate
from tests.unit.sdk.hotswap.thread_hosts import made, swap


def test_good_version_goes_live_without_losing_ticks(tmp_path: Path) -> None:
    with made(tmp_path) as host, ThreadPoolExecutor(1) as pool:
        outcome, said = swap(host, pool, plugins.good(tmp_path))
        assert outcome.live and outcome.ticks == 5 and host.version == "v2"
        assert turns(said) == list(range(1, len(said) + 1))
        with host.between_ticks() as (code, state):
            assert code.version == "v2" and state["turn"] == len(said)


@pytest.mark.parametrize(
    ("source", "reason", "phase"),
    [
        ("import nothing_like_it", Reason.IMPORT, Phase.LOADING),
        (plugins.GOOD + "\ndef migrate(state, version): return None", Reason.MIGRATION, Phase.MIGRATING),
        (plugins.GOOD + "\ndef health_check(state): raise OSError", Reason.HEALTH, Phase.CHECKING),
        ("VERSION = 'v2'\n" + plugins.BAD_TICK_3, Reason.TICK, Phase.PROBATION),
        ("VERSION = 'v2'\n" + plugins.CORRUPTS, Reason.INVARIANT, Phase.PROBATION),
    ],
)
def test_bad_version_is_rolled_back(tmp_path: Path, source: str, reason: Reason, phase: Phase) -> None:
    with made(tmp_path) as host, ThreadPoolExecutor(1) as pool:
        outcome, said = swap(host, pool, plugins.write(tmp_path, "bad.py", source))
        assert (outcome.live, outcome.reason, outcome.phase) == (False, reason, phase)
        kept = [one for one in said if one.endswith("v1")]
        assert turns(kept) == list(range(1, len(kept) + 1)) and len(said) - len(kept) == outcome.ticks
        assert host.version == "v1" and host.phase is Phase.LIVE
        assert swap(host, pool, plugins.good(tmp_path))[0].live


@pytest.mark.parametrize(
    ("source", "limit"),
    [
        (plugins.SPINS, "tick_s"),
        (plugins.WAITS, "tick_s"),
        (plugins.GOOD + HANGS.format("def health_check(state): "), "check_s"),
        (HANGS.format(""), "load_s"),
    ],
)
def test_hanging_version_is_rolled_back(tmp_path: Path, gate: Gate, source: str, limit: str) -> None:
    with made(tmp_path, limits=limits(**{limit: SHORT_S})) as host, ThreadPoolExecutor(1) as pool:
        outcome, said = swap(host, pool, plugins.write(tmp_path, "bad.py", source))
        assert outcome.reason is Reason.HANG and turns(said) == list(range(1, len(said) + 1))
        assert host.state == {"turn": len(said), "by": "v1"}


def test_swap_is_rejected_during_another_swap_and_after_close(tmp_path: Path) -> None:
    with made(tmp_path) as host, ThreadPoolExecutor(1) as pool:
        swapping = pool.submit(host.swap, plugins.good(tmp_path))
        while host.phase is not Phase.PROBATION:
            threading.Event().wait(0.001)
        with pytest.raises(hotswap.SwapInProgress):
            host.swap(plugins.good(tmp_path))
        host.close()
        assert swapping.result(10).reason is Reason.CANCELLED and host.tick() == "1 of v1"
        with pytest.raises(hotswap.HotswapError, match="closed"):
            host.swap(plugins.good(tmp_path))


def test_probation_without_ticks_fails_as_unused(tmp_path: Path) -> None:
    with made(tmp_path, limits=limits(probation_s=SHORT_S)) as host:
        assert host.swap(plugins.good(tmp_path)).reason is Reason.UNUSED and host.version == "v1"


def test_ticks_from_many_threads_each_run_once(tmp_path: Path) -> None:
    """Every turn is made once, whoever makes it."""
    with made(tmp_path) as host, ThreadPoolExecutor(5) as pool:
        swapping = pool.submit(host.swap, plugins.good(tmp_path))

        def work() -> list[str]:
            said = []
            while not swapping.done():
                said.append(host.tick())
            return said

        said = [one for future in [pool.submit(work) for _ in range(4)] for one in future.result()]
        assert swapping.result().live and sorted(turns(said)) == list(range(1, len(said) + 1))


def test_lock_is_granted_in_order_of_arrival() -> None:
    lock = _FairLock()
    order: list[int] = []

    def take(number: int) -> None:
        with lock:
            order.append(number)

    with lock:
        threads = []
        for number in range(5):
            threads.append(threading.Thread(target=take, args=(number,)))
            threads[-1].start()
            while len(lock._waiting) <= number:
                threading.Event().wait(0.001)
    for thread in threads:
        thread.join(60)
    assert order == [0, 1, 2, 3, 4]


def test_thread_host_saves_and_loads_its_room(tmp_path: Path, url: str) -> None:
    """What test_room.py shows of the other host, once through."""
    source = plugins.GOOD + "\ndef new_state(): return {'turn': 0}\ndef invariant(state): return state['turn'] >= 0\n"
    code = hotswap.load(plugins.write(tmp_path, "v1.py", source, "v1"), name="rules")
    with lastgood.sync.connect(url) as store, ThreadPoolExecutor(1) as pool:
        room = store.space("room", create=True)
        with ThreadHost(code, room=room, limits=PATIENT, save_every_s=0.001) as host:
            while room.load()["turn"] < 3:
                host.tick()
            bad, _ = swap(host, pool, plugins.write(tmp_path, "bad.py", "VERSION = 'v2'\n" + plugins.CORRUPTS))
            assert bad.reason is Reason.INVARIANT and host.version == "v1" and room.load()["turn"] >= 3
            good, _ = swap(host, pool, plugins.good(tmp_path))
            assert (
                good.live
                and room.load()["by"] == "v2"
                and [one.state for one in store.updates()] == [*("confirmed", "aborted")]
            )
            assert host.take_back().version == "v1" and host.health.failures == 0
            assert room.load() == host.state
            host.tick()
        assert room.load() == host.state and host.state["by"] == "v1"
        other = ThreadHost(code, room=room, limits=PATIENT)
        with other:
            assert other.state == host.state
