"""Released clients work next to spaces with `:` and `~` in their names, and released nodes never receive a put."""

import os
import subprocess
import sys

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import VERSIONS, environ_of, releases_since
from tests.system.contract_client import get
from tests.system.users import COMMAND

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
NAMES = ["plain", "user:42", "~40ann"]
PROGRAM = """
import sys, lastgood.sync
assert ".whl" in lastgood.__file__
with lastgood.sync.connect(sys.argv[1]) as store:
    store.space("plain").write(0, b"x")
    store.snapshot_many(prefix="user")
    print(*(space.name for space in store.spaces() if store.space(space.name).read()))
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    cluster = LocalCluster.create(tmp_path_factory.mktemp("names"), nodes=1)
    with cluster.up(), lastgood.sync.connect(cluster.endpoints) as store:
        for name in NAMES:
            store.put(name, {"gold": 1})
        yield cluster.endpoints[0]


@pytest.mark.parametrize("release", VERSIONS)
def test_released_sdk_works_alongside_extended_names(url, release):
    command = [sys.executable, "-P", "-c", PROGRAM, url]
    assert subprocess.check_output(command, env=os.environ | environ_of(release), text=True).split() == NAMES


@pytest.mark.parametrize("release", releases_since("0.7.0"))
def test_released_command_backs_up_all_spaces(url, release, tmp_path):
    environ = os.environ | environ_of(release) | {"LASTGOOD_ENDPOINTS": url}
    subprocess.run([*COMMAND, "backup", "run", tmp_path, "--prefix", ""], env=environ, check=True)
    subprocess.run([*COMMAND, "backup", "verify", tmp_path], env=environ, check=True)
    listed = subprocess.check_output([*COMMAND, "backup", "list", tmp_path, "user:42"], text=True)
    assert "user:42" in listed


def test_level_7_refuses_puts_and_new_names(tmp_path):
    cluster = LocalCluster.create(tmp_path / "c", nodes=1, settings={"level_max": 7})
    with cluster.up(), lastgood.sync.connect(cluster.endpoints) as store:
        with pytest.raises(lastgood.Conflict, match="feature level 8"):
            store.put("plain", 1)
        with pytest.raises(lastgood.Conflict, match="feature level 8"):
            store.space("user:42", create=True)
        assert get(f"{cluster.endpoints[0]}/v1/spaces/plain/state?create=true", 1, "PUT")[0] == 409
        assert list(store.spaces()) == []
