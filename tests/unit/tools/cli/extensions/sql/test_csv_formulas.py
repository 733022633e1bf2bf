"""CSV cells that a spreadsheet would evaluate are escaped on request, and reported otherwise."""

import csv
import io

import pytest

from lastgood_server.tools.cli.extensions.sql.sqlformat import Style

FORMULAS = ["=1+1", "+1+1", "-2+3", "@SUM(A1)", "\t=1", " =1", "\r\n=1", "-1\n+2", '=HYPERLINK("a","b")']
HARMLESS = ["ann", "a=b", "ann@example.org", "-", "-3.50", "+49", "", -5, -1.5e-07]


def printed_cells(style, values, column="name"):
    text = "".join(style.format([column], iter([(value,) for value in values])))
    return [cell for (cell,) in csv.reader(io.StringIO(text, newline=""))]


def test_formulas_in_cells_and_headers_are_escaped(capsys):
    cells = printed_cells(Style("csv", headers=True, escapes_formulas=True), FORMULAS + HARMLESS, column="=A1")
    assert cells == ["'=A1", *(f"'{formula}" for formula in FORMULAS), *map(str, HARMLESS)]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("formula", FORMULAS)
def test_plain_csv_keeps_a_formula_and_names_the_option_once(formula, capsys):
    style = Style("csv")
    assert printed_cells(style, HARMLESS) == list(map(str, HARMLESS))
    assert capsys.readouterr().err == ""
    for _ in range(2):
        assert printed_cells(style, [formula, formula]) == [formula, formula]
    assert capsys.readouterr().err.count("--escape-formulas") == 1
