"""The wheels of releases, and nodes that change from one release to another."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import get
from tests.waiting import until

WHEELS: Final = {path.name.split("-")[1]: path for path in Path(__file__).parent.glob("*/*.whl")}
MANUAL: Final = Path(__file__).parents[2] / "docs" / "operations.md"


@contextmanager
def today(old: LocalCluster) -> Iterator[LocalCluster]:
    """The same nodes, as this release starts them."""
    cluster = LocalCluster(old.folder)
    try:
        yield cluster
    finally:
        cluster.stop()


def change(cluster: LocalCluster, node_id: str) -> None:
    """The node goes on as the release that `cluster` starts."""
    cluster.stop([node_id])
    cluster.start([node_id])
    cluster.wait_ready(timeout_s=60, node_ids=[node_id])


def lead(cluster: LocalCluster, node_id: str) -> None:
    """Makes the node the leader. That is refused until the present one has heard that it has caught up."""
    url = f"{cluster.node(node_id).http}/v1/cluster/leader"
    until(lambda: get(url, {"id": node_id})[0] == 200, f"{node_id} does not take over")


def downgrades() -> dict[str, tuple[int, set[str]]]:
    """The manual's table: release -> its feature level, and the settings to remove."""
    rows = re.findall(r"^\| (\d+\.\d+\.\d+) \| (\d+) \|(.*)\|$", MANUAL.read_text(), re.M)
    return {release: (int(level), set(re.findall(r"`(\w+)`", names))) for release, level, names in rows}
