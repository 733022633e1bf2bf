"""The committed reference pages match the output of `make reference`."""

from dataclasses import fields
from pathlib import Path

import pytest

import lastgood
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.tools.cli.reference import PAGES, signature

DOCS = Path(__file__).parents[4] / "docs"


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_up_to_date(name):
    assert (DOCS / name).read_text(encoding="utf-8") == PAGES[name](), "run `make regenerate`"


def test_signature_shows_defaults_and_keyword_only_parameters():
    assert signature(lastgood.Space.load) == "async load(type=None, *, at=None, default=...) -> Any"


def test_every_node_setting_is_documented():
    page = (DOCS / "settings.md").read_text(encoding="utf-8")
    assert [field.name for field in fields(NodeConfig) if f"`{field.name}`" not in page] == []
