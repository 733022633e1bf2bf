"""An output mode that is meant for another program escapes the text that this program would interpret."""

import csv
import io

import pytest

from lastgood_server.tools.cli.extensions.sql.sqlformat import Style

FORMULAS = ["=1+1", "+1+1", "-2+3", "@SUM(A1)", "\t=1", " =1", "\r\n=1", "-1\n+2", '=HYPERLINK("a","b")', "\uff1d1"]
NUMBERS = ["-3.50", "+49", "-.5", "-5%", "+49 30 123", "+1 (555) 010-0100", -5, -1.5e-07, float("-inf")]
HARMLESS = ["ann", "a=b", "ann@example.org", "-", "", "'ann'", "a\t=1", "a\n=1", '"=1"', *NUMBERS]


def printed(style, values, column="name"):
    return "".join(style.format([column, "n"], iter([(value, 1) for value in values])))


@pytest.mark.parametrize("mode", ["csv", "tabs"])
def test_formulas_in_cells_and_headers_are_escaped(mode):
    style = Style(mode, headers=True)
    text = printed(style, FORMULAS + HARMLESS, column="=A1")
    cells = [cell for cell, _ in csv.reader(io.StringIO(text, newline=""), delimiter=style.column_separator)]
    assert cells == ["'=A1", *(f"'{formula}" for formula in FORMULAS), *map(str, HARMLESS)]


def test_markdown_shows_text_literally():
    values = ["a|b", "<img src=x>", "![](x)", "*a* _b_ `c`", "a\\", "&lt;", "user_id", "R&D", -5]
    lines = printed(Style("markdown"), values, column="count(*)").splitlines()
    assert [line.split(" | ")[0].removeprefix("| ").strip() for line in (lines[0], *lines[2:])] == [
        *(r"count(\*)", r"a\|b", r"\<img src=x>", r"!\[](x)", r"\*a\* \_b\_ \`c\`", r"a\\", r"\&lt;"),
        *("user_id", "R&D", "-5"),
    ]


@pytest.mark.parametrize("style", [*(Style(mode, is_raw=True) for mode in ("csv", "tabs", "markdown")), Style("list")])
def test_raw_output_is_not_escaped(style):
    text = printed(style, ["=a*b"])
    assert "=a*b" in text and "'" not in text
