"""During a rolling upgrade, no node grants a lock or ignores a token, whichever release receives it or leads."""

from pathlib import Path

import pytest

import lastgood
from lastgood.api.locks import LOCK_TOKEN_BASE
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.system.contract_client import get, get_json
from tests.system.users import make_leader
from tests.waiting import PATIENT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

TOKEN = LOCK_TOKEN_BASE + 1
REQUESTS = [
    ("POST", "locks/old", {"holder": {"id": "h1"}}),
    ("PUT", f"spaces/old/state?owner={TOKEN}", 2),
    ("PUT", f"spaces/new/state?create=true&owner={TOKEN}", 2),
    ("PUT", f"spaces/new/state?create=true&owner={TOKEN}", "x" * 3_000_000),
    ("PUT", "spaces/new", {"owner": TOKEN}),
    ("DELETE", f"spaces/old?owner={TOKEN}", None),
]


def test_locks_and_tokens_are_refused_until_all_nodes_are_upgraded(tmp_path: Path) -> None:
    released = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with released.up(), lastgood.sync.connect(released.endpoints) as store:
        upgraded = LocalCluster(released.folder)
        released.stop(["n1"])
        upgraded.start(["n1"])
        upgraded.wait_ready()
        store.put("old", 1)
        new_url, old_url, _ = released.endpoints
        for leader in ("n2", "n1"):
            make_leader(store, leader)
            for url in (new_url, old_url):
                for method, path, body in REQUESTS:
                    status, content = get(f"{url}/v1/{path}", body, method)
                    assert 400 <= status < 500, (path, content)
            status, content = get(f"{new_url}/v1/locks/old", {"holder": {"id": "h1"}})
            assert status == 409 and b"a lock needs feature level 14" in content
        assert (store.get("new"), store.get("old")) == (None, 1)
        assert get(f"{old_url}/v1/states?unlocked=true")[0] == 400
        assert [row["space"] for row in get_json(f"{new_url}/v1/states?unlocked=true")["states"]] == ["old"]
        upgraded.stop(["n1"])
