"""A node warns 30 days before its certificate or the CA that issued it expires."""

import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.security.reload import NodeSecurity
from lastgood_server.tools import certs

NOW = certs.utc_now()
DAY = timedelta(days=1)


class Clock:
    now = NOW

    def wall_s(self) -> float:
        return self.now.timestamp()


def load(directory: Path, clock: Clock) -> NodeSecurity:
    cert, key, ca = (str(directory / name) for name in ("n1.pem", "n1.key", "ca.pem"))
    return NodeSecurity(NodeConfig(id="n1", data="/d", tls_cert=cert, tls_key=key, tls_ca=ca), clock.wall_s)


def create_with_old_ca(directory: Path, remaining_days: int) -> None:
    certs.create_certificates(directory, {"n1": ()}, now=NOW - (certs.CA_DAYS - remaining_days) * DAY)


def test_log_warns_daily_from_thirty_days_ahead(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    certs.create_certificates(tmp_path, {"n1": ()}, days=100, now=NOW)
    clock = Clock()
    security = load(tmp_path, clock)
    events_by_day = {}
    for day in (69.9, 70.1, 70.9, 71.2, 99.9, 100.1, 100.2):
        clock.now = NOW + day * DAY
        security.warn_if_expiring()
        for line in map(json.loads, capsys.readouterr().err.splitlines()):
            assert datetime.fromisoformat(line["expires"]) == NOW + 100 * DAY
            assert line["detail"].endswith("`lastgood certs renew DIR`")
            events_by_day[day] = line["event"]
    expected_events = dict.fromkeys((70.1, 71.2, 99.9), "security.certificate_expiring")
    assert events_by_day == expected_events | {100.1: "security.certificate_expired"}


def test_ca_is_reported_until_it_is_replaced(tmp_path: Path) -> None:
    create_with_old_ca(tmp_path, remaining_days=10)
    certs.renew(tmp_path, now=NOW)
    certs.add_ca(tmp_path, now=NOW)
    certificate = load(tmp_path, Clock()).expiring_certificate()
    assert certificate is not None
    assert (certificate.is_ca, datetime.fromisoformat(certificate.expires)) == (True, NOW + 10 * DAY)
    certs.renew(tmp_path, now=NOW)
    assert load(tmp_path, Clock()).expiring_certificate() is None, "ca.pem still contains the old CA"


def test_expired_ca_renews_nothing(tmp_path: Path) -> None:
    create_with_old_ca(tmp_path, remaining_days=-1)
    key = (tmp_path / "n1.key").read_bytes()
    with pytest.raises(certs.CertsError, match=r"the CA expired at .* --new-ca"):
        certs.renew(tmp_path, now=NOW)
    assert (tmp_path / "n1.key").read_bytes() == key
