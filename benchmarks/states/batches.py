"""CPU time of three nodes per room, for single HTTP requests, batch saves and listings of 1,000 rooms. If etcd is on
the PATH, its single requests, transactions and range reads are measured too. The archive is disabled, because its
periodic work would be attributed to whichever measurement happens to be running."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import cycle
from random import randrange, sample
from urllib.parse import urlsplit

import uvloop

from benchmarks import grpc_load, http_load
from benchmarks.etcd_nodes import EtcdNodes, missing
from benchmarks.harness import Report, leader_of, local_cluster, machine, options, processor_s_with_children
from benchmarks.states.etcd import PUT, RANGE
from benchmarks.states.rooms import CLIENTS, Load, Rooms

ROOMS = 1_000
ETCD_TXN_PUTS = 128  # etcd's default limit
SETTLE_S = 6  # until the nodes have compared their states after the saves

Measurement = tuple[Load, int, Callable[[], float]]  # the load, rooms per request, and the nodes' CPU clock


def _of_lastgood(rooms: Rooms) -> dict[str, Measurement]:
    port, path = urlsplit(leader_of(rooms.cluster).http).port or 0, b"/v1/spaces/room-%d/state"

    def batch() -> bytes:
        saves = b",".join(b'{"space":"room-%d","state":%b}' % (room, rooms.next_text(room)) for room in range(ROOMS))
        return http_load.request(b"POST", b"/v1/states", b'{"atomic":false,"saves":[%b]}' % saves)

    def cpu_s() -> float:
        return sum(map(processor_s_with_children, rooms.cluster.nodes))

    requests = {
        "single_load": (1, lambda: http_load.request(b"GET", path % randrange(ROOMS))),
        "listing": (ROOMS, lambda: http_load.request(b"GET", b"/v1/states?limit=%d" % ROOMS)),
        "single_save": (1, lambda: http_load.request(b"PUT", path % (room := next(in_turn)), rooms.next_text(room))),
        "batch_save": (ROOMS, batch),
    }
    in_turn = cycle(range(ROOMS))  # concurrent saves of one room would be retried
    return {
        name: (partial(http_load.load, port, CLIENTS if count == 1 else 1, make=make), count, cpu_s)
        for name, (count, make) in requests.items()
    }


def _of_etcd(rooms: Rooms, etcd: EtcdNodes) -> dict[str, Measurement]:
    port = etcd.client[etcd.leader()]

    def put(room: int) -> bytes:
        return grpc_load.message(b"room-%d" % room, rooms.next_text(room))

    def field_2(value: bytes) -> bytes:  # `TxnRequest.success` and `RequestOp.request_put`
        return b"\x12" + grpc_load.message(value)[1:]

    def txn() -> bytes:
        return b"".join(field_2(field_2(put(room))) for room in sample(range(ROOMS), ETCD_TXN_PUTS))

    requests = {
        "etcd_get": (1, RANGE, lambda: grpc_load.message(b"room-%d" % randrange(ROOMS))),
        "etcd_range": (ROOMS, RANGE, lambda: grpc_load.message(b"room-", b"room.")),
        "etcd_put": (1, PUT, lambda: put(randrange(ROOMS))),
        "etcd_txn": (ETCD_TXN_PUTS, "/etcdserverpb.KV/Txn", txn),
    }
    return {
        name: (
            partial(grpc_load.load, port, CLIENTS if count == 1 else 1, path=path, make=make),
            count,
            etcd.processor_s,
        )
        for name, (count, path, make) in requests.items()
    }


def main(arguments: list[str]) -> int:
    parser = options("batches", __doc__, "batches.json")
    parser.add_argument("--seconds", type=float, default=4, help="for each measurement (default %(default)s)")
    given = parser.parse_args(arguments)
    report, cpu_us = Report(seconds=given.seconds, runs=given.runs), dict[str, list[float]]()
    machine(report)
    with ExitStack() as stack:
        rooms = Rooms(stack.enter_context(local_cluster(given.folder, settings={"archive_bytes": 0})), ROOMS, 1_024)
        uvloop.run(rooms.fill(by_http=True))
        measurements = _of_lastgood(rooms)
        if missing():
            report.note(missing())
        else:
            etcd = stack.enter_context(EtcdNodes(given.folder))
            uvloop.run(rooms.fill_etcd(etcd))
            measurements |= _of_etcd(rooms, etcd)
        for _ in range(given.runs):
            time.sleep(SETTLE_S)
            for name, (load, count, cpu_s) in measurements.items():
                before_s = cpu_s()
                _, latencies, errors = uvloop.run(load(given.seconds))
                cpu_us.setdefault(name, []).append((cpu_s() - before_s) * 1e6 / (len(latencies) * count))
                if errors:
                    report.note(f"{name}: {errors} requests failed")
    for name, runs in cpu_us.items():
        report.add(f"{name}_cpu_time_per_room", runs, "us")
    report.save(given.results)
    return 0
