"""A sandbox module whose task needs a chosen amount of memory."""

import mmap
import sys

import msgspec

from lastgood_server.cluster.sandbox.process import main, request_from_node


class Allocate(msgspec.Struct):
    mib: int
    calls_node: bool = False  # the memory is held until the node responds
    never_ends: bool = False
    returns_data: bool = False
    # How a failed allocation shows instead of MemoryError: "SystemError" or "endless loop".
    failure: str | None = None


def _map_in_pieces(task: Allocate) -> bytes:
    pieces = []
    try:
        while len(pieces) < 4 * task.mib:
            pieces.append(mmap.mmap(-1, 1 << 18))
    except OSError:
        while task.failure == "endless loop":
            pass
        raise SystemError("error return without exception set") from None
    return b"done"


def allocate(task: Allocate) -> bytes:
    if task.failure is not None:
        return _map_in_pieces(task)
    data = b"x" * (task.mib << 20)
    while task.never_ends:
        pass
    if task.calls_node:
        request_from_node()
    return data if task.returns_data else b"done"


if __name__ == "__main__":
    main(int(sys.argv[1]), Allocate, allocate)
