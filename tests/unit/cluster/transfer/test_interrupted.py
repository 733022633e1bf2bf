"""A transfer that is interrupted goes on where it stopped: cuts, damage, stopped receivers, senders that are gone."""

from __future__ import annotations

import os
import threading
import time

import pytest

from lastgood_server.cluster.transfer.manifest import META
from lastgood_server.cluster.transfer.settings import TransferSettings
from lastgood_server.cluster.transfer.wire import TransferSocket
from tests.tiers import slow_after
from tests.unit.cluster.transfer.fetching import fetch

MIB = 1 << 20


def twins(world, leaves):
    """Two sources with the same content, in other slots."""
    first, second = world.source("first", seed=5).fill(leaves), world.source("second", seed=5)
    second.heap.ensure(9)
    second.spare = [second.heap.alloc() for _ in range(9)]
    return first, second.fill(leaves)


def only_row(registry):
    (row,) = registry.rows()
    return row


@pytest.mark.parametrize("percent", slow_after(1, [50, 10, 90]))
def test_a_cut_costs_at_most_a_mebibyte(world, percent):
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


def test_many_cuts_each_cost_at_most_a_mebibyte(world):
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


def test_every_frame_damaged_in_turn_is_refused(world):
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
        assert next(node.store.chunks(META)) == source.held.chunks.read([0])[0]
        assert len(proxy.passed) >= 2, f"byte {flip} was damaged and believed"
        node.heaps.close()


def test_slots_of_an_interrupted_transfer_are_not_given_to_others(world):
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


def test_a_sender_that_is_gone_is_replaced_and_nothing_verified_comes_twice(world):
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


def test_a_newer_checkpoint_is_taken_and_everything_received_is_kept(world):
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
    assert client.tracked.row.resent_bytes <= MIB
    assert proxy.passed[1] <= 24 * MIB - 12 * MIB + 3 * MIB


@pytest.mark.parametrize("noticed", [False, True])
def test_a_page_that_rotted_at_the_sender_comes_from_another(world, noticed):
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


def test_progress_never_falls_over_cuts_and_a_newer_state(world):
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
            seen.append((client.tracked.status().done_bytes, client.tracked.status().total_bytes))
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
