"""An IPv6-only cluster, addressed by IP literals or by a host name that has only an IPv6 address."""

import socket
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.system.users import wait_until_journals_are_compacted
from tests.waiting import PATIENT

pytestmark = pytest.mark.cluster
SMALL = {"segment_bytes": 65_536, "journal_bytes_max": 262_144, "checkpoint_interval_ms": 100, "insecure": True}


@pytest.mark.parametrize("host", ["[::1]", "ip6-localhost"])
def test_requests_replication_and_snapshot_transfers_work_over_ipv6(tmp_path: Path, host: str) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        socket.getaddrinfo(host.strip("[]"), 0)
    except OSError:
        pytest.skip(f"this machine has no {host}")
    with (
        LocalCluster.create(tmp_path, nodes=3, host_of=lambda _: host, settings=PATIENT | SMALL).up() as cluster,
        lastgood.sync.connect(cluster.endpoints) as store,
    ):
        room = store.space("s", create=True)
        cluster.stop(["n3"])
        missed_index = store.cluster().commit_index
        for number in range(8):
            room.write(number << 17, bytes([number]) * (1 << 17))
        wait_until_journals_are_compacted([cluster.node("n1").http, cluster.node("n2").http], missed_index)
        cluster.start(["n3"])
        cluster.wait_ready(installed=True)
        with lastgood.sync.connect(cluster.node("n3").http) as third:
            assert third.space("s").read()[-1] == 7
            copied = [one for one in third.transfers() if one.purpose == "install"]
            assert copied and copied[0].state == "done"
