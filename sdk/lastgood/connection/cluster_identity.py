"""Checks that every node to which a client connects belongs to the same cluster, or to its successor."""

from functools import lru_cache
from typing import Final

import aiohttp

from lastgood.api.operation import CLUSTER, FLEET


class OtherCluster(aiohttp.ClientError):
    """The node at this endpoint belongs to another cluster."""


class ClusterIdentityCheck:
    """Keeps a client with its original cluster, even if another cluster later runs at the same endpoints.

    The client sends the identity that it knows with every request. A node rejects the request unless it belongs to that
    cluster or to a successor, which `lastgood recover` creates.
    """

    __slots__ = ("fleet", "identity")

    def __init__(self) -> None:
        self.identity = ""
        """The identity that a node last reported, or `?` if that node did not know it yet. It is empty before the first
        response."""
        self.fleet = ""
        """The version (key index) of the fleet map, from the latest WebSocket handshake. It is `?` if the node did not
        know it, and empty outside a fleet."""

    async def attach(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """An aiohttp middleware that sends and checks the identity. Raises OtherCluster."""
        sent_identity = self.identity
        request.headers[CLUSTER] = sent_identity or "?"
        response = await handler(request)
        node_identity = response.headers.get(CLUSTER, "")
        if node_identity == "?" and sent_identity:  # The node is a new member, and has accepted this client.
            node_identity = sent_identity
        is_handshake = response.status == 101
        is_misdirected = response.status == 421
        # A concurrent request may have reached a different cluster in the meantime.
        is_superseded = self.identity not in (sent_identity, node_identity)
        if is_misdirected or is_superseded:
            response.close()
            raise OtherCluster(
                f"it belongs to cluster {_describe(node_identity)}, "
                f"but this client works with {_describe(self.identity)}"
            )
        self.identity = node_identity or sent_identity
        if is_handshake:
            self.fleet = response.headers.get(FLEET, "")
        return response


_ORIGINAL_ID_FIELD: Final = 2


def _split_identity(identity: str) -> list[str]:
    """Returns the cluster's unique ID, recovery count, original ID and name, or four empty strings."""
    return identity.split(" ", 3) if " " in identity else ["", "", "", ""]


@lru_cache  # each `Store.get` needs it
def original_cluster_id(identity: str) -> str:
    """Returns the ID that a cluster shares with its successors, or an empty string if it is unknown."""
    return _split_identity(identity)[_ORIGINAL_ID_FIELD]


def _describe(identity: str) -> str:
    cluster_id, _, _, name = _split_identity(identity)
    return f"{name} ({cluster_id})" if identity else "of an older release"
