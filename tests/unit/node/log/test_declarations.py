"""Each log operation declares its feature level, and the other properties are inherited."""

import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.declaration import DECLARATIONS, log_operation
from lastgood_server.node.log.levels import CONDITIONAL_DELETE
from tests.unit.node.log.golden_operations import golden_operations

FORMATS = Path(__file__).parents[4] / "docs" / "internals" / "format.md"


@pytest.mark.parametrize("decorator", ["", "@log_operation()"])
def test_operation_without_a_level_fails_at_import(decorator):
    source = Path(ops.__file__).read_text()
    without_level, count = re.subn(r"@log_operation\(.*\)(?=\nclass DeleteUnchangedOp)", decorator, source)
    assert count == 1
    imported = subprocess.run([sys.executable, "-"], input=without_level, text=True, capture_output=True)
    assert re.fullmatch(r"TypeError: .*level.*", imported.stderr.splitlines()[-1])


def test_retryable_operation_must_declare_its_result():
    class Retryable(ops.Tick, tag="xx"):
        ident: ops.RequestId | None = None

    with pytest.raises(TypeError, match="must declare the result"):
        log_operation(level=1)(Retryable)


def test_subclass_inherits_everything_except_its_level_and_description():
    expected = replace(DECLARATIONS[ops.DeleteSpaceOp], level=CONDITIONAL_DELETE, feature="a conditional delete")
    assert DECLARATIONS[ops.DeleteUnchangedOp] == expected


def test_every_declared_operation_can_be_decoded_and_has_a_golden_file():
    assert DECLARATIONS.keys() == set(get_args(ops.LogOperation)) == golden_operations().keys()


def test_declared_levels_match_the_description_of_the_format():
    section = FORMATS.read_text().partition("\n## Command ")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w\w)` \| ?(\d*) \|", section, re.MULTILINE)
    documented = {tag: int(level or 1) for tag, level in rows}
    assert documented == {kind.__struct_config__.tag: declared.level for kind, declared in DECLARATIONS.items()}
