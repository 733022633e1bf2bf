"""Cuts the power of all nodes, and reads their archives. Runs inside namespaces of its own."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import lastgood.sync
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.tools.local import LocalCluster
from tests.system.histories import SHORT_JOURNAL, Rooms, history_of, outrun_the_journal
from tests.waiting import PATIENT, until


def every_change_survives():
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster, disks = LocalCluster.create(directory / "cluster", settings=PATIENT | SHORT_JOURNAL), []
        for node in cluster.nodes:
            disks.append(NodeDisk(directory / f"{node.id}.ext4", Path(node.data), size_bytes=700 << 20))
            stack.callback(disks[-1].detach)
        stack.enter_context(cluster.up())
        store = stack.enter_context(lastgood.sync.connect(cluster.endpoints, timeout_s=60))
        rooms = Rooms(store)
        for _ in range(2):
            rooms.save(1, 2, 3)
            assert not any(map(rooms.missing_on, cluster.nodes))  # these are now in the archive
            rooms.save(4, 5, 6)
            outrun_the_journal(store)  # these only in the undo log
            rooms.save(7, 8, 9)  # and these only in the journal
            for disk in disks:
                disk.cut_power()
            for node, disk in zip(cluster.nodes, disks, strict=True):
                cluster.kill(node.id)
                disk.remount()
            cluster.start()
            cluster.wait_ready(timeout_s=90)
            until(lambda: {history_of(node).get("state") for node in cluster.nodes} == {"complete"})
            assert [*map(rooms.missing_on, cluster.nodes)] == [[]] * 3


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]]()
