"""A client's side of TLS: it follows the file of authorities that it was given, and says what to do when it can't."""

import asyncio
import gc
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from click.testing import CliRunner

import lastgood
from lastgood.connection.trust import TrustStore
from lastgood.process.forks import CloseOnForkSocket
from lastgood_server.tools import certs
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.localfiles import write_atomically

NOW = certs.utc_now()
SOON = lastgood.Timing(timeout_s=5.0, unreachable_s=0.05, connect_s=2.0)


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    certs.create_certificates(tmp_path / "pki", {"n1": ("127.0.0.1",)}, now=NOW)
    return tmp_path / "pki"


@pytest.fixture
def other(tmp_path: Path) -> Path:
    certs.create_certificates(tmp_path / "other", {"n1": ("127.0.0.1",)}, now=NOW)
    return tmp_path / "other"


@pytest.fixture
async def node(pki: Path) -> AsyncIterator[int]:
    """A port behind which somebody with n1's certificate turns everybody away: who hears that got through TLS."""

    async def turn_away(_request: web.Request) -> web.Response:
        return web.Response(status=401)

    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", turn_away)
    runner = web.AppRunner(app)
    await runner.setup()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(pki / "n1.pem", pki / "n1.key")
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


async def test_an_authority_that_is_exchanged_reaches_a_running_client(
    pki: Path, other: Path, node: int, tmp_path: Path
) -> None:
    cafile = tmp_path / "ca.pem"
    write_atomically(cafile, (other / "ca.pem").read_text())
    async with lastgood.connect(f"https://127.0.0.1:{node}", cafile=str(cafile), timing=SOON) as store:
        with pytest.raises(lastgood.Unavailable, match=r"certificate verification failed: .*--cacert"):
            await store.cluster()
        write_atomically(cafile, (pki / "ca.pem").read_text())
        with pytest.raises(lastgood.Unauthorized, match="token is missing or unknown"):
            await store.space("a")
        write_atomically(cafile, (other / "ca.pem").read_text())  # dropped again: believed no more
        with pytest.raises(lastgood.Unavailable, match="certificate verification failed"):
            await store.space("a")


def test_a_file_that_cannot_be_used_changes_nothing_until_it_can(pki: Path, other: Path, tmp_path: Path) -> None:
    cafile = tmp_path / "ca.pem"
    trust = TrustStore(str(cafile))
    with pytest.raises(FileNotFoundError, match=r"ca\.pem"):
        trust.open()
    cafile.write_text("no certificate")
    with pytest.raises(ssl.SSLError, match=r"cafile .*ca\.pem: .*PEM"):
        trust.open()
    write_atomically(cafile, (pki / "ca.pem").read_text())
    trust.open()
    first = trust.current_ssl()
    assert isinstance(first, ssl.SSLContext) and trust.current_ssl() is first
    write_atomically(cafile, "-----BEGIN CERTIFICATE-----\nhalf a")
    assert trust.current_ssl() is first
    cafile.unlink()
    assert trust.current_ssl() is first
    write_atomically(cafile, (other / "ca.pem").read_text())
    second = trust.current_ssl()
    assert second is not first and trust.current_ssl() is second
    assert TrustStore(None).current_ssl() is True


async def test_close_releases_sockets_whose_peer_does_not_complete_the_tls_shutdown(pki: Path) -> None:
    writers, client_addresses = [], []

    async def respond_and_stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.transport.pause_reading()
        writers.append(writer)
        client_addresses.append(writer.get_extra_info("peername"))

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(pki / "n1.pem", pki / "n1.key")
    async with await asyncio.start_server(respond_and_stall, "127.0.0.1", 0, ssl=context) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with lastgood.connect(url, cafile=str(pki / "ca.pem")) as store:
            with pytest.raises(lastgood.Unauthorized):
                await store.space("a")
        still_open = [
            sock.getsockname() for sock in gc.get_objects() if type(sock) is CloseOnForkSocket and sock.fileno() >= 0
        ]
        for writer in writers:
            writer.transport.abort()
    assert client_addresses and not set(client_addresses) & set(still_open)


async def test_the_wrong_scheme_is_named(node: int) -> None:
    async with lastgood.connect(f"http://127.0.0.1:{node}", timing=SOON) as store:
        with pytest.raises(lastgood.Unavailable, match="connect with https://"):
            await store.space("a")

    async def plain(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(plain, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with lastgood.connect(f"https://127.0.0.1:{port}", timing=SOON) as store:
        with pytest.raises(lastgood.Unavailable, match="connect with http://"):
            await store.space("a")
    async with lastgood.connect(f"http://127.0.0.1:{port}", timing=SOON) as store:  # as a node to a proxy of that kind
        with pytest.raises(lastgood.Unavailable, match="does not forward WebSockets"):
            await store.space("a")
    server.close()
    await server.wait_closed()


def test_the_command_line_names_a_file_without_certificates(tmp_path: Path) -> None:
    file = tmp_path / "token.read"
    file.write_text("lg_x")
    got = CliRunner().invoke(cli, ["status", "--endpoints", "https://127.0.0.1:1", "--cacert", str(file)])
    assert got.exit_code == 2, got.output
    assert f"--cacert {file}: " in got.output and "ca.pem" in got.output


@pytest.mark.parametrize("option", ["--raft", "--bulk", "--http"])
def test_the_command_line_names_an_address_that_is_none(option: str) -> None:
    given = {"--raft": "10.0.0.4:7811", "--bulk": "10.0.0.4:7821", "--http": "https://10.0.0.4:7801", option: "foo"}
    words = [word for pair in given.items() for word in pair]
    got = CliRunner().invoke(cli, ["members", "add", "n4", *words, "--endpoints", "127.0.0.1:1"])
    assert got.exit_code == 2, got.output
    assert "'foo' is no" in got.output and "10.0.0.4" in got.output
