"""`lastgood cluster save` refuses a cluster in which any member runs a release without saves."""

from __future__ import annotations

from pathlib import Path

import pytest

from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import change, environ_of, today
from tests.system.users import User
from tests.waiting import PATIENT


@pytest.mark.cluster
@pytest.mark.slow
def test_save_is_refused_until_every_member_is_upgraded(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of("0.8.0")).up() as old, today(old) as new:
        user = User(old, tmp_path)
        command = "cluster", "save", tmp_path / "save", "--config", old.folder / "n1" / "node.toml"
        assert "it runs a release before 0.9.0" in user.run(*command, code=1)
        change(new, "n2")
        assert "upgrade all nodes to 0.9.0" in user.run(*command, code=1)
        assert not (tmp_path / "save").exists()
