"""Fills disks and spaces."""

import asyncio
import random

import lastgood

MIB = 1 << 20


def take_all(folder: str) -> None:
    """Another program fills that disk to the last byte."""
    with open(f"{folder}/foreign", "wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(MIB))
        except OSError:
            return


PAGE = 65536


def fill(endpoints: list[str], name: str, mib: int, *, seed: int = 1, page_size: int = PAGE) -> bytes:
    """A space of `mib` MiB, half of it easy to pack, with the snapshot `one`; then some changes and `two`."""
    chance = random.Random(seed)
    content = bytearray(b"".join(chance.randbytes(MIB // 2) + bytes(MIB // 2) for _ in range(mib)))

    async def work() -> None:
        async with lastgood.connect(endpoints) as store:
            space = await store.space(name, create=True, page_size=page_size)
            await asyncio.gather(
                *(space.write(at, bytes(content[at : at + MIB])) for at in range(0, len(content), MIB))
            )
            await space.snapshot("one")
            for at in (5, len(content) // 2, len(content) - 3):
                content[at : at + 3] = b"new"
                await space.write(at, b"new")
            await space.tx([(at, bytes(10)) for at in range(7 * PAGE, 9 * PAGE, 4096)], size=len(content) - 1)
            for at in range(7 * PAGE, 9 * PAGE, 4096):
                content[at : at + 10] = bytes(10)
            await space.snapshot("two")

    asyncio.run(work())
    return bytes(content[:-1])
