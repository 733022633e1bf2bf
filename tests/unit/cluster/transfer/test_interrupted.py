"""A snapshot transfer resumes after lost connections, corrupt frames, receiver restarts and sender failures."""

import os
import threading
import time

import pytest

from lastgood_server.cluster.transfer.manifest import METADATA_CHUNK
from lastgood_server.cluster.transfer.settings import TransferSettings
from lastgood_server.cluster.transfer.wire import TransferSocket
from tests.tiers import slow_after
from tests.unit.cluster.transfer.fetching import fetch

MIB = 1 << 20


def twins(world, leaves):
    """Two sources with the same content, in other slots."""
    first, second = world.source("first", seed=5).fill(leaves), world.source("second", seed=5)
    second.heap.ensure_free_slots(9)
    second.spare = [second.heap.alloc() for _ in range(9)]
    return first, second.fill(leaves)


def only_row(registry):
    (row,) = registry.rows()
    return row


@pytest.mark.parametrize("percent", slow_after(1, [50, 10, 90]))
def test_lost_connection_resends_at_most_one_mebibyte(world, percent):
    source = world.source().fill(32)
    held = source.publish()
    server = world.serve(source)
    proxy = world.proxy(server.address, [percent * 32 * MIB // 100])
    node = world.node().open()
    image = fetch(node, node.client([proxy.address], world.base_of(held)))
    assert image == world.image_of(source)
    sent, received = only_row(server.registry), only_row(node.registry)
    assert sent.resent_bytes <= MIB and received.resent_bytes <= MIB
    assert (sent.done_bytes, received.done_bytes, received.resumes) == (32 * MIB, 32 * MIB, 1)
    assert [kind for kind, _ in node.events] == ["transfer.started", "transfer.resumed"]
    assert len(proxy.passed) == 2


def test_pages_whose_sending_fails_count_once(world, monkeypatch):
    source, send, failed = world.source().fill(2), TransferSocket.send, []

    def failing(wire, *parts):
        if not failed and sum(map(len, parts)) > MIB // 4:
            failed.append(wire)
            raise BrokenPipeError
        send(wire, *parts)

    held, server, node = source.publish(), world.serve(source), world.node().open()
    monkeypatch.setattr(TransferSocket, "send", failing)
    assert fetch(node, node.client([server.address], world.base_of(held))) == world.image_of(source)
    assert (len(failed), only_row(server.registry).done_bytes) == (1, 2 * MIB)


def test_each_of_many_lost_connections_resends_at_most_one_mebibyte(world):
    source = world.source().fill(24)
    held = source.publish(meta=os.urandom(3 * MIB))
    server = world.serve(source)
    proxy = world.proxy(server.address, [700_000 + 611_111 * number for number in range(12)])
    node = world.node().open()
    image = fetch(node, node.client([proxy.address], world.base_of(held)))
    assert image == world.image_of(source)
    cuts = len(proxy.passed) - 1
    assert cuts >= 5
    assert only_row(server.registry).resent_bytes <= cuts * MIB


def test_corruption_in_any_frame_is_detected_and_retried(world):
    """One damaged byte a connection, spread over all frames of a small transfer: the result is right all the same."""
    source = world.source().fill(1, pages=20)
    held = source.publish(meta=os.urandom(30_000))
    server = world.serve(source)
    clean = world.node("clean").open()
    counting = world.proxy(server.address)
    fetch(clean, clean.client([counting.address], world.base_of(held)))
    total = counting.passed[0]
    for flip in [*range(0, 200, 13), *range(200, total, total // 12)]:
        proxy = world.proxy(server.address, [("flip", flip)])
        node = world.node(f"flip{flip}").open()
        settings = TransferSettings()  # a length that was damaged is found out by silence
        image = fetch(node, node.client([proxy.address], world.base_of(held), transfer=f"t{flip}", settings=settings))
        assert image == world.image_of(source)
        assert next(node.store.chunks(METADATA_CHUNK)) == source.held.chunks.read([0])[0]
        assert len(proxy.passed) >= 2, f"byte {flip} was damaged and believed"
        node.heaps.close()


def test_slots_of_an_interrupted_transfer_stay_reserved_after_a_restart(world):
    """After a kill the node goes on living: what it writes must not land in slots that hold received pages."""
    from lastgood_server.cluster.transfer.client import TransferStopped

    source = world.source().fill(8)
    held = source.publish()
    server = world.serve(source)
    proxy = world.proxy(server.address, [5 * MIB])
    node = world.node().open()
    client = node.client([proxy.address], world.base_of(held))
    proxy.at_cut = lambda number: client.close()
    with pytest.raises(TransferStopped):
        client.run()
    received = node.store.done_bytes
    assert received >= 3 * MIB
    node.heaps.close()
    again = world.node().open()
    heap = again.heaps.get(4096)
    for _ in range(2000):
        slot = heap.alloc()
        heap.view[slot * 4096 : slot * 4096 + 4096] = b"\xee" * 4096
    image = fetch(again, again.client([server.address], world.base_of(held)))
    assert image == world.image_of(source)
    assert only_row(server.registry).resent_bytes <= MIB
    again.store.discard()
    assert not again.progress.exists


def test_another_sender_resumes_without_resending_verified_pages(world):
    """Another peer with the same checkpoint goes on: its slots differ, its manifest does not."""
    first, second = twins(world, 24)
    held = first.publish()
    assert second.publish().manifest.digest == held.manifest.digest
    gone, stays = world.serve(first), world.serve(second, node="n2")
    proxy = world.proxy(gone.address, [12 * MIB])
    node = world.node().open()
    proxy.at_cut = lambda number: (gone.stop(), proxy.stop())
    image = fetch(node, node.client([proxy.address, stays.address], world.base_of(held)))
    assert image == world.image_of(first)
    assert only_row(node.registry).resent_bytes <= MIB
    sent_bytes = sum(only_row(peer.registry).done_bytes for peer in (gone, stays))
    assert 24 * MIB <= sent_bytes <= 25 * MIB


def test_resuming_with_a_newer_checkpoint_keeps_the_received_data(world):
    source = world.source().fill(24)
    held = source.publish(index=10)
    server = world.serve(source)
    proxy = world.proxy(server.address, [12 * MIB])
    node = world.node().open()

    def restart(number):
        server.stop()
        source.write(3, range(5), version=9)
        source.write(30, range(40), version=9)
        source.publish(index=50)
        proxy.target = world.serve(source).address

    proxy.at_cut = restart
    client = node.client([proxy.address], world.base_of(held))
    manifest = client.run()
    assert manifest.index == 50
    assert node.image(manifest) == world.image_of(source)
    assert client.list_entry.row.resent_bytes <= MIB
    assert proxy.passed[1] <= 24 * MIB - 12 * MIB + 3 * MIB


@pytest.mark.parametrize("noticed", [False, True])
def test_page_corrupt_on_the_sender_is_fetched_from_another_peer(world, noticed):
    first, second = twins(world, 2)
    held = first.publish()
    second.publish()
    slot = int(first.leaves[1].slots[17])
    image = world.image_of(second)
    first.heap.view[slot * 4096] ^= 1
    if noticed:
        first.heap.flags[slot] &= 253  # as after a restart: it is verified before it is sent
    node = world.node().open()
    client = node.client([world.serve(first).address, world.serve(second, node="n2").address], world.base_of(held))
    assert fetch(node, client) == image
    assert (node.registry.counters.rejected_frames == 0) is noticed


def test_progress_never_decreases_across_interruptions_and_checkpoints(world):
    first, second = twins(world, 24)
    held = first.publish(index=10)
    second.write(3, range(0, 256, 4), version=9)
    second.publish(index=50)
    server = world.serve(first)
    proxy = world.proxy(server.address, [3 * MIB, 5 * MIB, 2 * MIB])
    proxy.at_cut = lambda number: (server.stop(), proxy.stop()) if number == 2 else None
    node = world.node().open()
    addresses = [proxy.address, world.serve(second, node="n2").address]
    client = node.client(addresses, world.base_of(held))
    seen, ended = [], threading.Event()

    def sample():
        while not ended.is_set():
            seen.append((client.list_entry.status().done_bytes, client.list_entry.status().total_bytes))
            time.sleep(0.001)

    watch = threading.Thread(target=sample)
    watch.start()
    manifest = client.run()
    ended.set()
    watch.join()
    assert manifest.index == 50
    done = [one for one, _ in seen]
    assert done == sorted(done)
    assert all(one <= total or total == 0 for one, total in seen)
