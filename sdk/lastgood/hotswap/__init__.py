"""Replaces code in a running service, and restores the old version if the new one fails.

    async with hotswap.Host(hotswap.load("rules_v1.py"), room=room) as host:
        while True:
            frame = await host.tick(inputs)       # in one task
    outcome = await host.swap("rules_v2.py")      # in another

`Host` is for asyncio, `ThreadHost` for threads; docs/hotswap.md is the guide. Reading order: `loading.py` and
`imports.py`, `core.py` (what a swap decides), `migrations.py`, `lineage.py`, `takeover.py` and `swap.py` (how a version
gets its state), `base.py` (both hosts), `state_sync.py` (the room), `memory.py` (an arena).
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
