"""The committed reference pages match the output of `make reference`."""

import re
from dataclasses import fields
from pathlib import Path

import click
import pytest

import lastgood
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.reference import PAGES, runnable_commands, signature

DOCS = Path(__file__).parents[4] / "docs"


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_up_to_date(name):
    assert (DOCS / name).read_text(encoding="utf-8") == PAGES[name](), "run `make regenerate`"


def test_command_reference_lists_each_option_under_its_command():
    introduction, *commands = PAGES["commands.md"]().split("\n### ")
    common = set(re.findall(r"^\| `(--[\w-]+)", introduction, flags=re.MULTILINE))
    sections = dict(section.split("\n", 1) for section in commands)
    for command, context in runnable_commands(cli, click.Context(cli, info_name="lastgood")):
        section = sections[context.command_path]
        if original := re.search(r"another name for \[`(.*?)`", section):
            section = sections[original[1]]
        listed = set(re.findall(r"--[\w-]+", section))
        options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
        if "[Common options]" not in section:
            assert common <= {name for option in options for name in option.opts}, context.command_path
            listed |= common
        assert [option.name for option in options if listed.isdisjoint(option.opts)] == [], context.command_path


def test_command_reference_refers_only_to_options_that_it_describes():
    sections = dict(section.split("\n", 1) for section in PAGES["commands.md"]().split("\n### ")[1:])
    references = re.findall(r"takes these options of \[`(.*?)`\]\S+ (.*)", "".join(sections.values()))
    assert references
    for command, names in references:
        described = re.findall(r"^\| `(-[\w-]+)", sections[command], flags=re.MULTILINE)
        assert set(re.findall(r"-[\w-]+", names)) <= set(described), command


def test_signature_shows_defaults_and_keyword_only_parameters():
    assert signature(lastgood.Space.load) == "async load(type=None, *, at=None, default=...) -> Any"


def test_every_node_setting_is_documented():
    page = (DOCS / "settings.md").read_text(encoding="utf-8")
    assert [field.name for field in fields(NodeConfig) if f"`{field.name}`" not in page] == []
