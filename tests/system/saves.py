"""Saves and restores real clusters, for the tests of `lastgood cluster save`."""

import random
import shutil
import time
from pathlib import Path

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.system.recovering import set_cluster
from tests.system.users import PATIENCE_S, User

MIB = 1 << 20
PAGE_BYTES = 4096
KILLED_AT = """
import os, pkgutil, signal, sys
from lastgood_server.tools.cli.main import main
owner, _, name = sys.argv.pop(1).rpartition(".")
setattr(pkgutil.resolve_name(f"lastgood_server.{owner}"), name, lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL))
main()
"""


def connect(cluster: LocalCluster, *node_ids: str, **options) -> lastgood.sync.Store:
    secrets = cluster.trust()
    endpoints = [cluster.node(node_id).http for node_id in node_ids or cluster.ids]
    patience = {"timeout_s": PATIENCE_S, "unreachable_s": PATIENCE_S}
    return lastgood.sync.connect(endpoints, token=secrets.token, cafile=secrets.cafile, **patience, **options)


def config_of(cluster: LocalCluster, node_id: str = "n1") -> Path:
    return cluster.folder / node_id / "node.toml"


def save_command(cluster: LocalCluster, directory: Path, node_id: str = "n1") -> tuple[str, ...]:
    return "cluster", "save", str(directory), "--config", str(config_of(cluster, node_id))


def save(cluster: LocalCluster, directory: Path, node_id: str = "n1") -> dict:
    return User(cluster, cluster.folder).json(*save_command(cluster, directory, node_id))


def restore(directory: Path, cluster: LocalCluster) -> None:
    """Restores the save as the node n1 of a stopped cluster, whose data is destroyed."""
    for node in cluster.nodes:
        shutil.rmtree(node.data)
    User(cluster, cluster.folder).run("cluster", "restore", directory, "--data", cluster.node("n1").data, "--as", "new")
    set_cluster(cluster, "n1", "new")
    cluster.start(["n1"])
    cluster.wait_ready(node_ids=["n1"], timeout_s=PATIENCE_S)


def return_to_image(cluster: LocalCluster, image: Path) -> None:
    """Restarts a single-node cluster on an earlier copy of its data directory."""
    cluster.stop()
    shutil.rmtree(cluster.node("n1").data)
    shutil.copytree(image, cluster.node("n1").data)
    cluster.start()
    cluster.wait_ready(timeout_s=PATIENCE_S)


class World:
    """A large state whose undo log is too short for any history, and the versions that the archive has sampled."""

    def __init__(self, store: lastgood.sync.Store, size_bytes: int) -> None:
        self._space = store.space("world", create=True, policy={"undo_bytes": 1})
        self._rng = random.Random(1)
        self._content = bytearray(self._rng.randbytes(size_bytes))
        self.versions: dict[int, bytes] = {}
        self._record(self._space.write(0, bytes(self._content)).lvc)

    def change(self, page_count: int) -> None:
        """Rewrites that many consecutive pages."""
        nbytes = page_count * PAGE_BYTES
        offset = self._rng.randrange((len(self._content) - nbytes) // PAGE_BYTES) * PAGE_BYTES
        self._content[offset : offset + nbytes] = self._rng.randbytes(nbytes)
        self._record(self._space.write(offset, bytes(self._content[offset : offset + nbytes])).lvc)

    def _record(self, lvc: int) -> None:
        self.versions[lvc] = bytes(self._content)
        time.sleep(1.2)  # large states are sampled once per second

    def readable_versions(self, store: lastgood.sync.Store) -> set[int]:
        space = store.space("world")
        readable_lvcs = set()
        for lvc, content in self.versions.items():
            try:
                assert space.read(at=f"lvc:{lvc}") == content
            except lastgood.OutsideWindow:
                continue
            readable_lvcs.add(lvc)
        return readable_lvcs
