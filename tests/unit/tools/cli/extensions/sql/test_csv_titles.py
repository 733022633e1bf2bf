"""A title row above the header of a CSV file does not silently become the column names."""

import apsw
import pytest

from lastgood_server.tools.cli.extensions.sql.sqlimport import BadCsv, import_csv


@pytest.mark.parametrize(
    "text", ["Scores,,\nname,gold,level\nann,3,1", "Scores,\nname,gold\nann,3", ",\nname,gold\nann,3", "\nname\nann"]
)
def test_title_row_is_refused_until_it_is_skipped(text):
    db = apsw.Connection(":memory:")
    with pytest.raises(BadCsv, match=r"line 1 .*--skip N"):
        import_csv(db, "scores", text.splitlines(), ",", 0, pytest.fail)
    import_csv(db, "scores", text.splitlines(), ",", 1, pytest.fail)
    assert db.execute("select name from scores").fetchall() == [("ann",)]


@pytest.mark.parametrize(
    ("text", "warns"), [(",name\n0,ann", False), ("name,\nann,", False), ("id,name,\n1,ann,x", True)]
)
def test_header_with_one_unnamed_column_is_imported(text, warns):
    db = apsw.Connection(":memory:")
    warnings = []
    import_csv(db, "scores", text.splitlines(), ",", 0, warnings.append)
    assert db.execute("select name from scores").fetchall() == [("ann",)]
    assert bool(warnings) == warns
