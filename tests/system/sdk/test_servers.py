"""The SDK in the libraries on which web servers are built."""

import json
import re
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import pytest

import lastgood
from tests.waiting import until

pytestmark = pytest.mark.cluster
GUIDE = Path(__file__).resolve().parents[3] / "docs/python.md"


def needs(*modules: str) -> pytest.MarkDecorator:
    missing = [module for module in modules if find_spec(module) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


@pytest.fixture
def guilds_url(running, tmp_path):
    """The FastAPI service of the guide, under uvicorn."""
    (recipe,) = re.findall(r"^# guilds\.py\n(.*?)^```", GUIDE.read_text(), re.M | re.S)
    (tmp_path / "guilds.py").write_text(recipe.replace("http://127.0.0.1:7801", running.endpoints[0]))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "guilds:app", "--fd", str(listener.fileno()), "--no-access-log"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/guilds"
            server.terminate()


@needs("fastapi", "uvicorn")
def test_fastapi_recipe_loses_no_update_and_reports_rollbacks(running, guilds_url) -> None:
    def donate(_: int = 0) -> tuple[int, int | None]:
        request = urllib.request.Request(f"{guilds_url}/7/donations?gold=1", method="POST")
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                return response.status, json.load(response)["gold"]
        except urllib.error.HTTPError as error:
            with error:
                return error.code, None

    with ThreadPoolExecutor(40) as pool, lastgood.sync.connect(running.endpoints) as store:
        assert sorted(pool.map(donate, range(200))) == [(200, gold) for gold in range(1, 201)]
        assert store.get("guild-7") == {"gold": 200}
        store.space("guild-7").snapshot("good")

        def is_refused_during_rollbacks() -> bool:
            donations = [pool.submit(donate) for _ in range(40)]
            while not all(donation.done() for donation in donations):
                store.space("guild-7").rollback("good")
            statuses = {donation.result()[0] for donation in donations}
            assert statuses <= {200, 409}
            return 409 in statuses

        until(is_refused_during_rollbacks, "no request overlapped a rollback")
        store.space("guild-7").rollback("good")
        assert donate() == (200, 201)


GEVENT_PRELUDE = """
import sys
if sys.argv[2] == "after the import":  # as under gunicorn with --preload
    import lastgood.sync, lastgood.sqlite
from gevent import monkey
monkey.patch_all()
import asyncio, gevent, lastgood.sync, lastgood.sqlite
url = sys.argv[1]
"""
GEVENT_PROGRAMS = {
    "no greenlet sees the loop": """
def request(number):
    store.put(f"cart-{number}", number)
    assert asyncio._get_running_loop() is None and sys.get_asyncgen_hooks() == (None, None)
    return store.get(f"cart-{number}")

with gevent.spawn(lastgood.sync.connect, url).get() as store:
    with lastgood.sync.connect(url) as other:
        other.put("cart-0", 0)
    requests = [gevent.spawn(request, number) for number in range(50)]
    assert [request.get() for request in requests] == list(range(50))
    assert asyncio.run(asyncio.sleep(0.01, "done")) == "done"
""",
    "first connections are concurrent": """
def request(number):
    with lastgood.sync.connect(url) as store:
        store.put(f"cart-{number}", number)

gevent.joinall([gevent.spawn(request, number) for number in range(10)], raise_error=True)
""",
    "client outlives a loop of the program": """
async def main():
    loop = asyncio.get_running_loop()
    store = lastgood.sync.connect(url)
    room = store.space("watched", create=True)
    versions = room.watch()
    next(versions)
    assert asyncio.get_running_loop() is loop
    return store, room, versions

store, room, versions = asyncio.run(main())
assert room.write(0, b"new").lvc == next(versions).lvc
store.close()
""",
    "profiler replaces the tracer": """
import greenlet
with lastgood.sync.connect(url) as store:
    store.put("profiled", 1)
    greenlet.settrace(lambda event, greenlets: None)
    assert store.get("profiled") == 1 and asyncio._get_running_loop() is None
""",
    "django": """
import django
from django.conf import settings
from django.db import connection
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
with lastgood.sync.connect(url) as store:
    store.put("cart-0", 0)
    assert gevent.spawn(lambda: connection.cursor().execute("select 1").fetchone()).get() == (1,)
""",
    "greenlets wait for the write lock": """
def increment():
    db = lastgood.sqlite.connect(store, "counter.db", timeout=60)
    db.execute("begin immediate")
    count = db.execute("select n from counter").get
    gevent.sleep(0.01)
    db.execute("update counter set n = ?; commit", (count + 1,))
    db.close()

with lastgood.sync.connect(url) as store:
    db = lastgood.sqlite.connect(store, "counter.db")
    db.execute("drop table if exists counter; create table counter as select 0 as n")
    gevent.joinall([gevent.spawn(increment) for _ in range(10)], raise_error=True)
    assert db.execute("select n from counter").get == 10
    db.close()
""",
}


@needs("gevent")
@pytest.mark.parametrize(
    ("name", "patched"),
    [
        ("no greenlet sees the loop", "first"),
        pytest.param("no greenlet sees the loop", "after the import", marks=pytest.mark.slow),
        ("first connections are concurrent", "after the import"),
        pytest.param("first connections are concurrent", "first", marks=pytest.mark.slow),
        pytest.param("client outlives a loop of the program", "first", marks=pytest.mark.slow),
        pytest.param("profiler replaces the tracer", "first", marks=pytest.mark.slow),
        pytest.param("django", "first", marks=[needs("django"), pytest.mark.slow]),
        pytest.param("greenlets wait for the write lock", "after the import", marks=pytest.mark.slow),
    ],
)
def test_program_under_gevent(running, name: str, patched: str) -> None:
    command = [sys.executable, "-c", GEVENT_PRELUDE + GEVENT_PROGRAMS[name], running.endpoints[0], patched]
    program = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert program.returncode == 0, program.stderr
