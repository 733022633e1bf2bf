"""A node behind NGINX with the settings of the manual: large bodies, WebSockets and long polls pass."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import lastgood
from lastgood_server.tools.local import HOST, free_ports
from tests.contract.nginx import NGINX, TEMPORARY
from tests.system.contract_client import Client
from tests.system.users import listens

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(NGINX is None, reason="nginx is not installed (Debian: apt-get install nginx-light)"),
]
MANUAL = Path(__file__).parents[2] / "docs/operations.md"


@pytest.fixture
def proxy(running, tmp_path: Path) -> Iterator[str]:
    """The URL of an NGINX before the node. Its log has a line for each request."""
    (location,) = re.findall(r"```nginx\n(location .*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    host, (port,) = HOST, free_ports(1)  # not one that the kernel may give to somebody else meanwhile
    (tmp_path / "nginx.conf").write_text(
        f"""daemon off; master_process off; pid {tmp_path}/pid; error_log stderr;
        events {{}}
        http {{
            log_format brief "$request_method $uri $status"; access_log {tmp_path}/log brief;
            {"".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in TEMPORARY)}
            upstream lastgood {{ server {running.endpoints[0].removeprefix("http://")}; }}
            server {{ listen {host}:{port}; {location} }}
        }}"""
    )
    with subprocess.Popen([NGINX, "-p", tmp_path, "-c", tmp_path / "nginx.conf", "-e", "stderr"]) as process:
        try:
            while not listens(port):
                assert process.poll() is None
            yield f"http://{host}:{port}"
        finally:
            process.terminate()


def test_what_clients_need_passes(proxy: str, tmp_path: Path) -> None:
    large = bytes(range(256)) * (20 << 10)  # 5 MiB; NGINX passes on 1 MiB by itself
    with lastgood.sync.connect(proxy) as store:
        room = store.space("proxied", create=True)
        room.write(0, large)
        assert room.read() == large
    api = Client({"n1": proxy})
    transaction = msgspec.msgpack.encode({"writes": [{"offset": 0, "data": large[::-1]}]})
    assert api.ask("POST", "/v1/spaces/proxied/tx", transaction, Content_Type="application/msgpack").status == 200
    assert api.raw("GET", "/v1/spaces/proxied/data").body == large[::-1]
    log = tmp_path / "log"
    while "GET /v1/stream 101" not in log.read_text():  # NGINX writes it after the connection has ended
        time.sleep(0.01)
    assert "POST /v1/spaces/proxied/tx 200" in log.read_text()


@pytest.mark.full
def test_a_poll_longer_than_proxies_wait_is_answered(proxy: str) -> None:
    answer = Client({"n1": proxy}, timeout_s=120).ask("GET", "/v1/events?space=nobody&wait=5m")
    assert (answer.status, answer.body) == (200, [])
