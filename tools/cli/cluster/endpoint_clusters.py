"""Detects addresses of nodes that are cut off, and of different clusters, as when each machine has restored a save."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import InvalidURL
from typing import NamedTuple

from lastgood import ClusterStatus
from lastgood.api.operation import CLUSTER, NODE
from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.output import warn
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.probe import PROBE_TIMEOUT_S, fetch


class ClusterIdentity(NamedTuple):
    """The header `Lastgood-Cluster`. A restore changes `key`, and keeps `original_key` unless it makes a copy."""

    key: str
    recovery_count: str
    original_key: str
    name: str


def group_by_cluster(client: Client, urls: Sequence[str]) -> dict[ClusterIdentity, list[str]]:
    """Returns the URLs of each cluster, omitting nodes that do not respond. A single URL is not queried."""
    urls = list(dict.fromkeys(url.rstrip("/") for url in urls))
    if len(urls) < 2:
        return {}
    with ThreadPoolExecutor(len(urls)) as threads:
        identities = list(threads.map(lambda url: _identify(client, url), urls))
    urls_by_cluster: dict[ClusterIdentity, list[str]] = {}
    for url, (identity, _) in zip(urls, identities, strict=True):
        if identity is not None:
            urls_by_cluster.setdefault(identity, []).append(url)
    return urls_by_cluster


def different_clusters_text(urls_by_cluster: dict[ClusterIdentity, list[str]], *, is_fleet: bool) -> str | None:
    """Describes the clusters if there are several. In a fleet, only those that descend from the same one count."""
    original_keys = [identity.original_key for identity in urls_by_cluster]
    descriptions = [
        f"{identity.name} ({identity.key}) at {' and '.join(cluster_urls)}"
        for identity, cluster_urls in urls_by_cluster.items()
        if not is_fleet or original_keys.count(identity.original_key) > 1
    ]
    if len(descriptions) < 2:
        return None
    return (
        f"these addresses belong to {len(descriptions)} different clusters, which do not share writes: "
        f"{'; '.join(descriptions)}. If each machine restored a cluster save, keep one and empty the data directories "
        "of the others; see docs/cluster-saves-reference.md#several-machines-were-restored"
    )


def warn_of_isolated_endpoints(client: Client, cluster: ClusterStatus) -> None:
    """Names the endpoints whose nodes are running, although the leader cannot reach them or has removed them."""
    reachable_nodes = [node for node in cluster.nodes if node.reachable]
    reachable_urls = {url for node in reachable_nodes for url in (node.http, node.client_url)}
    urls = [url for url in dict.fromkeys(client.endpoints) if url not in reachable_urls]
    if cluster.leader is None or len(client.endpoints) < 2 or not urls:
        return
    with ThreadPoolExecutor(len(urls)) as threads:
        identities = list(threads.map(lambda url: _identify(client, url), urls))
    for url, (identity, node_id) in zip(urls, identities, strict=True):
        if identity is None or identity.key != cluster.identity.partition(" ")[0]:
            continue
        if all(node.id != node_id for node in cluster.nodes):
            warn(f"{node_id} at {url} is running, but is no longer a member; remove it from the endpoints")
        elif all(node.id != node_id for node in reachable_nodes):
            warn(f"{node_id} at {url} is running, but is cut off from the leader {cluster.leader}")


def _identify(client: Client, url: str) -> tuple[ClusterIdentity | None, str]:
    """Returns a node's cluster and ID. The cluster is None if the node does not respond or has not joined one yet.

    No token is sent.
    """
    timeout_s = min(client.timeout_s, PROBE_TIMEOUT_S)
    try:
        response = fetch(url, "/healthz", trust=Secrets(client.cacert), timeout_s=timeout_s, headers={CLUSTER: "?"})
    except ValueError, InvalidURL:  # The cluster reports an invalid address of a new member.
        return None, ""
    if response is None:
        return None, ""
    fields = response.headers.get(CLUSTER, "").split(" ", 3)
    node_id, _, _ = response.headers.get(NODE, "").partition(" ")
    return ClusterIdentity(*fields) if len(fields) == len(ClusterIdentity._fields) else None, node_id
