"""Snapshot transfers over real sockets: completion, deduplication, rate limits, peer selection and cancellation."""

import threading

import pytest

from lastgood_server.cluster.transfer.manifest import METADATA_CHUNK, UNDO_CHUNK
from tests.unit.cluster.transfer.fetching import fetch


def test_empty_node_receives_all_pages_and_chunks(world):
    source = world.source().fill(5).fill(1, pages=7)
    held = source.publish(meta=b"m" * 700_000, undo=b"u" * 10)
    server = world.serve(source)
    node = world.node().open()
    client = node.client([server.address], world.base_of(held))
    assert fetch(node, client) == world.image_of(source)
    assert b"".join([*node.store.chunks(METADATA_CHUNK), *node.store.chunks(UNDO_CHUNK)]) == b"m" * 700_000 + b"u" * 10
    (row,) = node.registry.rows()
    assert (row.state, row.done_bytes, row.resent_bytes, row.resumes) == ("done", row.total_bytes, 0, 0)
    assert row.total_bytes == 5 * 256 * 4096 + 10  # of undo records
    assert [kind for kind, _ in node.events] == ["transfer.started"]


def test_total_size_is_shown_only_after_planning(world):
    """Undo records come before anybody knows which pages are missing: they are not all there is."""
    source = world.source().fill(1)
    held = source.publish(undo=b"u" * 500_000)
    node = world.node().open()
    server = world.serve(source)
    client = node.client([server.address], world.base_of(held))
    plan, shown = node.store.plan, []

    def look():
        client._report_progress()
        shown.extend((row.done_bytes, row.total_bytes) for row in (client.list_entry.row, *server.registry.rows()))
        return plan()

    node.store.plan = look
    fetch(node, client)
    assert [total for _, total in shown] == [0, 0]
    assert node.registry.rows()[0].total_bytes == server.registry.rows()[0].total_bytes == 256 * 4096 + 500_000


def test_identical_pages_are_fetched_once(world):
    source = world.source().fill(2)
    same = bytes(range(256)) * 16
    source.write(0, range(100), 5, page=same)
    source.write(1, range(50), 6, page=same)
    held = source.publish()
    server = world.serve(source)
    node = world.node().open()
    fetch(node, node.client([server.address], world.base_of(held)))
    (row,) = node.registry.rows()
    assert row.total_bytes == (256 - 100 + 256 - 50 + 1) * 4096


@pytest.mark.parametrize("rate", [0, 4_000_000])
def test_transfer_respects_the_rate_limit(world, rate):
    import time

    source = world.source().fill(2)
    held = source.publish()
    server = world.serve(source)
    node = world.node().open()
    began = time.monotonic()
    assert fetch(node, node.client([server.address], world.base_of(held), rate=rate)) == world.image_of(source)
    if rate:
        assert time.monotonic() - began > 2 * 256 * 4096 / rate * 0.7
        assert node.registry.rows()[0].limit_bytes_per_s == rate


def test_peer_without_a_checkpoint_is_skipped(world):
    empty, full = world.source("empty"), world.source("full").fill(1)
    held = full.publish()
    node = world.node().open()
    client = node.client([world.serve(empty).address, world.serve(full).address], world.base_of(held))
    assert fetch(node, client) == world.image_of(full)


def test_close_makes_run_raise_transfer_stopped(world):
    from lastgood_server.cluster.transfer.client import TransferStopped

    source = world.source()
    server = world.serve(source)
    node = world.node().open()
    source.fill(1)
    held = source.publish()
    source.held = None
    client = node.client([server.address], world.base_of(held))
    ended = []

    def run():
        with pytest.raises(TransferStopped):
            client.run()
        ended.append(True)

    thread = threading.Thread(target=run)
    thread.start()
    client.close()
    thread.join(60)
    assert ended == [True]
