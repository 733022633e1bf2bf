"""A sandbox module whose task needs a chosen amount of memory."""

from __future__ import annotations

import sys

import msgspec

from lastgood_server.cluster.sandbox.process import main, request_from_node


class Allocate(msgspec.Struct):
    mib: int
    calls_node: bool = False  # the memory is held until the node responds
    returns_data: bool = False


def allocate(task: Allocate) -> bytes:
    data = b"x" * (task.mib << 20)
    if task.calls_node:
        request_from_node()
    return data if task.returns_data else b"done"


if __name__ == "__main__":
    main(int(sys.argv[1]), Allocate, allocate)
