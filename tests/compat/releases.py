"""Locates the records of releases and the wheel of the latest, and switches nodes from one release to another."""

import shutil
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import get
from tests.waiting import until

WHEELS: Final = {path.name.split("-")[1]: path for path in Path(__file__).parent.glob("*/*.whl")}
RECORDS: Final = {path.read_text().strip(): path.parent for path in Path(__file__).parent.glob("*/release.txt")}
VERSIONS: Final = sorted(RECORDS, key=lambda release: tuple(map(int, release.split("."))))
LAST: Final = VERSIONS[-1]
# The feature level of each release. The current build has the level of the latest release until it needs a new one.
LEVELS: Final = {release: int((RECORDS[release] / "level.txt").read_text()) for release in VERSIONS}
UNPACKED: Final = Path(__file__).parents[2] / ".pytest_cache" / "releases"


def releases_since(first: str) -> list[str]:
    """Returns `first` and all later releases, oldest first."""
    return VERSIONS[VERSIONS.index(first) :]


def is_released(level: int) -> bool:
    """Returns whether a release has frozen the formats of this feature level."""
    return level <= LEVELS[LAST]


def environ_of(release: str) -> dict[str, str]:
    """Returns the environment in which Python imports that release. All tests share one unpacked copy and its bytecode:
    to compile a release takes longer than most of them."""
    folder = UNPACKED / WHEELS[release].name
    if not folder.exists():
        UNPACKED.mkdir(parents=True, exist_ok=True)
        own = Path(tempfile.mkdtemp(dir=UNPACKED))
        with zipfile.ZipFile(WHEELS[release]) as wheel:
            wheel.extractall(own)
        try:
            own.rename(folder)
        except OSError:  # another process was faster
            shutil.rmtree(own)
    return {"PYTHONPATH": str(folder)}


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


def upgraded_program() -> str:
    """Returns the source of the latest release's program, after the upgrade steps that today's client requires."""
    replacements_by_release: dict[str, dict[str, str]] = {}
    source = (RECORDS[LAST] / "program.py").read_text()
    for old, new in replacements_by_release.get(LAST, {}).items():
        assert old in source
        source = source.replace(old, new)
    return source
