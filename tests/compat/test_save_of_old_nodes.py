"""`lastgood cluster save` with the nodes and the cluster saves of older releases."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import change, environ_of, today
from tests.system.saves import connect, return_to_image, save, save_command
from tests.system.users import COMMAND, User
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


@pytest.mark.cluster
@pytest.mark.slow
def test_cluster_save_of_release_0_9_0_is_continued_only_by_its_cluster(tmp_path: Path) -> None:
    released = environ_of("0.9.0")
    directory = tmp_path / "save"
    with LocalCluster.create(tmp_path / "c", nodes=1, settings=PATIENT, env=released).up() as old, today(old) as new:
        user = User(old, tmp_path)
        old.stop()
        shutil.copytree(old.node("n1").data, tmp_path / "image")
        old.start()
        with connect(old) as store:
            store.put("order", {"paid": 1})
            subprocess.run([*COMMAND, *save_command(old, directory)], env=os.environ | released, check=True)
            user.run("verify", directory)
            for name in ("old-nodes", "diverged"):
                shutil.copytree(directory, tmp_path / name)
            store.put("order", {"paid": 2})
        assert "no member has recorded" in user.run(*save_command(old, tmp_path / "old-nodes"))

        change(new, "n1")
        assert save(new, directory)["recorded"]
        user.run("verify", directory)

        return_to_image(new, tmp_path / "image")
        with connect(new) as store:
            for paid in range(40):
                store.put("order", {"paid": paid})
        assert "has lost writes" in user.run(*save_command(new, tmp_path / "diverged"), code=1)
