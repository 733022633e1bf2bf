"""A backup in a file of `lastgood apply` accepts the options of `lastgood backup create`."""

from unittest.mock import Mock

import msgspec
import pytest

from lastgood_server.tools.cli.backups import backup
from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.extensions.apply.apply_backups import BackupScheduler
from lastgood_server.tools.desired import Schedule


@pytest.mark.parametrize(("prefix", "expected"), [("", ("",)), (["player-", "room-"], ("player-", "room-"))])
@pytest.mark.parametrize("replace_rules", [False, True])
def test_schedule_passes_its_prefixes_and_replaces_rules(
    prefix: str | list[str], expected: tuple[str, ...], replace_rules: bool
) -> None:
    definition = {"to": "/backups", "every": "1h", "prefix": prefix, "replace_rules": replace_rules}
    scheduler = BackupScheduler(Client(["http://127.0.0.1:1"], None, None, 30, Mock(as_json=False)))
    arguments = scheduler._backup_arguments(msgspec.convert(definition, Schedule))
    options = backup.run.make_context("run", arguments).params
    assert (options["prefixes"], options["replace_rules"]) == (expected, replace_rules)
