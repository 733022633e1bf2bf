"""Short HTTP requests to running nodes: does it answer, is it ready, which node leads."""

from __future__ import annotations

import http.client
import json
import ssl
import time
from collections.abc import Callable, Sequence
from email.message import Message
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from lastgood_server.tools.localfiles import Secrets

NO_TRUST: Final = Secrets()
PROBE_TIMEOUT_S: Final = 2.0


class Reply(NamedTuple):
    """An answer with any status."""

    status: int
    headers: Message
    body: bytes


def fetch(url: str, path: str, *, trust: Secrets = NO_TRUST, timeout_s: float = PROBE_TIMEOUT_S) -> Reply | None:
    """Sends a GET request. Returns None if there is no answer in time."""
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port
    connection = http.client.HTTPConnection(host, port or 80, timeout=timeout_s)
    if parts.scheme == "https":
        context = ssl.create_default_context(cafile=trust.cafile)
        connection = http.client.HTTPSConnection(host, port or 443, timeout=timeout_s, context=context)
    try:
        connection.request("GET", path, headers={"Authorization": f"Bearer {trust.token}"} if trust.token else {})
        response = connection.getresponse()
        return Reply(response.status, response.headers, response.read())
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def ask(
    url: str, path: str, *, trust: Secrets = NO_TRUST, timeout_s: float = PROBE_TIMEOUT_S
) -> tuple[int, Any] | None:
    """Sends a GET request. Returns status and decoded JSON (None if it is no JSON), or None if there is no answer in
    time."""
    answer = fetch(url, path, trust=trust, timeout_s=timeout_s)
    if answer is None:
        return None
    try:
        return answer.status, json.loads(answer.body)
    except ValueError:
        return answer.status, None


def _checks(url: str, trust: Secrets) -> list[dict[str, Any]]:
    answer = ask(url, "/readyz", trust=trust)
    return answer[1] if answer is not None and isinstance(answer[1], list) else []


def ready_checks(url: str, *, trust: Secrets = NO_TRUST) -> dict[str, bool]:
    """Returns the result of each check of the node's `/readyz`, which needs no token. Empty if there is no answer."""
    return {check["name"]: check["ok"] for check in _checks(url, trust)}


def why_not_ready(url: str, *, trust: Secrets = NO_TRUST) -> str:
    """Says why a node is not ready. All its checks may pass while the leader gets no acknowledgements from it."""
    checks = _checks(url, trust)
    if checks and ready({check["name"]: check["ok"] for check in checks}):
        return "it is not acknowledging entries; its disk or its network may be slow"
    return "; ".join(check["detail"] for check in checks if not check["ok"]) or "it does not respond"


def link_error(url: str, *, trust: Secrets = NO_TRUST) -> str | None:
    """Returns the unexpected error that keeps a node from its links to the others, None if there is none."""
    return next((check["detail"] for check in _checks(url, trust) if check["name"] == "links"), None)


def ready(checks: dict[str, bool]) -> bool:
    return bool(checks) and all(checks.values())


def usable(checks: dict[str, bool]) -> bool:
    """Tells whether the node is ready, or is getting a transfer."""
    return ready(checks) or not checks.get("installing", True)


def cluster_view(url: str, *, trust: Secrets = NO_TRUST, timeout_s: float = PROBE_TIMEOUT_S) -> dict[str, Any] | None:
    """Returns `GET /v1/cluster` of one node, None if it did not answer that."""
    answer = ask(url, "/v1/cluster", trust=trust, timeout_s=timeout_s)
    if answer is None or answer[0] != 200 or not isinstance(answer[1], dict):
        return None
    return answer[1]


def leader_of(urls: Sequence[str], *, trust: Secrets = NO_TRUST, timeout_s: float = PROBE_TIMEOUT_S) -> str | None:
    """Returns the id of the leader with the highest term that one of the nodes knows, None if none knows one."""
    best: tuple[int, str] | None = None
    for url in urls:
        view = cluster_view(url, trust=trust, timeout_s=timeout_s)
        if view is None or not view.get("leader"):
            continue
        found = (int(view.get("term") or 0), str(view["leader"]))
        if best is None or found[0] > best[0]:
            best = found
    return best[1] if best is not None else None


def wait_until(check: Callable[[], bool], *, timeout_s: float) -> bool:
    """Calls `check` every 20 ms, later every 100 ms, until it returns True or the time is over. Returns whether it
    did."""
    started = time.monotonic()
    while not check():
        passed = time.monotonic() - started
        if passed > timeout_s:
            return False
        time.sleep(0.02 if passed < 2 else 0.1)
    return True
