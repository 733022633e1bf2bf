"""Row differences between two databases, including tables with application-defined functions and collations."""

from collections.abc import Callable
from pathlib import Path

import apsw
import pytest

from lastgood_server.tools.cli.extensions.sql.sqldiff import BEFORE_SCHEMA, RowChange, diff_databases

Compare = Callable[[str, str], list[RowChange]]


def _folded(one: str, other: str) -> int:
    return (one.lower() > other.lower()) - (one.lower() < other.lower())


@pytest.fixture
def compare(tmp_path: Path) -> Compare:
    """Runs the first script in both databases, as the application, and the second one in the present one."""

    def compare(both: str, then: str) -> list[RowChange]:
        for name, script in (("old", both), ("new", f"{both};{then}")):
            with apsw.Connection(str(tmp_path / name)) as db:
                db.create_collation("unicase", _folded)
                db.create_scalar_function("price", lambda value: value, 1, deterministic=True)
                db.execute(script)
        seen = apsw.Connection(str(tmp_path / "new"))
        seen.execute(f"attach ? as {BEFORE_SCHEMA}", (str(tmp_path / "old"),))
        return list(diff_databases(seen))

    return compare


def test_diff_skips_only_data_that_needs_application_defined_functions(compare: Compare) -> None:
    found = compare(
        """
        create table decks(name text collate unicase primary key) without rowid; insert into decks values ('One');
        create table notes(id integer primary key, front text collate unicase, cost as (price(id)));
        create table tags(tag text collate unicase primary key, x); create index i on notes(price(front));
        insert into notes values (1, 'old'), (2, 'same'); insert into tags values ('a', 1)
        """,
        "update notes set front = 'OLD' where id = 1; update tags set x = 2",
    )
    assert found == [
        RowChange("decks", "unknown", reason="its primary key uses the application-defined collation unicase"),
        RowChange("notes", "changed", {"id": 1}, {"front": "old"}, {"front": "OLD"}),
        RowChange("tags", "changed", {"rowid": 1}, {"x": 1}, {"x": 2}),
    ]


def test_diff_identifies_rows_by_primary_key_or_rowid(compare: Compare) -> None:
    found = compare(
        """
        create table a(x, y, z as (x * 2) stored, primary key(y, x)) without rowid;
        create table b(rowid, x); create table c(x); create table d(name text collate nocase primary key);
        insert into a(x, y) values (1, 2), (3, 4); insert into b values ('r', 1);
        insert into c values (cast(x'e9' as text)); insert into d values ('bob')
        """,
        "delete from a where x = 1; insert into a(x, y) values (5, 6); update b set x = null;"
        "update c set x = 'é'; update d set name = 'Bob'",
    )
    assert found == [
        RowChange("a", "removed", {"y": 2, "x": 1}, before={"x": 1, "y": 2}),
        RowChange("a", "added", {"y": 6, "x": 5}, after={"x": 5, "y": 6}),
        RowChange("b", "changed", {"_rowid_": 1}, {"x": 1}, {"x": None}),
        RowChange("c", "changed", {"rowid": 1}, {"x": "\\xe9"}, {"x": "é"}),
        RowChange("d", "changed", {"name": "bob"}, {"name": "bob"}, {"name": "Bob"}),
    ]


def test_diff_includes_virtual_tables_that_store_rows(compare: Compare) -> None:
    found = compare(
        """
        create virtual table notes using fts5(body); insert into notes values ('one'), ('two'), ('same');
        create virtual table words using fts5vocab(notes, row)
        """,
        "delete from notes where rowid = 1; update notes set body = 'three' where rowid = 2",
    )
    assert found == [
        RowChange("notes", "removed", {"rowid": 1}, {"body": "one"}),
        RowChange("notes", "changed", {"rowid": 2}, {"body": "two"}, {"body": "three"}),
    ]
