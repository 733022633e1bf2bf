"""The JavaScript client behind a proxy whose connection dies."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from lastgood_server.tools import certs


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("node"), reason="node is not on the PATH")
def test_retry_after_a_timeout_uses_a_new_connection(tmp_path):
    pki = tmp_path / "pki"
    certs.create_certificates(pki, {"n1": ("127.0.0.1",)}, now=certs.utc_now())
    program = Path(__file__).parents[1] / "clients/silent_http2.mjs"
    env = os.environ | {"NODE_EXTRA_CA_CERTS": "ca.pem"}
    result = subprocess.run(["node", program], cwd=pki, env=env, capture_output=True, text=True)
    assert result.stdout == '{"gold":17}\n', result.stderr
