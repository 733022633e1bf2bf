"""Probes running nodes with short, blocking HTTP requests, to check their readiness and find the leader.

The `trust` arguments hold the CA bundle and the token with which to connect.
"""

import http.client
import json
import time
from collections.abc import Callable, Mapping, Sequence
from email.message import Message
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from lastgood.connection.trust import create_tls_context
from lastgood_server.tools.local_secrets import Secrets

NO_CLIENT_SECRETS: Final = Secrets()
PROBE_TIMEOUT_S: Final = 2.0


class HttpResponse(NamedTuple):
    """An HTTP response, which may have an error status."""

    status: int
    headers: Message
    body: bytes


def fetch(
    url: str,
    path: str,
    *,
    trust: Secrets = NO_CLIENT_SECRETS,
    timeout_s: float = PROBE_TIMEOUT_S,
    headers: Mapping[str, str] | None = None,
) -> HttpResponse | None:
    """Sends a GET request. Returns None if the connection fails or times out."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    port = parts.port
    connection = http.client.HTTPConnection(host, port or 80, timeout=timeout_s)
    if parts.scheme == "https":
        context = create_tls_context(trust.cafile)
        connection = http.client.HTTPSConnection(host, port or 443, timeout=timeout_s, context=context)
    authorization = {"Authorization": f"Bearer {trust.token}"} if trust.token else {}
    try:
        connection.request("GET", path, headers={**authorization, **(headers or {})})
        response = connection.getresponse()
        return HttpResponse(response.status, response.headers, response.read())
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()


def fetch_json(
    url: str, path: str, *, trust: Secrets = NO_CLIENT_SECRETS, timeout_s: float = PROBE_TIMEOUT_S
) -> tuple[int, Any] | None:
    """Sends a GET request, and returns the status and the decoded body, which is None unless it is valid JSON.

    Returns None if the connection fails or times out.
    """
    response = fetch(url, path, trust=trust, timeout_s=timeout_s)
    if response is None:
        return None
    try:
        return response.status, json.loads(response.body)
    except ValueError:
        return response.status, None


def _fetch_checks(url: str, trust: Secrets) -> list[dict[str, Any]]:
    response = fetch_json(url, "/readyz", trust=trust)
    if response is None:
        return []
    _, body = response
    return body if isinstance(body, list) else []


def ready_checks(url: str, *, trust: Secrets = NO_CLIENT_SECRETS) -> dict[str, bool]:
    """Returns whether each check of `/readyz` passes, or no checks if the node does not respond. Needs no token."""
    return {check["name"]: check["ok"] for check in _fetch_checks(url, trust)}


def why_not_ready(url: str, *, trust: Secrets = NO_CLIENT_SECRETS) -> str:
    """Diagnoses a node that is known to be unready. If its checks pass, replication must be the cause."""
    checks = _fetch_checks(url, trust)
    if checks and ready({check["name"]: check["ok"] for check in checks}):
        return "it is not acknowledging entries; its disk or its network may be slow"
    return "; ".join(check["detail"] for check in checks if not check["ok"]) or "it does not respond"


def link_error(url: str, *, trust: Secrets = NO_CLIENT_SECRETS) -> str | None:
    """Returns the unexpected error that prevents a node from connecting to its peers, or None."""
    # The `links` check is present only when it fails.
    return check_details(url, trust=trust).get("links")


def check_details(url: str, *, trust: Secrets = NO_CLIENT_SECRETS) -> dict[str, str | None]:
    """Returns the detail of each check that `/readyz` reports, by name."""
    return {check["name"]: check["detail"] for check in _fetch_checks(url, trust)}


def ready(checks: dict[str, bool]) -> bool:
    return bool(checks) and all(checks.values())


def is_ready_or_installing(checks: dict[str, bool]) -> bool:
    """Returns whether the node is ready or is receiving a snapshot transfer, which fails the `installing` check."""
    return ready(checks) or not checks.get("installing", True)


def cluster_view(
    url: str, *, trust: Secrets = NO_CLIENT_SECRETS, timeout_s: float = PROBE_TIMEOUT_S
) -> dict[str, Any] | None:
    """Returns a node's response to `GET /v1/cluster`, or None if the request failed."""
    response = fetch_json(url, "/v1/cluster", trust=trust, timeout_s=timeout_s)
    if response is None:
        return None
    status, body = response
    return body if status == 200 and isinstance(body, dict) else None


def leader_of(
    urls: Sequence[str], *, trust: Secrets = NO_CLIENT_SECRETS, timeout_s: float = PROBE_TIMEOUT_S
) -> str | None:
    """Returns the ID of the leader with the highest term that any of the nodes reports, or None."""
    leader: str | None = None
    leader_term = 0
    for url in urls:
        view = cluster_view(url, trust=trust, timeout_s=timeout_s)
        if view is None or not view.get("leader"):
            continue
        term = int(view.get("term") or 0)
        if leader is None or term > leader_term:
            leader = str(view["leader"])
            leader_term = term
    return leader


def wait_until(check: Callable[[], bool], *, timeout_s: float) -> bool:
    """Polls `check` until it returns True. Returns False if the timeout expires first."""
    start_s = time.monotonic()
    while not check():
        elapsed_s = time.monotonic() - start_s
        if elapsed_s > timeout_s:
            return False
        time.sleep(0.02 if elapsed_s < 2 else 0.1)
    return True
