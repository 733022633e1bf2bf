"""A cluster of mixed releases ignores no condition, and a new node recognizes the saves that old nodes stored."""

import uuid
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, change, environ_of, releases_since, today
from tests.system.contract_client import Client, with_a_leader
from tests.tiers import slow_except
from tests.waiting import PATIENT, until

ROOM = "/v1/spaces/room"


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except([LAST], releases_since("0.5.0")))
def test_conditions_and_retries_work_whichever_release_leads(release: str, tmp_path: Path) -> None:
    stale_delete_statuses = (400, 409) if release == "0.5.0" else (412,)  # 0.5.0 has no conditional delete
    with LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(release)).up() as old, today(old) as new:
        change(new, "n1")
        at_new, at_old = (Client({name: old.node(name).http}) for name in ("n1", "n2"))
        at_old.good("PUT", ROOM, {})
        for leader in ("n2", "n1"):
            until(lambda leader=leader: at_old.ask("POST", "/v1/cluster/leader", {"id": leader}).status == 200)
            target, tag = f"{ROOM}/state?tx_id={uuid.uuid4()}", at_old.ask("GET", f"{ROOM}/state").headers["etag"]
            state = {"gold": 17.5, "leader": leader}
            first = at_old.good("PUT", target, state, If_Match=tag)
            assert at_new.good("PUT", target, state, If_Match=f"W/{tag}") == first
            keyed = at_new.good("PUT", f"{ROOM}/state", 18, Idempotency_Key=leader)
            assert at_new.good("PUT", f"{ROOM}/state", 18, Idempotency_Key=leader) == keyed
            at_old.good("PUT", f"{ROOM}/state", {})
            for api in (at_new, at_old):
                delete = partial(api.raw, "DELETE", ROOM, None, {"If-Match": tag})
                assert with_a_leader(delete, ROOM, 60).status in stale_delete_statuses
            assert at_old.good("GET", f"{ROOM}/state") == {}


@pytest.mark.cluster
@pytest.mark.slow
def test_period_of_a_rollback_is_refused_whichever_release_leads(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of("0.8.0")).up() as old, today(old) as new:
        change(new, "n1")
        at_new, at_old = (Client({name: old.node(name).http}) for name in ("n1", "n2"))
        at_old.good("PUT", ROOM, {})
        for gold in (17, -1):
            at_old.good("PUT", f"{ROOM}/state", {"gold": gold})
        for leader in ("n2", "n1"):
            until(lambda leader=leader: at_old.ask("POST", "/v1/cluster/leader", {"id": leader}).status == 200)
            for api, dry_run in product((at_new, at_old), (False, True)):
                body = {"prefix": "room", "where": "gold < 0", "since": "0s ago", "dry_run": dry_run}
                response = with_a_leader(partial(api.ask, "POST", "/v1/rollbacks", body), ROOM, 60)
                assert response.status in (400, 409) and "since" in response.body["detail"]
        assert at_old.good("GET", f"{ROOM}/state") == {"gold": -1}
