"""A small heap on a simulated disk."""

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.pages.heap import Heap

PAGE = 4096


def make_heap(disk=None, **options) -> Heap:
    disk = disk or SimDisk()
    disk.makedirs("/h")
    return Heap(disk, "/h/pages", PAGE, **{"address_bytes": 1 << 24, "extent_bytes": 1 << 15, **options})
