"""Options that delete data by age reject an uppercase M, which could mean months, and a number that could mean days."""

import click
import pytest

from lastgood_server.tools.cli.argument_types import AGE, Duration
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.desired import InvalidDesiredState, read_desired

COMMANDS = [
    "backup run repo --keep-deleted",
    "backup run repo --purge-deleted",
    "snapshot create room --ttl",
    "space create room --ttl",
    "space set room --ttl-s",
]


def parse(command, value):
    context = click.Context(cli)
    group, name, *arguments = command.split()
    return cli.get_command(context, group).get_command(context, name).make_context(name, [*arguments, value]).params


@pytest.mark.parametrize("command", COMMANDS)
def test_uppercase_m_is_rejected(command):
    with pytest.raises(click.BadParameter, match=r"'6M'.*ambiguous"):
        parse(command, "6M")


@pytest.mark.parametrize("option", ["keep", "purge"])
def test_small_number_needs_a_unit_to_expire_backups(option):
    command = f"backup create repo --{option}-deleted"
    for number in ("7", "1.5", "999"):
        with pytest.raises(click.BadParameter, match=f"has no unit; write {number}d for days or {number}s for seconds"):
            parse(command, number)
    ages_s = [parse(command, text)[f"{option}_deleted_s"] for text in ("7s", "7d", "1000", "604800")]
    assert ages_s == [7, 604_800, 1_000, 604_800]


@pytest.mark.parametrize("option", ["keep", "purge"])
def test_lowercase_m_does_not_expire_backups(option, tmp_path):
    command = f"backup create repo --{option}-deleted"
    with pytest.raises(click.BadParameter, match="write 1min for minutes, or 30d for months"):
        parse(command, "1m")
    assert [parse(command, text)[f"{option}_deleted_s"] for text in ("1min", "30d")] == [60, 30 * 86_400]
    (tmp_path / "a.yaml").write_text(f"backups:\n  b: {{to: repo, every: 5m, prefix: a, {option}_deleted: 1m}}\n")
    with pytest.raises(InvalidDesiredState, match="write 1min for minutes"):
        read_desired([tmp_path / "a.yaml"])


def test_lifetime_of_a_snapshot_needs_no_unit():
    assert parse("snapshot create room --ttl", "7")["ttl_s"] == 7


def test_other_durations_are_accepted():
    assert [AGE.convert(text, None, None) for text in ("6m", "4w", "30 days")] == [360, 28 * 86_400, 30 * 86_400]
    assert Duration().convert("5M", None, None) == 300
