"""A receiver on a disk whose power can be cut."""

from lastgood_server.cluster.transfer.frames import (
    FrameKind,
    PageCodec,
    decode_chunk_requests,
    decode_leaf_requests,
    decode_page_requests,
    encode_bitmap,
)
from lastgood_server.cluster.transfer.leaf_entries import encode_leaf
from lastgood_server.cluster.transfer.progress_file import ProgressFile
from lastgood_server.cluster.transfer.store import TransferStore
from lastgood_server.node.pages.heap import HeapSet
from tests.unit.cluster.transfer.columns import Columns

OPTIONS = {"address_bytes": 1 << 26, "extent_bytes": 1 << 18}


class Receiver:
    """A `TransferStore` on a disk that can lose power, without sockets or threads."""

    def __init__(self, disk, world):
        self.disk = disk
        disk.makedirs("/n")
        self.heaps = HeapSet(disk, "/n", **OPTIONS)
        self.store = TransferStore(heaps=self.heaps, progress=ProgressFile(disk, "/n"), on_loop=lambda work: work())
        self.local = world.local(self.heaps)
        self.asked = []

    def run(self, held, chance=None):
        """All of a transfer in order; durable at moments that `chance` picks, and at the end."""
        store = self.store
        store.open()
        waiting = list(store.compare(held.manifest, self.local))
        while waiting:
            ask = waiting.pop(0)
            body = store.encode_request(ask)
            if ask.kind is FrameKind.GET_LEAVES:
                rows = decode_leaf_requests(body).tolist()
                sent = b"".join(encode_leaf(leaf_id, held.entries(leaf_id), since=since) for leaf_id, since in rows)
                waiting += store.store_leaves(ask, sent)
            else:
                raw = b"".join(held.chunks.read(decode_chunk_requests(body).tolist()))
                store.store_chunks(ask, raw, PageCodec.RAW)
        for ask in store.plan():
            size, digests = decode_page_requests(store.encode_request(ask))
            self.asked += digests.tolist()
            slots = held.pages.slots(size, digests)
            body = b"".join(held.pages.views(size, slots)) + encode_bitmap(slots != 0)
            assert store.store_pages(ask, memoryview(body), PageCodec.RAW) == (len(slots) * size, ())
            if chance is not None and chance.random() < 0.4:
                store.sync()
        store.sync()

    def image(self, manifest):
        found = {}
        heap = self.heaps.get(4096)
        for leaf_id, row in enumerate(manifest.leaves):
            entries, slots = self.store.leaves([leaf_id])[0]
            pages = [bytes(heap.page(slot)) if slot else None for slot in slots.tolist()]
            _, versions, marks, _ = Columns.of(entries)
            found[int(row["leaf_no"])] = pages, versions.tolist(), marks.tolist()
        return found
