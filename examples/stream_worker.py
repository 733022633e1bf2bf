"""Counts the words of a log, each exactly once: `python stream_worker.py ENDPOINTS LOG…`

Each log is a partition: a file to which lines are appended. Its space holds the word counts and the read offset.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

import lastgood


async def run_worker(store: lastgood.Store, log: Path) -> None:
    space = await store.space(f"words-{log.stem}", create=True)
    await space.take_over()  # fences off the previous worker, which may still be running
    while True:
        try:
            if (await space.info()).owner != space.owner:  # `space.owner` is this handle's own ID
                print(f"{log.stem}: another worker has taken over", flush=True)
                return
            await count_from_offset(space, await space.load(default={"offset": 0, "words": {}}), log)
        except lastgood.LastgoodError as error:  # after a rollback, takeover or timeout, reload the saved state
            print(f"{log.stem}: {error}", flush=True)
            await asyncio.sleep(0.1)


async def count_from_offset(space: lastgood.Space, state: dict[str, Any], log: Path) -> None:
    with log.open("rb") as lines:
        lines.seek(state["offset"])
        while True:
            batch = lines.readlines(1_000)
            if batch and not batch[-1].endswith(b"\n"):  # the last line is still being written
                lines.seek(-len(batch.pop()), 1)  # rewinds to the start of that line
            if not batch:
                await asyncio.sleep(0.1)
                continue
            for word in b"".join(batch).decode().split():
                state["words"][word] = state["words"].get(word, 0) + 1
            state["offset"] = lines.tell()
            await space.save(state)  # saves the counts and the offset atomically


async def main(endpoints: str, *logs: str) -> None:
    async with lastgood.connect(endpoints) as store:
        await asyncio.gather(*(run_worker(store, Path(log)) for log in logs))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
