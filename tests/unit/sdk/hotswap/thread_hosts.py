"""Helpers that create thread hosts and swap their code."""

from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from lastgood import hotswap
from lastgood.hotswap import Outcome, ThreadHost
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import PATIENT


def made(tmp_path: Path, **options: Any) -> ThreadHost:
    code = hotswap.load(plugins.good(tmp_path, "v1.py", "v1"), name="rules")
    return ThreadHost(code, plugins.start(), **{"codec": plugins.COUNTER, "limits": PATIENT, **options})


def swap(host: ThreadHost, pool: ThreadPoolExecutor, path: Any) -> tuple[Outcome, list[str]]:
    """Swaps in a thread while this one ticks."""
    swapping: Future[Outcome] = pool.submit(host.swap, path)
    said = []
    while not swapping.done():
        said.append(host.tick())
        wait([swapping], 0.001)  # leaves the processor to the swap
    return swapping.result(), said
