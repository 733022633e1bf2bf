"""Counts the words of a log, each exactly once: `python stream_worker.py ENDPOINTS LOG…`

Each log is a partition, a file that grows by whole lines. Its space holds what was counted, and how far.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

import lastgood


async def count(store: lastgood.Store, log: Path) -> None:
    space = await store.space(f"words-{log.stem}", create=True)
    await space.take_over()  # whoever counted here before, and may still run, can't save any more
    while True:
        try:
            if (await space.info()).owner != space.owner:
                print(f"{log.stem}: another worker goes on", flush=True)
                return
            await go_on(space, await space.load(default={"offset": 0, "words": {}}), log)
        except lastgood.LastgoodError as error:  # a rollback, another worker, no answer: the space knows what counts
            print(f"{log.stem}: {error}", flush=True)
            await asyncio.sleep(0.1)


async def go_on(space: lastgood.Space, state: dict[str, Any], log: Path) -> None:
    with log.open("rb") as lines:
        lines.seek(state["offset"])
        while True:
            batch = lines.readlines(1_000)
            if batch and not batch[-1].endswith(b"\n"):  # it is still being written
                lines.seek(-len(batch.pop()), 1)
            if not batch:
                await asyncio.sleep(0.1)
                continue
            for word in b"".join(batch).decode().split():
                state["words"][word] = state["words"].get(word, 0) + 1
            state["offset"] = lines.tell()
            await space.save(state)  # both or neither


async def main(endpoints: str, *logs: str) -> None:
    async with lastgood.connect(endpoints) as store:
        await asyncio.gather(*(count(store, Path(log)) for log in logs))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
