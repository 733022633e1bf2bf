"""Options that delete data by age reject an uppercase M, which could mean months."""

import click
import pytest

from lastgood_server.tools.cli.argument_types import AGE, Duration
from lastgood_server.tools.cli.main import cli

COMMANDS = [
    "backup run repo --keep-deleted",
    "backup run repo --purge-deleted",
    "snapshot create room --ttl",
    "space create room --ttl",
    "space set room --ttl-s",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_uppercase_m_is_rejected(command):
    context = click.Context(cli)
    group, name, *arguments = command.split()
    with pytest.raises(click.BadParameter, match=r"'6M'.*ambiguous"):
        cli.get_command(context, group).get_command(context, name).make_context(name, [*arguments, "6M"])


def test_other_durations_are_accepted():
    assert [AGE.convert(text, None, None) for text in ("6m", "4w", "30 days")] == [360, 28 * 86_400, 30 * 86_400]
    assert Duration().convert("5M", None, None) == 300
