"""Helpers that create asyncio hosts and swap their code."""

import asyncio
from pathlib import Path
from typing import Any

from lastgood import hotswap
from lastgood.hotswap import Host, Limits, Outcome
from tests.unit.sdk.hotswap import plugins

NEVER_S = 1000.0


PATIENT = Limits(probation_ticks=5, tick_s=30, load_s=30, migrate_s=30, check_s=30, guard_s=30, probation_s=60)
SHORT_S = 0.05


def limits(**other: float) -> Limits:
    return Limits(**{**vars(PATIENT), **other})


def made(tmp_path: Path, **options: Any) -> Host:
    """A host of v1, two turns old."""
    code = hotswap.load(plugins.good(tmp_path, "v1.py", "v1"), name="rules")
    return Host(code, plugins.start(), **{"codec": plugins.COUNTER, "limits": PATIENT, **options})


async def swap(host: Host, path: Any) -> tuple[Outcome, list[str]]:
    """Swaps while ticks go on; what those said."""
    swapping = asyncio.ensure_future(host.swap(path))
    said = []
    while not swapping.done():
        said.append(await host.tick())
        await asyncio.wait({swapping}, timeout=0.001)  # leaves the processor to the swap
    return await swapping, said


def turns(said: list[str]) -> list[int]:
    return [int(one.split()[0]) for one in said]


HANGS = "import builtins\n{}builtins.lastgood_test_gate.wait()\n"
