"""On the path of nodes that `python -m benchmarks rooms --turns` starts. After SIGUSR2 a node appends to the file that
TURNS names each new record of processor time: of a turn of its loop, and of a garbage collection."""

import asyncio
import gc
import os
import signal
from time import thread_time

_longest_s = {"turn": 0.0, "collection": 0.0}
_began_s = dict(_longest_s)


def _end(kind: str) -> None:
    if (took_s := thread_time() - _began_s[kind]) > _longest_s[kind]:
        _longest_s[kind] = took_s
        with open(os.environ["TURNS"], "a") as file:
            file.write(f"{kind} {took_s}\n")


def _collecting(phase: str, facts: object) -> None:
    if phase == "stop":
        _end("collection")
    _began_s["collection"] = thread_time()


def _turn() -> None:
    _end("turn")
    _began_s["turn"] = thread_time()
    asyncio.get_running_loop().call_later(0.002, _turn)


def _begin() -> None:
    gc.callbacks.append(_collecting)
    gc.collect()  # a full one is too rare to wait for
    _began_s["turn"] = thread_time()
    _turn()


signal.signal(signal.SIGUSR2, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(_begin))
