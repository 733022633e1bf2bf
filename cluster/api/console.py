"""Serves the files of the web console at `/ui/`, and sends browsers there that open `/`. The files need no token,
but the data that they request does.

The content security policy lets a browser run only files from this node: no scripts or styles within a page, and no
text that becomes markup (`require-trusted-types-for`). So text of users stays text.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp import web

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.api.render import ON_ALL
from lastgood_server.cluster.service.reading.ranges import if_none_match_holds

FOLDER: Final = Path(__file__).parent.parent / "ui"
ROOT: Final = "/ui"
TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)
HEADERS: Final = {
    **ON_ALL,  # browsers ask again each time and mostly get 304, so that they notice an upgraded node
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class Served(NamedTuple):
    body: bytes
    content_type: str
    etag: str


@cache
def served() -> dict[str, Served]:
    found: dict[str, Served] = {}
    for file in FOLDER.rglob("*"):
        if file.suffix in TYPES:
            body = file.read_bytes()
            name = "" if file.name == "index.html" else file.relative_to(FOLDER).as_posix()
            content_type = f"{TYPES[file.suffix]}; charset=utf-8"
            found[f"{ROOT}/{name}"] = Served(body, content_type, f'"{hashlib.sha256(body).hexdigest()[:32]}"')
    return found


def console(request: web.BaseRequest, path: str) -> web.Response | None:
    """Answers a request for the console. Returns None for any other path. Raises ProblemError."""
    if path == "/" and request.method in ("GET", "HEAD") and "text/html" in request.headers.get("Accept", ""):
        return web.Response(status=302, headers={**HEADERS, "Location": "ui/", "Vary": "Accept"})
    if path != ROOT and not path.startswith(f"{ROOT}/"):
        return None
    if request.method not in ("GET", "HEAD"):
        detail = f"{request.method[:40]} {path[:200]}: allowed methods are GET, HEAD"
        raise ProblemError("method_not_allowed", detail, headers={"Allow": "GET, HEAD"})
    if path == ROOT:  # relative, because a proxy may serve this node below another path
        return web.Response(status=308, headers={**HEADERS, "Location": "ui/"})
    file = served().get(path)
    if file is None:
        raise ProblemError("not_found", f"there is no resource {path[:200]}")
    headers = {**HEADERS, "ETag": file.etag}
    asked = request.headers.get("If-None-Match")
    if asked is not None and not if_none_match_holds(asked, file.etag):
        return web.Response(status=304, headers=headers)
    return web.Response(body=file.body, headers={**headers, "Content-Type": file.content_type})
