"""Retiring the fences of many idle spaces with many labels needs little memory."""

import re
import shlex
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lastgood import sync
from lastgood_server.chaos.machines.cgroups import ControlGroups, probe
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from tests.system.contract_client import Client, get
from tests.waiting import PATIENT_QUEUE

pytestmark = pytest.mark.slow

LIMIT_BYTES = 256 << 20
GROWTH_BYTES_MAX = 32 << 20
SHOPS = [f"shop-{number}:" for number in range(200)]
FIRST_SHOP_COUNT = 130  # enough that each further rollback would retire a fence
CART_COUNT = 100
NIGHT_COUNT = 70


@pytest.fixture
def groups() -> Iterator[ControlGroups]:
    name = f"lastgood-{uuid.uuid4().hex}"
    if error := probe(name)["memory"]:
        pytest.skip(f"a control group with a memory limit is missing: {error}")
    with closing(ControlGroups(name)) as groups:
        yield groups


def save_all(api: Client, names: list[str], state: object) -> None:
    for start in range(0, len(names), 250):
        saves = [{"space": name, "state": state, "create": True} for name in names[start : start + 250]]
        rows = api.good("POST", "/v1/states", {"atomic": False, "saves": saves})["saved"]
        assert {row["status"] for row in rows} == {200}


def roll_back(cluster: LocalCluster, shops: list[str]) -> None:
    with sync.connect(cluster.endpoints) as store:
        for shop in shops:
            store.rollback(prefix=shop, to=f"night-{NIGHT_COUNT - 1}")


def private_bytes(cluster: LocalCluster) -> float:
    metrics = get(f"{cluster.endpoints[0]}/metrics")[1].decode()
    return float(re.search(r"^lastgood_memory_private_bytes\S* (\S+)", metrics, re.M)[1])


def test_rollbacks_of_many_prefixes_stay_within_the_memory_limit(groups: ControlGroups, tmp_path: Path) -> None:
    group = groups.limit_memory("n1", LIMIT_BYTES)
    command = ("sh", "-c", f'echo $$ > {shlex.quote(str(group))}/cgroup.procs && exec "$@"', "-", *NODE_COMMAND)
    with LocalCluster.create(tmp_path, nodes=1, settings=PATIENT_QUEUE, command=command).up() as cluster:
        api = Client({"n1": cluster.endpoints[0]})
        save_all(api, [f"{shop}cart-{number}" for shop in SHOPS for number in range(CART_COUNT)], {"total": 10})
        for night in range(NIGHT_COUNT):
            api.good("POST", "/v1/snapshots", {"prefix": "shop-", "label": f"night-{night}"})
        save_all(api, [f"{shop}cart-0" for shop in SHOPS], {"total": -1})
        roll_back(cluster, SHOPS[:FIRST_SHOP_COUNT])
        before_bytes = private_bytes(cluster)
        roll_back(cluster, SHOPS[FIRST_SHOP_COUNT:])
        assert private_bytes(cluster) - before_bytes < GROWTH_BYTES_MAX
        assert [api.good("GET", f"/v1/spaces/{shop}cart-0/state") for shop in SHOPS] == [{"total": 10}] * len(SHOPS)
    assert groups.oom_kill_count() == 0
