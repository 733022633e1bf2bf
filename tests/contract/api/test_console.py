"""Every file of the web console is served, with headers that prevent script injection."""

import re

import pytest

from lastgood_server.cluster.api.console import UI_DIRECTORY
from lastgood_server.node.log.levels import RELEASE
from tests.contract.api.scripted import running
from tests.contract.api.tokens import bearer, table

TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
FILES = sorted(path.relative_to(UI_DIRECTORY).as_posix() for path in UI_DIRECTORY.rglob("*") if path.suffix in TYPES)
NAMED = re.compile(r"""(?:from\s*|import\s*|href=|src=)["']([\w./-]+\.\w+)["']""")


@pytest.fixture
async def guarded():
    async with running(tokens=table()) as opened:
        yield opened


async def test_every_file_is_served_without_a_token(guarded):
    assert {"index.html", "main.js", "console.css", "vendor/preact.js"} <= set(FILES)
    for name in FILES:
        path = "/ui/" if name == "index.html" else f"/ui/{name}"
        status, headers, body = await guarded.ask("GET", path)
        assert (status, body) == (200, (UI_DIRECTORY / name).read_bytes()), name
        assert headers["Content-Type"] == f"{TYPES['.' + name.rpartition('.')[2]]}; charset=utf-8"
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["Cache-Control"] == "no-cache"
        policy = dict(part.split(" ", 1) for part in headers["Content-Security-Policy"].split("; "))
        assert policy["default-src"] == "'none'"
        assert {policy[kind] for kind in ("script-src", "style-src", "connect-src", "img-src")} == {"'self'"}
        assert policy["require-trusted-types-for"] == "'script'"
        status, _, body = await guarded.ask("GET", path, headers={"If-None-Match": headers["ETag"]})
        assert (status, body) == (304, b"")
        status, again, body = await guarded.ask("HEAD", path)
        assert (status, again["Content-Length"], body) == (200, str((UI_DIRECTORY / name).stat().st_size), b"")


async def test_files_reference_only_files_that_are_served(guarded):
    for name in FILES:
        for other in NAMED.findall((UI_DIRECTORY / name).read_text(encoding="utf-8")):
            found = (UI_DIRECTORY / name).parent.joinpath(other).resolve().relative_to(UI_DIRECTORY.resolve())
            assert found.as_posix() in FILES, f"{name} names {other}"


async def test_url_without_a_trailing_slash_is_redirected(guarded):
    async with guarded.http.get(guarded.url("/ui")) as answer:  # follows it
        assert (answer.status, answer.url.path) == (200, "/ui/")
        assert [one.status for one in answer.history] == [308]


async def test_browser_is_redirected_from_the_root_to_the_console(guarded):
    page = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    async with guarded.http.get(guarded.url("/"), headers=page) as answer:
        assert (answer.status, answer.url.path) == (200, "/ui/")
    assert (await guarded.ask("GET", "/", headers=bearer("read")))[0] == 404
    assert (await guarded.ask("POST", "/", headers=page | bearer("read")))[0] == 404


async def test_request_with_a_foreign_host_header_is_rejected(guarded):
    status, _, _ = await guarded.ask("GET", "/ui/", headers={"Host": "evil.example"})
    assert status == 403


async def test_token_endpoint_reports_name_and_role(guarded, door):
    assert (await guarded.ask("GET", "/v1/token"))[0] == 401
    for role in ("read", "write", "admin"):
        status, _, body = await guarded.ask("GET", "/v1/token", headers=bearer(role))
        assert (status, body) == (200, {"name": role, "role": role})
    assert (await door.ask("GET", "/v1/token"))[2] == {"name": None, "role": "admin"}


async def test_version_endpoint_reports_the_release(guarded, door):
    assert (await guarded.ask("GET", "/version"))[0] == 401
    assert (await door.ask("GET", "/version"))[2] == {"version": RELEASE}
