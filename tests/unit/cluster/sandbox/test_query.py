"""SQL queries on untrusted databases in a sandbox process."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import apsw
import pytest
import pytest_asyncio

from lastgood_server.cluster.sandbox.process import Sandbox, SandboxTaskError
from lastgood_server.cluster.sandbox.sql import Query

Ask = Callable[..., Awaitable[Any]]


@pytest.fixture
def content(tmp_path: Path) -> bytes:
    db = apsw.Connection(str(tmp_path / "shop.db"))
    assert db.execute("pragma journal_mode = wal").get == "wal"
    db.execute("create table items(id integer primary key, name, price)")
    with db:
        db.executemany("insert into items(name, price) values (?, ?)", [(f"item {i}", i / 2) for i in range(20_000)])
    db.execute("create view bad as select load_extension('x')")
    db.close()
    return (tmp_path / "shop.db").read_bytes()


pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def reader() -> AsyncIterator[Sandbox]:
    made = Sandbox(seconds_max=60, memory_bytes_max=300 << 20, module=Query.__module__)
    yield made
    made.close()


@pytest.fixture
def ask(reader: Sandbox, content: bytes) -> Ask:
    async def ask(query: str, params: Any = (), limit: int = 3, content: bytes = content) -> Any:
        async def piece(offset: int, length: int) -> bytes:
            return content[offset : offset + length]

        found = json.loads(await reader.do(Query(len(content), 7, query, params, limit), piece))
        assert found.pop("took_ms") > 0 and found.pop("lvc") == 7
        return found

    return ask


async def test_query_returns_columns_and_rows_up_to_the_limit(ask: Ask) -> None:
    found = await ask("select id, name from items where price > ? order by id desc", [9998])
    assert found == {
        "columns": ["id", "name"],
        "rows": [[20000, "item 19999"], [19999, "item 19998"], [19998, "item 19997"]],
        "more": False,
    }
    assert await ask("select x'6869' as x from items where id < :most", {"most": 9}, limit=2) == {
        "columns": ["x"],
        "rows": [["aGk="], ["aGk="]],
        "more": True,
    }
    assert await ask("select name from items where id < 0") == {"columns": ["name"], "rows": [], "more": False}
    assert (await ask("pragma table_info(items)"))["columns"][1] == "name"
    assert (await ask("select count(*) from (select name from items order by price desc, name)"))["rows"] == [[20000]]
    assert (await ask("select 1", content=b""))["rows"] == [[1]]


REFUSED: Final = {
    "update items set price = 0": "only read",
    "create temp table a(x)": "only read",
    "attach '/etc/passwd' as a": "only read",
    "vacuum into '/tmp/x'": "only read|attached|VACUUM",
    "pragma writable_schema = 1": "only read",
    "pragma temp_store_directory = '/tmp'": "only read",
    "begin": "only read",
    "select * from bad": "load_extension|not authorized|unsafe",
    "select load_extension('/tmp/x')": "load_extension|not authorized",
    "select 1; select 2": "more than one statement",
    "selec 1": "syntax error",
    "select ?": "bindings",
    "select '\0'": "NUL character",
}


async def test_invalid_utf8_is_replaced_and_response_size_is_limited(ask: Ask) -> None:
    query = "with a(x, y) as (values (?, 'é'), (2, cast(x'636166e9' as text))) select * from a -- all"
    assert (await ask(query, [1]))["rows"] == [[1, "é"], [2, "caf\N{REPLACEMENT CHARACTER}"]]
    large = "select zeroblob(iif(id = 2, 7000000, 1)) from items where id"
    assert await ask(f"{large} < 4") == {
        "columns": ["zeroblob(iif(id = 2, 7000000, 1))"],
        "rows": [["AA=="]],
        "more": True,
    }
    with pytest.raises(SandboxTaskError, match=r"the first row has 93\d+ bytes .the limit is 8388608") as raised:
        await ask(f"{large} >= 2")
    assert raised.value.code == "too_large"


async def test_statements_other_than_reads_are_rejected(ask: Ask) -> None:
    for query, words in REFUSED.items():
        with pytest.raises(SandboxTaskError, match=words) as raised:
            await ask(query)
        assert raised.value.code == "bad_request"
    assert (await ask("select count(*) from items"))["rows"] == [[20000]]


@pytest.mark.parametrize("query", ["select :price", "select :name; select :price", "; select :price"])
async def test_missing_named_parameter_is_rejected(ask: Ask, query: str) -> None:
    with pytest.raises(SandboxTaskError, match=r"no value for the parameter 'price'|more than one statement") as raised:
        await ask(query, {"name": "sword"})
    assert raised.value.code == "bad_request"


async def test_invalid_database_is_rejected(ask: Ask, content: bytes) -> None:
    for wrong in (b"no database at all, " * 300, content[:4096] + bytes(len(content) - 4096)):
        with pytest.raises(SandboxTaskError) as raised:
            await ask("select * from items", content=wrong)
        assert raised.value.code == "unsupported_media_type"


async def test_query_beyond_a_limit_kills_only_its_sandbox(ask: Ask, reader: Sandbox) -> None:
    with pytest.raises(SandboxTaskError, match="this query takes more than 60 s or 300 MiB") as raised:
        await ask("select length(group_concat(zeroblob(1 << 20))) from items")
    assert raised.value.code == "too_large"
    reader._seconds_max = 0.5
    with pytest.raises(SandboxTaskError, match=r"more than 0\.5 s"):
        await ask("with recursive a(x) as (select 1 union all select x + 1 from a) select max(x) from a")
    reader._seconds_max = 60
    assert (await ask("select 1"))["rows"] == [[1]]


@pytest.mark.parametrize(
    ("table", "row", "query"),
    [
        ("fts5(text)", "'hello players'", "select text from t where t match 'players'"),
        ("fts5(text)", "'hello players'", "select highlight(t, 0, '', '') from t('players') order by rank"),
        ("fts4(text)", "'hello players'", "select text from t where t match 'players'"),
        ("rtree(id, x0, x1)", "7, 0, 1", "select id from t where x1 > 0.5"),
        ("geopoly()", "'[[0,0],[1,0],[1,1],[0,0]]'", "select rowid from t where geopoly_overlap(_shape, _shape)"),
    ],
)
async def test_virtual_tables_are_readable_but_not_writable(
    ask: Ask, tmp_path: Path, table: str, row: str, query: str
) -> None:
    """Some prepare their changes before they are read, or ask the database for its form."""
    db = apsw.Connection(str(tmp_path / "map.db"))
    db.execute(f"create virtual table t using {table}")
    columns = "(_shape)" if table == "geopoly()" else ""
    db.execute(f"insert into t{columns} values ({row})")
    wanted = [list(found) for found in db.execute(query)]
    db.close()
    content = (tmp_path / "map.db").read_bytes()
    assert wanted and (await ask(query, content=content))["rows"] == wanted
    for change in ("delete from t", "pragma encoding = 'UTF-16'"):
        with pytest.raises(SandboxTaskError, match="only read this database"):
            await ask(change, content=content)
