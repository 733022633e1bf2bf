"""A node behind NGINX with the settings of the manual: large bodies, WebSockets and long polls pass."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import lastgood
from tests.system.contract_client import Client
from tests.system.proxies import nginx

pytestmark = pytest.mark.cluster


@pytest.fixture
def proxy(running, tmp_path: Path) -> Iterator[str]:
    with nginx(running.endpoints, tmp_path) as url:
        yield url


def test_large_bodies_and_websockets_pass_through_the_proxy(proxy: str, tmp_path: Path) -> None:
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


def test_long_poll_returns_before_the_proxy_times_out(proxy: str) -> None:
    answer = Client({"n1": proxy}, timeout_s=120).ask("GET", "/v1/events?space=nobody&wait=5m")
    assert (answer.status, answer.body) == (200, [])
