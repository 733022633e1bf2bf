"""A node of 0.11.0 that ran out of memory while retiring fences recovers as the upgrade notes describe."""

import re
import shlex
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lastgood import LastgoodError, sync
from lastgood_server.chaos.machines.cgroups import ControlGroups, probe
from lastgood_server.node.log.levels import CHEAP_FENCE_RETIREMENT
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from tests.compat.releases import environ_of
from tests.system.contract_client import Client, get
from tests.waiting import PATIENT_QUEUE, until

pytestmark = pytest.mark.slow

LIMIT_BYTES = 256 << 20
GROWTH_BYTES_MAX = 32 << 20  # 0.11.0 needs about 2 MiB for each shop
SHOPS = [f"shop-{number}:" for number in range(200)]
OLD_SHOP_COUNT = 130  # the shops that are rolled back with 0.11.0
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


def test_raising_the_limit_until_the_level_rises_recovers_the_node(groups: ControlGroups, tmp_path: Path) -> None:
    group = groups.limit_memory("n1", LIMIT_BYTES)
    command = ("sh", "-c", f'echo $$ > {shlex.quote(str(group))}/cgroup.procs && exec "$@"', "-", *NODE_COMMAND)
    old = LocalCluster.create(tmp_path, nodes=1, settings=PATIENT_QUEUE, command=command, env=environ_of("0.11.0"))
    with old.up():
        api = Client({"n1": old.endpoints[0]})
        save_all(api, [f"{shop}cart-{number}" for shop in SHOPS for number in range(CART_COUNT)], {"total": 10})
        for night in range(NIGHT_COUNT):
            api.good("POST", "/v1/snapshots", {"prefix": "shop-", "label": f"night-{night}"})
        save_all(api, [f"{shop}cart-0" for shop in SHOPS], {"total": -1})
        with suppress(LastgoodError):
            roll_back(old, SHOPS[:OLD_SHOP_COUNT])
    kill_count = groups.oom_kill_count()
    assert kill_count > 0

    groups.limit_memory("n1", 4 * LIMIT_BYTES)
    with LocalCluster(tmp_path, command=command).up() as new:
        until(lambda: api.good("GET", "/v1/cluster")["cluster_version"] >= CHEAP_FENCE_RETIREMENT)
    with LocalCluster(tmp_path, command=command).up() as new:
        before_bytes = private_bytes(new)
        roll_back(new, SHOPS[OLD_SHOP_COUNT:])
        assert private_bytes(new) - before_bytes < GROWTH_BYTES_MAX
        roll_back(new, SHOPS[:OLD_SHOP_COUNT])  # The kill may have interrupted these.
        assert [api.good("GET", f"/v1/spaces/{shop}cart-0/state") for shop in SHOPS] == [{"total": 10}] * len(SHOPS)
    assert groups.oom_kill_count() == kill_count
