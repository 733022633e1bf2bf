"""A client's token is sent only to its endpoints, is reloaded for each request, and is never displayed."""

import asyncio
import pickle

import aiohttp
import pytest
from aiohttp import web

import lastgood
from lastgood.connection.credentials import Credentials
from lastgood.connection.endpoints import origin_of
from tests.unit.sdk.conftest import QUICK
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode

TOKEN = "an-unusual-token-7331"


@pytest.fixture
async def places():
    """Two servers: one that redirects to the other. Both note what they are shown."""
    seen = []

    async def note(request):
        seen.append((request.url.port, request.headers.get("Authorization")))
        if request.path == "/away":
            raise web.HTTPTemporaryRedirect(f"http://127.0.0.1:{ports[1]}/there")
        return web.json_response({}, status=200)

    ports, runners = [], []
    for _ in range(2):
        app = web.Application()
        app.router.add_route("*", "/{tail:.*}", note)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        ports.append(runner.addresses[0][1])
        runners.append(runner)
    yield ports, seen
    for runner in runners:
        await runner.cleanup()


async def test_token_is_not_sent_to_a_redirect_target(places):
    ports, seen = places
    credentials = Credentials(TOKEN, [f"http://127.0.0.1:{ports[0]}"])
    async with aiohttp.ClientSession(middlewares=(credentials.attach,)) as http:
        await http.get(f"http://127.0.0.1:{ports[0]}/away")
    assert seen == [(ports[0], f"Bearer {TOKEN}"), (ports[1], None)]


async def test_token_function_is_called_per_request_and_errors_hide_the_token(places):
    ports, seen = places
    tokens = iter(["one", "two", TOKEN])
    credentials = Credentials(lambda: next(tokens), [f"http://127.0.0.1:{ports[0]}"])
    async with aiohttp.ClientSession(middlewares=(credentials.attach,)) as http:
        for _ in range(2):
            await http.get(f"http://127.0.0.1:{ports[0]}/")
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await http.ws_connect(f"http://127.0.0.1:{ports[0]}/v1/stream")
    assert [shown for _, shown in seen] == ["Bearer one", "Bearer two", f"Bearer {TOKEN}"]
    assert TOKEN not in repr(refused.value) + repr(refused.value.request_info) + repr(refused.value.args)


@pytest.mark.parametrize("token", ["", " ", "two words", "line\nbreak", "\x00", "a\u2028b"])
def test_invalid_token_is_rejected_without_being_shown(token):
    with pytest.raises(ValueError, match="the token is empty or contains") as refused:
        lastgood.connect("http://127.0.0.1:1", token=token)
    assert token.strip() == "" or token not in str(refused.value)


@pytest.mark.parametrize(("way", "encoding"), [("read", "utf-8"), ("path", "utf-8"), ("path", "utf-16-le")])
async def test_byte_order_mark_and_line_ending_are_stripped_from_a_token(places, tmp_path, way, encoding):
    ports, seen = places
    file = tmp_path / "token"
    file.write_bytes(f"\ufeff{TOKEN}\r\n".encode(encoding))
    credentials = Credentials(file if way == "path" else file.read_text("utf-8"), [f"http://127.0.0.1:{ports[0]}"])
    async with aiohttp.ClientSession(middlewares=(credentials.attach,)) as http:
        await http.get(f"http://127.0.0.1:{ports[0]}/")
    assert seen == [(ports[0], f"Bearer {TOKEN}")]


@pytest.mark.usefixtures("steady_clock")
async def test_client_recovers_from_a_temporarily_empty_token(cluster: FakeCluster) -> None:
    """Its file is written anew just when the client connects: everything that comes after finds the new one."""
    node, tokens = FakeNode(cluster, 0), ["old"]
    await node.start()
    async with lastgood.connect(node.url, timing=QUICK, token=lambda: tokens[-1]) as store, asyncio.timeout(10):
        room = await store.space("room", create=True)
        tokens.append("")
        for ws in list(node.connections):
            ws._req.transport.abort()
        for ask in (room.info, room.read):  # over the stream, and by plain HTTP
            with pytest.raises(lastgood.Unavailable, match="the token is empty"):
                await ask()
        tokens.append("new")
        assert (await room.info()).lvc == 0
        assert await room.read() == b""
    await node.stop()


def test_token_cannot_be_printed_or_pickled():
    store = lastgood.connect("http://127.0.0.1:1", token=TOKEN)
    credentials = store._credentials
    assert TOKEN not in repr(store) + repr(vars(store)) + repr(credentials) + str(credentials)
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(credentials)
    assert origin_of("https://A.example/x?y") == ("https", "a.example", 443)
