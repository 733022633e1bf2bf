"""Cuts the power of the disk that holds a cluster save or its restored copy. Runs inside namespaces of its own."""

import itertools
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.cluster.identity import IDENTITY_FILE
from lastgood_server.tools.local import LocalCluster
from tests.system.histories import Rooms
from tests.system.saves import KILLED_AT, MIB, World, connect, restore, save, save_command
from tests.system.users import User
from tests.waiting import PATIENT

STEPS = (
    "node.checkpoint.checkpointer:Checkpointer.commit_install",
    "cluster.transfer.store:TransferStore.remove_file",
    "node.archive.sample_copy.finish_unsampled_range",
    "cluster.saving.directory.verify_save",
)


def saves_and_restores_survive():
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (root / "disk").mkdir()
        disk = NodeDisk(root / "disk.ext4", root / "disk", size_bytes=1 << 30)
        stack.callback(disk.detach)
        cluster = stack.enter_context(LocalCluster.create(root / "cluster", nodes=1, settings=PATIENT).up())
        user = User(cluster, root)
        directory = disk.mount / "save"
        golds = itertools.count(1)
        copies = []  # of the save: its path, the amounts of gold that it may have, and the versions that it must have

        def cut_power(step=None, *command):
            if step is not None:
                assert subprocess.run([sys.executable, "-P", "-c", KILLED_AT, step, *command]).returncode == -9
            disk.cut_power()
            disk.remount()

        def keep_copy(possible_golds, versions):
            user.run("verify", directory)
            copies.append((shutil.copytree(directory, root / f"copy-{len(copies)}"), possible_golds, set(versions)))

        with connect(cluster) as store:
            rooms = Rooms(store)
            rooms.save(gold := next(golds))
            world = World(store, MIB)
            world.change(3)
            for step in STEPS:
                cut_power(step, *save_command(cluster, directory))
                assert "has not completed" in user.run("verify", directory, code=1)
                world.change(3)
            save(cluster, directory)
            cut_power()
            keep_copy({gold}, saved_versions := set(world.versions))

            possible_golds = {gold}
            for step in STEPS:
                rooms.save(gold := next(golds))
                possible_golds = possible_golds | {gold}
                world.change(3)
                world.change(3)
                cut_power(step, *save_command(cluster, directory))
                keep_copy(possible_golds, saved_versions)
            save(cluster, directory)
            cut_power()
        cluster.stop()

        target = disk.mount / "restored"
        restore_command = "cluster", "restore", directory, "--data", target, "--as", "new"
        cut_power("cluster.identity.install", *restore_command)
        assert not (target / IDENTITY_FILE).exists()
        shutil.rmtree(target)
        user.run(*restore_command)
        cut_power()
        user.run("verify", target)

        def check(possible_golds, versions):
            with connect(cluster) as store:
                room = store.space("room-5")
                last_gold = room.load()["gold"]
                assert last_gold in possible_golds
                assert room.load(at="lvc:1")["gold"] == 1
                assert world.readable_versions(store) >= versions
            cluster.stop()

        for copy, possible_golds, versions in copies:
            restore(copy, cluster)
            check(possible_golds, versions)
        shutil.rmtree(cluster.node("n1").data)
        shutil.copytree(target, cluster.node("n1").data)
        stack.enter_context(cluster.up())
        check({gold}, set(world.versions))


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]]()
