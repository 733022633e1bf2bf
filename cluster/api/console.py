"""Serves the web console at `/ui/`, and redirects browsers there from `/`.

The files need no token, but the API requests that they make do. The content security policy allows only files from this
node. It forbids inline scripts and styles, and the conversion of strings to markup (`require-trusted-types-for`), so
user data cannot inject code.
"""

import hashlib
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp import web

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.api.render import COMMON_HEADERS
from lastgood_server.cluster.service.reading.etags import if_none_match_holds

UI_DIRECTORY: Final = Path(__file__).parent.parent / "ui"
URL_PREFIX: Final = "/ui"
CONTENT_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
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
    **COMMON_HEADERS,  # With `no-cache`, browsers revalidate each file and therefore notice an upgrade.
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class StaticFile(NamedTuple):
    body: bytes
    content_type: str
    etag: str


@cache
def load_files() -> dict[str, StaticFile]:
    """Reads all files of the console, keyed by their URL path."""
    files: dict[str, StaticFile] = {}
    for file in UI_DIRECTORY.rglob("*"):
        if file.suffix in CONTENT_TYPES:
            body = file.read_bytes()
            name = "" if file.name == "index.html" else file.relative_to(UI_DIRECTORY).as_posix()
            content_type = f"{CONTENT_TYPES[file.suffix]}; charset=utf-8"
            files[f"{URL_PREFIX}/{name}"] = StaticFile(body, content_type, f'"{hashlib.sha256(body).hexdigest()[:32]}"')
    return files


def serve_console(request: web.BaseRequest, path: str) -> web.Response | None:
    """Serves a request for the console, or returns None for any other path. Raises ProblemError."""
    if path == "/" and request.method in ("GET", "HEAD") and "text/html" in request.headers.get("Accept", ""):
        return web.Response(status=302, headers={**HEADERS, "Location": "ui/", "Vary": "Accept"})
    if path != URL_PREFIX and not path.startswith(f"{URL_PREFIX}/"):
        return None
    if request.method not in ("GET", "HEAD"):
        detail = f"{request.method[:40]} {path[:200]}: allowed methods are GET, HEAD"
        raise ProblemError("method_not_allowed", detail, headers={"Allow": "GET, HEAD"})
    if path == URL_PREFIX:  # The redirect is relative, because a proxy may serve this node under a path prefix.
        return web.Response(status=308, headers={**HEADERS, "Location": "ui/"})
    file = load_files().get(path)
    if file is None:
        raise ProblemError("not_found", f"there is no resource {path[:200]}")
    headers = {**HEADERS, "ETag": file.etag}
    if_none_match = request.headers.get("If-None-Match")
    # The condition fails if the browser already has this version of the file.
    if if_none_match is not None and not if_none_match_holds(if_none_match, file.etag):
        return web.Response(status=304, headers=headers)
    return web.Response(body=file.body, headers={**headers, "Content-Type": file.content_type})
