"""Each component of the consensus core receives its dependencies explicitly and uses only their public names."""

import re
from pathlib import Path

import pytest

from lastgood_server.cluster.consensus import engine, guard

FOLDER = Path(__file__).resolve().parents[2] / "cluster" / "consensus"
PARTS = {  # attribute of the core -> its file
    "applier": "applying",
    "changes": "member_changes",
    "engine": "engine",
    "installer": "install",
    "membership": "membership",
    "prevote": "elections",
    "proposals": "proposals",
    "reads": "read_index",
    "replication": "replication",
    "rewind_detector": "rewinds",
    "wire": "wire",
}


def source(file):
    return (FOLDER / f"{file}.py").read_text(encoding="utf-8")


def test_listed_components_are_attributes_of_the_core():
    """After a rename, the check of private names would otherwise search for a name that cannot occur."""
    assert [name for name in PARTS if f"self.{name} = " not in source("core")] == []


def test_only_the_installer_gets_the_whole_core():
    assert [file for file in PARTS.values() if "consensus.core import" in source(file)] == ["install"]


@pytest.mark.parametrize("file", PARTS.values())
def test_component_uses_no_private_name_of_another(file):
    assert re.findall(rf"(?:core|{'|'.join(PARTS)})\._\w+", source(file)) == []


def test_guard_checks_every_private_name_that_the_engine_uses() -> None:
    used = set(re.findall(r"_SyncObj(__\w+)", Path(engine.__file__).read_text(encoding="utf-8")))
    assert used and used <= {*guard.PRIVATE_METHODS, *guard.PRIVATE_ATTRIBUTES}
