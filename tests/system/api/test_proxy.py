"""A node behind NGINX with the settings of the manual: large bodies, WebSockets and long polls pass."""

import shutil
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.tools import certs
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.states.watch_exec import FailoverClient, NoUsableNode, Refused, WatchOptions
from lastgood_server.tools.local_config import HOST
from tests.system.contract_client import PATIENCE_S, Client, send
from tests.system.proxies import Meddler, nginx
from tests.waiting import until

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


def test_keys_keep_their_slashes_and_consul_keeps_its_empty_404(proxy: str) -> None:
    assert send("PUT", f"{proxy}/v1/kv/a//b", b"1", None, PATIENCE_S).status == 200
    assert send("GET", f"{proxy}/v1/kv/a?keys", None, None, PATIENCE_S).body == ["a//b"]
    missing = send("GET", f"{proxy}/v1/kv/a/b", None, None, PATIENCE_S)
    assert (missing.status, missing.content) == (404, b"")


def test_all_files_of_the_console_come_from_one_node(running, tmp_path: Path) -> None:
    def serving_nodes(proxy: str) -> set[Meddler]:
        for node in nodes:
            node.requests.clear()
        for name in ("", "main.js", "session.js", "store.js", "console.css", "vendor/preact.js"):
            assert send("GET", f"{proxy}/ui/{name}", None, None, PATIENCE_S).status == 200
        return {node for node in nodes if node.requests}

    with ExitStack() as stack:
        nodes = [stack.enter_context(closing(Meddler(running.endpoints))) for _ in range(3)]
        proxy = stack.enter_context(nginx([node.urls[0] for node in nodes], tmp_path))
        (first_node,) = serving_nodes(proxy)
        first_node.close()
        assert len(serving_nodes(proxy)) == 1


def test_watch_exec_recognizes_a_problem_document_whatever_its_content_type(running, tmp_path: Path) -> None:
    directives = "proxy_hide_header Content-Type; add_header Content-Type text/html always;"
    with nginx(running.endpoints, tmp_path, directives=directives) as gateway:
        options = WatchOptions("watched", [], [gateway], None, None, PATIENCE_S, 1, False, False)
        with closing(FailoverClient(options)) as client, pytest.raises(Refused, match="watched"):
            client.get_json("")


@pytest.mark.parametrize("path", ["/readyz", "/health", "/livez"])
def test_health_check_accepts_options(running, path: str) -> None:
    reply = send("OPTIONS", running.endpoints[0] + path, None, None, PATIENCE_S)
    assert reply.status == 200 and reply.content


def test_403_from_a_gateway_is_an_outage_that_the_error_names(running, tmp_path: Path) -> None:
    with (
        nginx(running.endpoints, tmp_path, directives="return 403;") as gateway,
        lastgood.sync.connect(gateway, unreachable_s=0.2) as store,
        pytest.raises(lastgood.Unavailable, match="403, from a proxy"),
    ):
        store.put("behind-gateway", {})


def test_403_from_a_node_is_a_refusal_even_behind_a_proxy(running, tmp_path: Path) -> None:
    directives = "proxy_set_header Origin http://elsewhere.example;"
    with (
        nginx(running.endpoints, tmp_path, directives=directives) as proxy,
        lastgood.sync.connect(proxy) as store,
        pytest.raises(lastgood.Forbidden),
    ):
        store.put("behind-gateway", {})


def test_state_edit_reports_a_removed_etag(running, tmp_path: Path) -> None:
    with nginx(running.endpoints, tmp_path, directives="proxy_hide_header ETag;") as proxy:
        with lastgood.sync.connect(proxy) as store:
            store.put("edited", {"gold": 1})
        result = CliRunner().invoke(cli, ["state", "edit", "edited"], env={"LASTGOOD_ENDPOINTS": proxy})
    assert result.exit_code == 1 and "no ETag" in result.output


@pytest.mark.parametrize("status", [403, 404])
def test_watch_exec_tries_the_next_endpoint_after_a_proxy_refuses(running, tmp_path: Path, status: int) -> None:
    def client(*endpoints: str) -> closing[FailoverClient]:
        return closing(
            FailoverClient(WatchOptions("watched", [], [*endpoints], None, None, PATIENCE_S, 1, False, False))
        )

    node = running.endpoints[0]
    with nginx([node], tmp_path, directives=f"return {status};") as proxy:
        with client(proxy) as only_proxy, pytest.raises(NoUsableNode, match=f"status {status} came from a proxy"):
            only_proxy.get_json("")
        with client(proxy, node) as both, pytest.raises(Refused, match="watched"):
            both.get_json("")


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    """A directory with the proxy's certificate. Its CA is in both `ca.pem` and `clients-ca.pem`."""
    directory = tmp_path / "certificates"
    certs.create_certificates(directory, {"proxy": [HOST]}, now=certs.utc_now())
    shutil.copy(directory / "ca.pem", directory / "clients-ca.pem")
    return directory


def https_status(url: str, cafile: Path, token: str, timeout_s: float, body: bytes | None = None) -> int | None:
    """Sends a GET, or a PUT with `body`. Returns None if no response arrives."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(url, body, headers, method="PUT" if body else "GET")
    context = ssl.create_default_context(cafile=cafile)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=timeout_s) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code
    except TimeoutError:
        return None


@pytest.mark.slow
def test_tls_configuration_verifies_the_nodes_and_tolerates_a_frozen_follower(started, certificates, tmp_path) -> None:
    cluster = started(nodes=3, secure=True)
    trust = cluster.trust()
    cafile = certificates / "clients-ca.pem"
    with nginx(cluster.endpoints, tmp_path, certificates) as proxy:  # does not trust the cluster's CA yet
        assert https_status(f"{proxy}/v1/spaces", cafile, trust.token, PATIENCE_S) in (502, 504)
    shutil.copy(trust.cafile, certificates / "ca.pem")

    def earn(state: dict) -> None:
        state["gold"] += 1

    def play(proxy: str) -> None:
        """Uses new connections, which NGINX distributes over the nodes."""
        url = f"{proxy}/v1/spaces/http/state?create=true"
        for _ in range(6):
            until(lambda: https_status(url, cafile, trust.token, 10, b"{}") == 200, "no put succeeded", timeout_s=120)
            with lastgood.sync.connect(proxy, cafile=str(cafile), token=trust.token, timeout_s=120) as store:
                store.space("sdk", create=True).change(earn, default={"gold": 0})

    with nginx(cluster.endpoints, tmp_path, certificates) as proxy:
        play(proxy)
        leader = until(cluster.leader, "no leader")
        follower = next(node_id for node_id in cluster.ids if node_id != leader)
        cluster.pause(follower)
        try:
            play(proxy)
        finally:
            cluster.resume(follower)
    with lastgood.sync.connect(cluster.endpoints, cafile=trust.cafile, token=trust.token) as store:
        assert store.space("sdk").load() == {"gold": 12}
    assert "GET /v1/stream 101" in (tmp_path / "log").read_text()
