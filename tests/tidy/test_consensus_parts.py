"""Each part of the consensus core names, in its docstring, the other parts that it may touch."""

import ast
import re
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parents[2] / "cluster" / "consensus"
PARTS = {  # attribute of the core -> its file
    "applier": "applying",
    "changes": "member_changes",
    "engine": "engine",
    "flow": "replication",
    "installer": "install",
    "membership": "membership",
    "prevote": "elections",
    "proposals": "proposals",
    "reads": "read_index",
    "rewind_detector": "rewinds",
    "wire": "wire",
}


def touched(source):
    return {PARTS[name] for name in re.findall(r"core\.(\w+)", source) if name in PARTS}


@pytest.mark.parametrize("file", PARTS.values())
def test_a_part_touches_only_what_it_names(file):
    source = (FOLDER / f"{file}.py").read_text(encoding="utf-8")
    named = ast.get_docstring(ast.parse(source)).partition("Other parts that it uses:")[2]
    assert set(re.findall(r"\w+", named)) == touched(source) - {file}
    assert re.findall(rf"core\.(?:(?:{'|'.join(PARTS)})\.)?_\w+", source) == []
