"""A worker of the `locks` scenario. While it holds one contested lock, it appends the ID of its turn to a state.

python -m lastgood_server.chaos.clients.lock_worker NAME FILE URL...

It prints one JSON event per line, and ends its turn on SIGUSR1. Within its block, it also locks FILE. The kernel frees
that lock only when the block ends or the process dies, so it is an independent witness of overlapping blocks.
"""

import asyncio
import fcntl
import json
import signal
import sys
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import lastgood

HOLDER_S = 9.0  # the lowest value with which blocks must not overlap
TICK_S = 0.1


def _report(event: str, turn: str, token: int) -> None:
    print(json.dumps({"event": event, "turn": turn, "token": token}), flush=True)


async def _take_turn(store: lastgood.Store, name: str, witness_path: Path, must_leave: asyncio.Event) -> None:
    turn = uuid4().hex[:8]
    async with store.lock(name, holder_s=HOLDER_S) as lock:
        must_leave.clear()
        with witness_path.open("a") as witness:
            try:
                fcntl.flock(witness, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                _report("overlapped", turn, lock.token)
            _report("entered", turn, lock.token)
            while not must_leave.is_set():
                with suppress(lastgood.LastgoodError):  # only the loss of the lock may end the block, by cancelling it
                    match = await lock.space(create=True)
                    await match.change(lambda state: state["ticks"].append(turn), default={"ticks": []})
                    _report("saved", turn, lock.token)
                await asyncio.sleep(TICK_S)


async def _compete(name: str, witness_path: Path, urls: list[str]) -> None:
    must_leave = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, must_leave.set)
    while True:
        with suppress(lastgood.LastgoodError):
            async with lastgood.connect(urls) as store:
                while True:
                    await _take_turn(store, name, witness_path, must_leave)
                    await asyncio.sleep(TICK_S)  # locks are not fair
        await asyncio.sleep(TICK_S)


if __name__ == "__main__":
    asyncio.run(_compete(sys.argv[1], Path(sys.argv[2]), sys.argv[3:]))
