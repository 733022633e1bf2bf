"""`status` and the log warn before certificates expire, and the error afterwards says how to renew them."""

from datetime import timedelta
from pathlib import Path

import pytest

from lastgood_server.tools import certs
from lastgood_server.tools.local import LocalCluster
from tests.system.users import User
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_expiry_is_announced_and_explained(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", secure=True, settings=PATIENT).up() as cluster:
        directory = cluster.folder / "certs"
        trust = cluster.trust()
        user = User(cluster, tmp_path, LASTGOOD_CACERT=str(trust.cafile), LASTGOOD_TOKEN_FILE=str(trust.token_file))
        assert "certs renew" not in user.run("status")

        certs.renew(directory, days=29, now=certs.utc_now())
        until(lambda: "n1, n2, n3: the certificate expires at " in user.run("status"))
        until(lambda: user.invoke("status", "--check").exit_code == 0)
        assert "security.certificate_expiring" in (cluster.folder / "n1" / "node.log").read_text()

        certs.renew(directory, days=1, now=certs.utc_now() - timedelta(days=1, seconds=-15))
        until(lambda: user.invoke("status", "--timeout", "2s").exit_code != 0)
        error = " ".join(user.invoke("status").output.split())
        assert "certificate has expired" in error
        assert "`lastgood certs renew DIR`" in error
        assert "ca.pem" not in error

        user.run("certs", "renew", directory)
        until(lambda: (result := user.invoke("status")).exit_code == 0 and "certs renew" not in result.output)
