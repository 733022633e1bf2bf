"""Stalls the block device of a starting node. Runs inside namespaces of its own."""

import json
import random
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import lastgood
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import set_up_namespaces, sh
from lastgood_server.tools.local import LocalCluster
from tests.root.stalling_device import StallingDevice
from tests.system.users import metric
from tests.waiting import PATIENT_QUEUE, until

STALL_S = 1.5
RANDOM_STALLS = 3
RANDOM_STALL_RATIO = 0.05
# The node records each stage of its start in a file, and its time limits are shorter than a stall.
NODE = """
import sys
from pathlib import Path
from lastgood_server.cluster.node_main import main
from lastgood_server.cluster.telemetry import slow_start
from lastgood_server.node.checkpoint import probe
stage_file = Path(sys.argv[1])
def on_opening(self, path, original=slow_start.SlowStartReporter.on_opening):
    original(self, path)
    stage_file.write_text(Path(path).name)
def read_pages(path, original=probe._read_pages):
    stage_file.write_text("probe")
    original(path)
    stage_file.write_text("checkpoint")
slow_start.SlowStartReporter.on_opening = on_opening
slow_start.WARNING_INTERVAL_S = 0.2
probe._read_pages = read_pages
probe.CPU_BASE_S = 0.5
stage_file.write_text("process")
sys.exit(main(sys.argv[2:]))
"""


class Stalls:
    """Stalls the first read and the first sync of each stage, and a few random later ones."""

    def __init__(self, stage_file, rng):
        self.stalled = []
        self._stage_file = stage_file
        self._rng = rng
        self._random_stalls_left = RANDOM_STALLS

    def before(self, kind):
        request = (self._stage_file.read_text(), kind)
        if request in self.stalled:
            if not self._random_stalls_left or self._rng.random() > RANDOM_STALL_RATIO:
                return
            self._random_stalls_left -= 1
        self.stalled.append(request)
        time.sleep(STALL_S)


def start_with_stalls(seed):
    rng = random.Random(seed)
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for name in ("fuse", "disk"):
            (root / name).mkdir()
        disk = NodeDisk(root / "disk.ext4", root / "disk")
        disk.detach()
        device = StallingDevice(disk.image, root / "fuse")
        stack.callback(sh, "umount", "--lazy", str(root / "fuse"))
        disk.image = device.path
        disk.attach()
        stack.callback(disk.detach)

        command = (sys.executable, "-P", "-c", NODE, str(root / "stage"))
        settings = PATIENT_QUEUE | {"checkpoint_interval_ms": 200, "journal_bytes_max": 4 << 20, "ballast_bytes": 0}
        cluster = LocalCluster.create(root / "cluster", nodes=1, settings=settings, command=command)
        data = Path(cluster.node("n1").data)
        (disk.mount / "data").mkdir()
        data.rmdir()
        data.symlink_to(disk.mount / "data")
        stack.enter_context(cluster.up())
        rooms = {f"room-{number}": {"map": rng.randbytes(rng.randrange(20_000)).hex()} for number in range(40)}
        with lastgood.sync.connect(cluster.endpoints) as store:
            for name, state in rooms.items():
                store.put(name, {"map": ""})
                store.put(name, state)
            index = store.space("room-0").snapshot().index
            until(lambda: metric(cluster.endpoints[0], "checkpoint_index") >= index)
            store.put("room-0", rooms["room-1"])
            rooms["room-0"] = rooms["room-1"]
        cluster.kill("n1")
        disk.cut_power()
        disk.remount()

        log = cluster.folder / "n1" / "node.log"
        log.write_text("")
        stalls = Stalls(root / "stage", rng)
        device.before = stalls.before
        cluster.start()
        cluster.wait_ready(timeout_s=120)
        device.before = lambda kind: None

        assert not (data / "damaged").exists(), log.read_text()
        with lastgood.sync.connect(cluster.endpoints) as store:
            assert {name: store.get(name) for name in rooms} == rooms
        stages = {"process", "journal", "probe", "undo", "data"}
        assert set(stalls.stalled) >= {(stage, "read") for stage in stages}, stalls.stalled
        assert set(stalls.stalled) >= {("journal", "sync"), ("checkpoint", "sync"), ("data", "sync")}, stalls.stalled
        lines = [json.loads(line) for line in log.read_text().splitlines()]
        awaited = {Path(line["waits_for"]).name for line in lines if line["event"] == "node.slow_start"}
        assert awaited >= {"data", "journal", "checkpoint", "undo", "heap"}, awaited


if __name__ == "__main__":
    set_up_namespaces()
    start_with_stalls(int(sys.argv[1]))
