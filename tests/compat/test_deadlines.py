"""During a rolling upgrade, every node refuses a TTL, whichever release receives it and whichever leads."""

from functools import partial
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, LEVELS, environ_of
from tests.system.contract_client import get, get_json
from tests.system.users import make_leader
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def assert_ttl_is_refused(url: str) -> None:
    requests = [
        ("PUT", "new/state?create=true&ttl=1h", 1),
        ("PUT", "new/state?create=true&ttl=1h", "x" * 3_000_000),
        ("PUT", "old/state?ttl=1h", 2),
        ("PUT", "new", {"ttl": "1h"}),
        ("PUT", "old/ttl", {"ttl": "1h"}),
        ("POST", "new/tx", {"size": 1, "create": True, "ttl": "1h"}),
    ]
    for method, path, body in requests:
        status, content = get(f"{url}/v1/spaces/{path}", body, method)
        assert 400 <= status < 500, (path, content)
    saves = [{"space": "new", "state": 1, "create": True, "ttl": "1h"}]
    status, content = get(f"{url}/v1/states", {"atomic": False, "saves": saves})
    assert status == 400 or b'"failed":1' in content
    with lastgood.sync.connect(url) as store:
        for change in (partial(store.put, "new", 1), partial(store.expire, "old"), partial(store.get, "old")):
            with pytest.raises(lastgood.Refused):
                change(ttl=3_600)
        assert (store.get("new"), store.get("old")) == (None, 1)


def test_ttl_is_refused_until_all_nodes_are_upgraded(tmp_path: Path) -> None:
    released = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with released.up():
        upgraded = LocalCluster(released.folder)

        def upgrade(node_id: str) -> None:
            released.stop([node_id])
            upgraded.start([node_id])
            upgraded.wait_ready()

        upgrade("n1")
        with lastgood.sync.connect(released.endpoints) as store:
            store.put("old", 1)
            for leader in ("n2", "n1"):
                make_leader(store, leader)
                for url in released.endpoints:
                    assert_ttl_is_refused(url)
        with lastgood.sync.connect(released.endpoints[0]) as store:
            with pytest.raises(lastgood.Conflict, match=r"a TTL needs feature level 14.*n2 runs 0\.13\.0"):
                store.put("new", 1, ttl=3_600)
            assert store.put("permanent", 1, ttl=None)
            until(lambda: all(node.safe_to_restart for node in store.cluster().nodes))

        upgrade("n2")
        upgrade("n3")
        with lastgood.sync.connect(released.endpoints) as store:
            until(lambda: store.cluster().cluster_version > LEVELS[LAST])
            assert store.expire("old", 3_600)
        assert all(get_json(f"{url}/v1/spaces/old")["expires"] for url in released.endpoints)
        upgraded.stop()
