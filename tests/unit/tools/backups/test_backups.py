"""Tests the memory use of restoring a chain, and the order of steps when a backup begins."""

import random

import msgspec
import pytest

import lastgood
from lastgood_server.tools.backups import restoring
from lastgood_server.tools.backups.begin import PendingBackup, begin
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.sources import Pages
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode
from tests.unit.tools.streams.memory_repository import Memory, backup
from tests.unit.tools.streams.sample_streams import frames, head

PAGE = 65536


async def test_long_chain_is_read_in_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each begins with a part of up to 16 MiB, and there may be hundreds."""
    repository = Repository(Memory({}, random.Random(1)))
    chain = []
    for number in range(8):
        one = backup(number, number - 1 if number else None)
        one = msgspec.structs.replace(one, page_size=PAGE, size=16 * PAGE, pages=16)
        base = bytes.fromhex(one.base_root) if one.base_root is not None else None
        made = head(16, page_size=PAGE, root=bytes.fromhex(one.root), base=base)
        await repository.objects.put(f"{one.prefix}part-00000000", b"".join(frames(made)))
        chain.append(one)
    monkeypatch.setattr(restoring, "CACHED_BYTES_MAX", 3 << 20)
    sources = await restoring._open_all(repository, chain)
    assert 0 < sum(source.cached_bytes for source in sources) <= 3 << 20
    whole = restoring.Chain(sources)
    assert [item.frame.number async for item in whole.items(0) if isinstance(item, Pages)] == list(range(8))


async def test_snapshots_are_pinned_before_backups_are_announced() -> None:
    """Rings go on turning: a service that takes a snapshot every second pushes one out in a quarter of a minute."""
    cluster = FakeCluster()
    node = FakeNode(cluster, 0)
    await node.start()

    class Slow(Memory):
        async def put(self, name: str, body: bytes) -> None:
            for space in cluster.spaces.values():
                space.snapshots = [one for one in space.snapshots if one["pins"]]
            await super().put(name, body)

    async with lastgood.connect(node.url) as store:
        for name in "abc":
            await store.space(name, create=True)
        begun = await begin(store, Repository(Slow({}, random.Random(1))), ["a", "b", "c"], full_every=30)
    await node.stop()
    assert [type(one) for one in begun.values()] == [PendingBackup] * 3
