"""Real nodes in a control group that is full. The tests provide the group's files."""

from pathlib import Path

import pytest

from tests.system.contract_client import Client
from tests.system.users import User
from tests.waiting import until

pytestmark = pytest.mark.cluster

LIMIT_BYTES = 512 << 20
USE_GROUP_FILES = """
from lastgood_server.cluster.sandbox.budget import NODE_BUDGET
NODE_BUDGET._root = {root!r}
"""


def make_full_group(root: Path, limit_file: str) -> str:
    """Returns the source code that moves a node into the group."""
    files = {
        "proc/self/cgroup": "0::/",
        "sys/fs/cgroup/memory.stat": f"anon {LIMIT_BYTES}",
        f"sys/fs/cgroup/{limit_file}": str(LIMIT_BYTES),
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return USE_GROUP_FILES.format(root=str(root))


def test_status_names_the_nodes_without_memory_and_still_succeeds(started, python_with, tmp_path: Path) -> None:
    cluster = started(nodes=3, env=python_with(make_full_group(tmp_path / "root", "memory.max")))
    user = User(cluster, tmp_path)
    warning = "its memory limit leaves no room for a sandbox"
    until(lambda: user.invoke("status").output.count(warning) == 3)
    until(lambda: user.invoke("status", "--check").exit_code == 0)
    assert (cluster.folder / "n1" / "node.log").read_text().count("sandbox.no_memory") == 1

    (tmp_path / "root/proc/meminfo").write_text("SwapFree: 1000000 kB\n")
    until(lambda: warning not in user.invoke("status").output)


def test_soft_limit_refuses_no_save_or_load_of_256_kib(started, python_with, tmp_path: Path) -> None:
    cluster = started(env=python_with(make_full_group(tmp_path / "root", "memory.high")))
    api = Client({"n1": cluster.endpoints[0]})
    for turn in range(3):
        room = {"turn": turn, "players": [{"gold": 10_000 + number + turn} for number in range(15_000)]}  # 255 KB
        api.good("PUT", "/v1/spaces/room/state?create=true", room)
        assert api.good("GET", "/v1/spaces/room/state?path=/players") == room["players"]
    assert api.ask("PUT", "/v1/spaces/world/state?create=true", [{}] * 600_000).status == 413


@pytest.mark.slow
def test_index_that_does_not_fit_is_reported_and_built_once_it_does(started, python_with, tmp_path: Path) -> None:
    cluster = started(env=python_with(make_full_group(tmp_path / "root", "memory.max")))
    usage_file = tmp_path / "root/sys/fs/cgroup/memory.stat"
    usage_file.write_text(f"anon {LIMIT_BYTES - (80 << 20)}\n")  # leaves 48 MiB beyond the headroom
    api = Client({"n1": cluster.endpoints[0]})
    for first in range(0, 4_000, 500):
        numbers = range(first, first + 500)
        saves = [{"space": f"p:{number}", "state": {"name": f"n{number:0120}"}, "create": True} for number in numbers]
        api.good("POST", "/v1/states", {"atomic": False, "saves": saves})
    api.good("POST", "/v1/indexes", {"prefix": "p:", "fields": ["name"]})
    until(lambda: "does not fit under the node's memory limit of 512 MiB" in str(api.good("GET", "/v1/indexes")))
    assert "does not fit" in User(cluster, tmp_path).invoke("status").output
    assert api.ask("GET", "/v1/states?prefix=p:&order_by=name").status == 503

    usage_file.write_text(f"anon {LIMIT_BYTES // 2}\n")
    until(lambda: api.good("GET", "/v1/indexes")[0]["ready"])
    assert api.good("GET", "/v1/states?prefix=p:&order_by=-name&limit=1")["states"][0]["space"] == "p:3999"
