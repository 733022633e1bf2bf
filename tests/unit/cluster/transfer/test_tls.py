"""With mutual TLS, a node transfers data only to and from peers whose certificates match their IDs."""

import gc
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from lastgood_server.cluster.security.tls import create_peer_contexts
from lastgood_server.cluster.transfer.client import TransferClient, TransferStopped
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.server import HANDSHAKES_MAX
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.tools import certs
from tests.unit.cluster.transfer.conftest import PATIENT

# The world's nodes never close their files, so the collector does.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")


@pytest.fixture(autouse=True)
def files_are_closed():
    yield
    gc.collect()


@pytest.fixture
def pki(tmp_path):
    certs.create_certificates(tmp_path / "pki", {"n1": (), "me": ()}, now=certs.utc_now())
    certs.create_certificates(tmp_path / "others", {"n1": (), "me": ()}, now=certs.utc_now())
    return tmp_path


def tls_of(pki, node_id, folder="pki"):
    at = pki / folder
    return create_peer_contexts(cert=f"{at}/{node_id}.pem", key=f"{at}/{node_id}.key", ca=f"{pki}/pki/ca.pem")


def client_of(node, held, world, server, tls, *, name="me", peer="n1"):
    return TransferClient(
        target=world.base_of(held),
        transfer="t",
        peers=lambda: [PeerAddress(peer, *server.address)],
        store=node.store,
        local=node.local,
        registry=node.registry,
        context=TransferContext("c", name, TokenBucket(0, time.monotonic), time.monotonic, PATIENT, tls),
    )


@pytest.fixture
def served(world, pki):
    source = world.source().fill(4)
    return source, source.publish(meta=b"m" * 300_000), world.serve(source, tls=tls_of(pki, "n1")[0])


def test_transfer_succeeds_with_mutual_tls(world, pki, served):
    source, held, server = served
    node = world.node().open()
    assert node.image(client_of(node, held, world, server, tls_of(pki, "me")[1]).run()) == world.image_of(source)


@pytest.mark.parametrize(
    ("name", "peer", "said"),
    [
        ("n1", "n1", "the certificate names me, not n1"),
        ("me", "n2", "the certificate names n1, not n2"),
    ],
    ids=["speaks as another", "reaches another"],
)
def test_node_id_that_differs_from_the_certificate_is_rejected(world, pki, served, name, peer, said):
    _, held, server = served
    reasons = []
    stranger = world.node("stranger").open()
    client = client_of(stranger, held, world, server, tls_of(pki, "me")[1], name=name, peer=peer)
    count = client.report_interruption

    def interrupted(peer, reason):
        reasons.append(reason)
        count(peer, reason)

    client.report_interruption = interrupted

    def run_in_vain():
        with pytest.raises(TransferStopped):
            client.run()

    thread = threading.Thread(target=run_in_vain)
    thread.start()
    deadline = time.monotonic() + 60
    while (len(reasons) < 2 or said not in " ".join(reasons)) and time.monotonic() < deadline:
        thread.join(0.02)
    client.close()
    thread.join(60)
    assert len(reasons) >= 2 and said in " ".join(reasons)
    assert stranger.registry.rows()[0].done_bytes == 0 and client.receiver.manifest is None
    assert not any(stranger.registry.page_bytes.values())


def test_silent_connections_do_not_lock_out_members(world, pki, served, monkeypatch):
    """64 silent connections were enough to keep installs away for as long as somebody held them."""
    monkeypatch.setattr("lastgood_server.cluster.transfer.server.HELLO_GRACE_S", 0.05)
    monkeypatch.setattr("lastgood_server.cluster.transfer.server.HANDSHAKE_MS", 60_000)
    source, held, server = served
    with ExitStack() as silent:
        for _ in range(HANDSHAKES_MAX):
            silent.enter_context(socket.create_connection(server.address))
        time.sleep(0.2)
        node = world.node().open()
        assert node.image(client_of(node, held, world, server, tls_of(pki, "me")[1]).run()) == world.image_of(source)


def test_failed_handshake_is_reported(pki, served):
    _, _, server = served
    told = threading.Event()
    server._on_handshake_failed = lambda error: told.set()
    with socket.create_connection(server.address) as stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert told.wait(60)


def test_one_thread_may_read_while_another_sends(world, pki):
    """OpenSSL bears no two threads in one connection; the wire takes turns. A dropped turn breaks records."""
    import os

    from lastgood_server.cluster.transfer.wire import TransferSocket

    left, right = socket.socketpair(socket.AF_UNIX), None
    listener = socket.create_server(("127.0.0.1", 0))
    right = socket.create_connection(listener.getsockname())
    accepted, _ = listener.accept()
    made = []
    thread = threading.Thread(target=lambda: made.append(tls_of(pki, "n1")[0].wrap_socket(accepted, server_side=True)))
    thread.start()
    client = TransferSocket(tls_of(pki, "me")[1].wrap_socket(right), silence_ms=5000, send_ms=5000)
    thread.join()
    server = TransferSocket(made[0], silence_ms=5000, send_ms=5000)
    payload = os.urandom(6 << 20)
    got = {}

    def pull(name, wire):
        got[name] = bytes(wire.receive(len(payload)))

    def push(wire):
        for at in range(0, len(payload), 100_000):
            wire.send(payload[at : at + 100_000])

    threads = [threading.Thread(target=pull, args=(name, wire)) for name, wire in (("c", client), ("s", server))]
    threads += [threading.Thread(target=push, args=(wire,)) for wire in (client, server)]
    for each in threads:
        each.start()
    for each in threads:
        each.join(30)
    assert got == {"c": payload, "s": payload}
    # What is closed by another thread ends the one that waits, and never reads on without decrypting.
    waiting = threading.Thread(target=lambda: got.update(end=reason_of(client)))
    waiting.start()
    client.close()
    waiting.join(60)
    assert "OSError" in got["end"]
    for wire in (client, server):
        wire.release()
    for sock in (listener, *left):
        sock.close()


def reason_of(wire):
    try:
        wire.receive(1)
    except OSError as error:
        return f"OSError {error}"
    return "bytes"
