"""The reference pages are what the code makes of them."""

from pathlib import Path

import pytest

from lastgood_server.tools.cli.reference import PAGES

DOCS = Path(__file__).parents[4] / "docs"


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name):
    assert (DOCS / name).read_text(encoding="utf-8") == PAGES[name](), "run `make reference`"
