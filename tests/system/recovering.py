"""Recovers, saves and restores clusters with the documented commands and file edits."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

from lastgood_server.tools.local import LocalCluster
from tests.system.users import User


def edit(cluster: LocalCluster, node_id: str, change: Callable[[str], str]) -> None:
    """Changes the settings of a node."""
    file = cluster.folder / node_id / "node.toml"
    file.write_text(change(file.read_text()))


def set_cluster(cluster: LocalCluster, node_id: str, cluster_id: str, *others: str) -> None:
    """Step 3: the new `cluster_id`, and in `peers` only the node itself and `others`."""

    def change(text: str) -> str:
        head, *peers = text.split("[[peers]]")
        kept = [peer for peer in peers if any(f'id = "{one}"' in peer for one in (node_id, *others))]
        return "[[peers]]".join([re.sub("cluster_id = .*", f'cluster_id = "{cluster_id}"', head), *kept])

    edit(cluster, node_id, change)


def recover(cluster: LocalCluster, node_id: str, cluster_id: str) -> None:
    """Makes a stopped node the only member of a new cluster."""
    User(cluster, cluster.folder).run("recover", cluster.node(node_id).data, "--as", cluster_id, "--yes")
    set_cluster(cluster, node_id, cluster_id)


def save(production: LocalCluster, directory: Path) -> None:
    config = production.folder / "n1" / "node.toml"
    User(production, production.folder).run("cluster", "save", directory, "--config", config)


def restore(directory: Path, cluster: LocalCluster, cluster_id: str, *options: str) -> None:
    """Empties the nodes, and follows the printed steps up to the start of the first node."""
    cluster.stop()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
    User(cluster, cluster.folder).run(
        "cluster", "restore", directory, "--data", cluster.node("n1").data, "--as", cluster_id, *options
    )
    set_cluster(cluster, "n1", cluster_id)
    cluster.start(["n1"])
    cluster.wait_ready(node_ids=["n1"])
