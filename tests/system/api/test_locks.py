"""Locks through HTTP: their holders, heartbeats, the routes that a token fences, and listings."""

from uuid import uuid4

import pytest

from tests.system.contract_client import Client
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def name() -> str:
    return f"match-{uuid4().hex}"


def acquire(api: Client, name: str, holder: str | None = None) -> dict:
    return api.good("POST", f"/v1/locks/{name}", {"holder": {"id": holder or name, "lost_s": 120}}, User_Agent="game")


def test_holder_is_shown_by_the_lock_the_listing_and_the_space(api: Client, name: str) -> None:
    api.good("PUT", f"/v1/spaces/{name}-0")
    assert "lock" not in api.good("GET", f"/v1/spaces/{name}-0")
    tokens = [acquire(api, f"{name}-{number}", name)["token"] for number in range(3)]
    refusal = api.ask("POST", f"/v1/locks/{name}-0", {"holder": {"id": "other"}})
    assert (refusal.code, refusal.body["token"]) == ("locked", tokens[0])
    lock = api.good("GET", f"/v1/locks/{name}-0")
    assert lock["token"] == tokens[0] and lock["since"] and (lock["program"], lock["address"]) == ("game", "127.0.0.1")
    assert api.good("GET", f"/v1/spaces/{name}-0")["lock"] == lock
    assert api.good("GET", f"/v1/spaces?prefix={name}")[0]["lock"] == lock
    first_page = api.ask("GET", f"/v1/locks?prefix={name}&limit=2")
    assert first_page.body[0] == lock and f"after={name}-1" in first_page.headers["link"]
    assert [row["token"] for row in api.good("GET", f"/v1/locks?prefix={name}&after={name}-1")] == tokens[2:]
    (url,) = api.endpoints.values()
    assert metric(url, "locks") >= 3 and metric(url, "lock_holders") >= 1


def test_heartbeat_lists_the_locks_only_after_one_was_broken(api: Client, name: str) -> None:
    kept, _ = (acquire(api, f"{name}-{number}", name) for number in range(2))
    path, heartbeat = f"/v1/locks/{name}/hold", {"lease": kept["lease"], "holder": name, "broken": 0}
    assert api.good("POST", path, heartbeat) == {"count": 2, "broken": 0}
    api.good("DELETE", f"/v1/locks/{name}-1")
    assert api.good("POST", path, heartbeat) == {"count": 1, "broken": 1, "locks": {f"{name}-0": kept["token"]}}
    assert api.ask("POST", path, heartbeat | {"holder": "other"}).status == 404
    api.good("DELETE", f"/v1/locks/{name}-0?token={kept['token']}")
    assert api.ask("POST", path, heartbeat).status == 404


def test_token_fences_every_route_that_changes_a_space(api: Client, name: str) -> None:
    path, other = f"/v1/spaces/{name}", f"{name}-other"
    api.good("PUT", f"/v1/spaces/{other}/state?create=true", 1)
    api.good("POST", f"/v1/spaces/{other}/snapshots", {"label": "good"})
    former = acquire(api, name)["token"]
    api.good("DELETE", f"/v1/locks/{name}")
    current = acquire(api, name)["token"]

    def atomic_save(owner: int) -> dict:
        etags = {space: api.ask("GET", f"/v1/spaces/{space}/state").headers["etag"] for space in (other, name)}
        saves = [{"space": space, "state": 3, "if_match": etag} for space, etag in etags.items()]
        return {"tx_id": uuid4().hex, "saves": [saves[0], saves[1] | {"owner": owner}]}

    changes = [
        lambda owner: api.ask("PUT", path, {"owner": owner}),
        lambda owner: api.ask("DELETE", f"{path}?owner={owner}"),
        lambda owner: api.ask("PUT", f"{path}/state?create=true&owner={owner}", 1),
        lambda owner: api.ask("PUT", f"{path}/state?owner={owner}&ttl=1h", 2),
        lambda owner: api.ask("PUT", f"{path}/ttl", {"ttl": None, "owner": owner}),
        lambda owner: api.ask("POST", "/v1/states", atomic_save(owner)),
        lambda owner: api.ask("POST", f"{path}/adopt", {"from": {"space": other, "snapshot": "@good"}, "owner": owner}),
        lambda owner: api.ask("PUT", f"{path}/data?offset=0&owner={owner}", b"1"),
        lambda owner: api.ask("DELETE", f"{path}?owner={owner}"),
        lambda owner: api.ask("POST", f"{path}/tx", {"size": 1, "create": True, "if_empty": True, "owner": owner}),
    ]
    for change in changes:
        refusal = change(former)
        assert (refusal.code, refusal.body["lost_token"], refusal.body["space"]) == ("stale_epoch", former, name)
        assert (reply := change(current)).status < 300, reply
    saves = [{"space": name, "state": 4, "owner": former}, {"space": other, "state": 4}]
    refused, saved = api.good("POST", "/v1/states", {"atomic": False, "saves": saves})["saved"]
    assert (refused["lost_token"], saved["status"]) == (former, 200)


def test_retry_of_a_committed_save_succeeds_after_the_lock_is_lost(api: Client, name: str) -> None:
    token = acquire(api, name)["token"]
    condition = {"If_Match": api.ask("PUT", f"/v1/spaces/{name}/state?create=true", 1).headers["etag"]}
    target = f"/v1/spaces/{name}/state?owner={token}&tx_id={uuid4().hex}"
    original = api.ask("PUT", target, 2, **condition)
    api.good("DELETE", f"/v1/locks/{name}")
    retry = api.ask("PUT", target, 2, **condition)
    assert (retry.status, retry.body["lvc"]) == (200, original.body["lvc"])
    assert api.ask("PUT", target, 3, **condition).code == "stale_epoch"


def test_listing_omits_locked_and_owned_spaces_with_and_without_an_index(api: Client, name: str) -> None:
    def listed(query: str) -> list[int]:
        ranks, after = [], ""
        while after is not None:
            target = f"/v1/states?prefix={name}&unlocked=true&limit=2{query}{after}"
            page = until(lambda: (reply := api.ask("GET", target)).status == 200 and reply.body)  # noqa: B023
            ranks += [row["state"]["rank"] for row in page["states"]]
            after = page["next"] and f"&after={page['next']}"
        return ranks

    saves = [{"space": f"{name}-{rank:03}", "state": {"rank": rank}, "create": True} for rank in range(140)]
    api.good("POST", "/v1/states", {"atomic": False, "saves": saves})
    unlocked = [0, 135, 137]
    api.good("POST", f"/v1/spaces/{name}-001/owner", {})
    for rank in set(range(2, 140)) - set(unlocked):
        acquire(api, f"{name}-{rank:03}", name)
    assert listed("") == listed("&where=rank%3E%3D0") == unlocked
    api.good("POST", "/v1/indexes", {"prefix": name, "fields": ["rank"]})
    assert listed("&order_by=-rank")[::-1] == listed("&where=rank%3E%3D0") == unlocked
    api.good("DELETE", f"/v1/indexes?prefix={name}")
    assert api.ask("GET", f"/v1/states?prefix={name}&unlocked=true&at=1s%20ago").status == 400
