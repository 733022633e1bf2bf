"""A program as users of this release write it. It must run unchanged with every later release.

Usage: python program.py URL,URL,URL. It deletes its spaces, because it runs several times on the same cluster.
"""

import asyncio
import sys

import lastgood

PREFIX = "program-table:"


async def main():
    async with lastgood.connect(sys.argv[1], program="casino 1.0") as store:
        table = await store.space(f"{PREFIX}1", create=True)
        await table.save({"bet": 5, "chat": []})
        good = await table.snapshot("good")
        await table.save({"bet": -5, "chat": ["hi"]})
        assert [listed.space async for listed in await store.states(PREFIX)] == [table.name]

        result = await store.rollback(prefix=PREFIX, where="bet < 0", only="bet")
        assert await table.load() == {"bet": 5, "chat": ["hi"]}
        await store.rollback(to=result.undo)
        assert await table.load() == {"bet": -5, "chat": ["hi"]}
        assert await table.load(at=good) == {"bet": 5, "chat": []}

        assert (await store.delete_many(prefix=PREFIX)).deleted == [table.name]
    print("ok")


asyncio.run(main())
