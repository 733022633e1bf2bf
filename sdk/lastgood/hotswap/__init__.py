"""Replaces code in a running service, and restores the old version if the new one fails.

    async with hotswap.Host(hotswap.load("rules_v1.py"), room=room) as host:
        while True:
            frame = await host.tick(inputs)       # in one task
    outcome = await host.swap("rules_v2.py")      # in another

`Host` is for asyncio and `ThreadHost` is for threads. The user guide is docs/hotswap.md. Read the code in this order:

1. `loading.py` and `imports.py` load several versions of the user's module, called the *rules*, side by side.
2. `core.py`, `game.py` and `swap_machine.py` define the public types, the checks of the rules and the phases of a swap.
3. `migrations.py`, `lineage.py`, `takeover.py` and `swap.py` determine how a version obtains its state.
4. `base.py` runs the ticks and swaps of both hosts, using `job_thread.py` and `tick_timings.py`.
5. `state_sync.py` stores the state in a room, and `memory.py` stores it in an arena.
"""

from lastgood.hotswap.core import BrokenRule, HotswapError, Limits, Outcome, Phase, Reason, SwapInProgress
from lastgood.hotswap.host import Host
from lastgood.hotswap.loading import Code, load
from lastgood.hotswap.migrations import Migrations
from lastgood.hotswap.state_sync import Health, WayBack
from lastgood.hotswap.takeover import Origin
from lastgood.hotswap.threads import ThreadHost

__all__ = [
    "BrokenRule",
    "Code",
    "Health",
    "Host",
    "HotswapError",
    "Limits",
    "Migrations",
    "Origin",
    "Outcome",
    "Phase",
    "Reason",
    "SwapInProgress",
    "ThreadHost",
    "WayBack",
    "load",
]
