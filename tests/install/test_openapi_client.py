"""A client generated from a node's OpenAPI document works in a separate environment."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from lastgood.testing import TestCluster
from tests.install.conftest import Venv

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1800)]


def test_generated_client_saves_loads_and_rolls_back(
    venv: Callable[..., Venv], lastgood_cluster: TestCluster, tmp_path: Path
) -> None:
    made, url = venv("client"), lastgood_cluster.endpoints[0]
    made.install("openapi-python-client==0.29.1")
    generate = (made.folder / "bin" / "openapi-python-client", "generate", "--meta", "none")
    package = tmp_path / "program" / "made_client"
    usual = {name: one for name, one in os.environ.items() if name != "SSL_CERT_FILE"}  # httpx refuses an empty one
    bin_first = f"{made.folder / 'bin'}{os.pathsep}{os.environ['PATH']}"  # it runs the ruff that came with it
    made.run(*generate, "--url", f"{url}/openapi.json", "--output-path", package, env={**usual, "PATH": bin_first})
    environ = {**usual, "PYTHONPATH": str(package.parent)}
    script = Path(__file__).with_name("openapi_client.py")
    assert made.run(made.python, script, url, env=environ).stdout == "saved, loaded, gone back\n"
