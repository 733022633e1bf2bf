"""The same work on etcd, side by side in one run, where `etcd` and `etcdctl` are on the PATH."""

import os
import random

import uvloop

from benchmarks.etcd_nodes import EtcdNodes, missing
from benchmarks.grpc_load import load, message
from benchmarks.harness import VALUE_BYTES, Report
from benchmarks.states import writes

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


def run(report: Report, folder: str | None, *, full: bool) -> None:
    if lacking := missing():
        report.note(f"{lacking}: nothing to compare with")
        return
    with EtcdNodes(folder) as nodes:
        _measure(report, nodes.client[nodes.leader()])
    if "writes_256B_64_in_flight_per_s" not in report.figures:
        writes.run(report, folder, full=full)
    for count in (1, 16, 64, 256):
        ours, theirs = (report.figures.get(f"{who}writes_256B_{count}_in_flight_per_s") for who in ("", "etcd_"))
        if ours and theirs:
            report.add(f"ratio_to_etcd_{count}_in_flight", [ours / theirs], "x")


def _measure(report: Report, port: int) -> None:
    value = os.urandom(VALUE_BYTES)

    def put() -> bytes:
        return message(b"k/%06d" % random.randrange(100_000), value)

    def read() -> bytes:
        return message(b"k/%06d" % random.randrange(100_000))

    work = [(f"writes_{VALUE_BYTES}B_{n}_in_flight", PUT, put, n) for n in (1, 16, 64, 256)]
    work += [(f"linearizable_reads_{VALUE_BYTES}B_{n}_in_flight", RANGE, read, n) for n in (1, 64)]
    for name, path, make, clients in work:
        measured = []
        for _ in range(report.runs):
            rate, times, errors = uvloop.run(load(port, clients, report.seconds, path, make))
            measured.append((rate, times))
            if errors:
                report.note(f"etcd_{name}: {errors} calls failed")
        report.rate(f"etcd_{name}", measured)
