"""The archive retains each resolution for as long as docs/history.md says, and never stores a corrupt copy."""

import pytest

from lastgood_server.node.archive import run_copy
from lastgood_server.node.archive.blocks import EncodedBlock
from lastgood_server.node.log.commands import Tx
from tests.unit.cluster.archive.members import DAY_S, ROOMS, WORLD, assert_has_everything

pytestmark = pytest.mark.promise(of="history")


@pytest.mark.parametrize(("resolution_s", "retention_days"), [(2, 1), (60, 7), (3_600, 30), (DAY_S, 365)])
async def test_each_resolution_is_readable_until_the_end_of_its_retention(cluster_of, resolution_s, retention_days):
    members = cluster_of(ROOMS | WORLD, count=1)
    (member,) = members.all
    started_ms = members.wall_ms

    async def save_and_wait(seconds):
        for name in members.sizes:
            members.change(Tx(name, [(0, members.rng.randbytes(40))]))
        await members.wait(1)
        await members.wait(seconds)

    last_moments_ms = []
    for _ in range(5):
        await save_and_wait(2 * resolution_s)
        last_moments_ms.append(members.wall_ms - 500)
    await save_and_wait(retention_days * DAY_S - (members.wall_ms - started_ms) // 1_000 - 600)
    for _ in range(4):  # gives the archive time to thin its history
        await save_and_wait(61)
    for name in members.sizes:
        for at_ms in last_moments_ms:
            assert await member.has(name, at_ms), (name, at_ms - started_ms)


@pytest.mark.parametrize("part", EncodedBlock._fields)
async def test_block_that_was_corrupted_before_it_was_sent_is_fetched_again(cluster_of, monkeypatch, part):
    members = cluster_of({"room": 900}, count=2)
    source, replaced = members.all
    await members.play(3, seconds=61)
    await replaced.replace()
    batch_for_gaps = run_copy.batch_for_gaps

    def corrupt_batch_for_gaps(*arguments, **options):
        batch = batch_for_gaps(*arguments, **options)
        blocks = [(block._replace(**{part: getattr(block, part)[:-1]}), rows) for block, rows in batch.blocks]
        return batch._replace(blocks=blocks)

    with monkeypatch.context() as patched:
        patched.setattr(run_copy, "batch_for_gaps", corrupt_batch_for_gaps)
        assert await members.fill() == ["complete", "waiting"]
    await members.wait(600)
    assert await members.fill() == ["complete", "complete"]
    source.is_reachable = False
    await assert_has_everything(members, replaced)
