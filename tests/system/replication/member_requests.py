"""Requests that change or inspect the members of a cluster."""

import re
from typing import Any

from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import Client
from tests.waiting import until

NOT_NOW = re.compile("in progress|did not take over within|the leader is now")


def at(cluster: LocalCluster, *node_ids: str) -> Client:
    return Client({node_id: cluster.node(node_id).http for node_id in node_ids})


def addresses(cluster: LocalCluster, node_id: str) -> dict[str, str]:
    node = cluster.node(node_id)
    return {"id": node_id, "raft": node.raft, "bulk": node.bulk, "http": node.http}


def patiently(api: Client, method: str, target: str, body: Any = None, statuses: list[int] | None = None) -> Any:
    """A change as a person makes it: again while there is no leader, another one goes on, or a successor is late."""

    def attempt() -> Any:
        reply = api.ask(method, target, body)
        if statuses is not None:
            statuses.append(reply.status)
        if reply.status in (503, 504) or (reply.status == 409 and NOT_NOW.search(reply.body["detail"])):
            return None
        return reply

    return until(attempt)


def change(api: Client, method: str, target: str, body: Any = None) -> None:
    """Adds or removes a member. Only after an unknown outcome may a repeat find that it is done already."""
    statuses: list[int] = []
    reply = patiently(api, method, target, body, statuses)
    done, already = (201, 200) if method == "POST" else (204, 404)
    assert reply.status == done or (reply.status == already and 504 in statuses), reply


def checks(cluster: LocalCluster, node_id: str) -> dict[str, Any]:
    try:
        reply = at(cluster, node_id).ask("GET", "/readyz")
    except OSError:
        return {}
    return {check["name"]: check for check in reply.body}
