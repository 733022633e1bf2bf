"""Unmodified Consul clients work. Each needs its own environment, because they share the module name `consul`."""

from collections.abc import Callable
from pathlib import Path

import pytest

from lastgood.testing import TestCluster
from tests.install.conftest import Venv

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1800)]


@pytest.mark.parametrize(
    ("package", "ways"),
    [
        ("py-consul[asyncio]==1.9.0", ["sync", "asyncio"]),
        ("python-consul2[asyncio]==0.1.5", ["sync", "asyncio"]),
        ("python-consul==1.1.0", ["sync"]),
        ("consul-kv==0.7.4", ["consul-kv"]),
    ],
)
def test_consul_client_works_unmodified(
    package: str, ways: list[str], venv: Callable[..., Venv], lastgood_cluster: TestCluster
) -> None:
    made = venv("client")
    made.install(package)
    script = Path(__file__).with_name("consul_client.py")
    for way, url in zip(ways, lastgood_cluster.endpoints, strict=False):
        assert "as Consul does" in made.run(made.python, script, way, url).stdout
