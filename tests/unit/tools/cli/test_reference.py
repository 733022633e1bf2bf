"""The committed reference pages match the output of `make reference`."""

from pathlib import Path

import pytest

from lastgood_server.tools.cli.reference import PAGES

DOCS = Path(__file__).parents[4] / "docs"


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_up_to_date(name):
    assert (DOCS / name).read_text(encoding="utf-8") == PAGES[name](), "run `make reference`"
