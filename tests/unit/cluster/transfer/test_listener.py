"""The transfer listener survives a temporary shortage of file descriptors or threads."""

import errno
import os
import socket
import threading
import time

from lastgood_server.cluster.threads import Threads
from lastgood_server.cluster.transfer.frames import FrameKind, TransferHello, encode_control
from lastgood_server.cluster.transfer.server import TransferServer
from tests.unit.cluster.transfer.nodes import new_registry


def server_of(**options) -> TransferServer:
    return TransferServer(
        ("127.0.0.1", 0), None, cluster_id="c", node="n1", registry=new_registry(), now=time.monotonic, **options
    )


def test_transfer_fails_when_the_sender_drops_its_state(world):
    held = world.source().fill(1).publish()
    server = server_of()
    kept = server.pins.pin(TransferHello("c", "n2", "t", "install"), None, held, False)
    server.drop_all()
    server.pins.disconnect(kept, None, "closed")
    assert [row.state for row in server.registry.rows()] == ["failed"]


class Short:
    """A listener for which there are no descriptors."""

    def __init__(self) -> None:
        self.tries = 0
        self.several = threading.Event()

    def listen(self, address):
        return self

    def getsockname(self):
        return ("127.0.0.1", 1)

    def accept(self):
        self.tries += 1
        if self.tries == 3:
            self.several.set()
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    def shutdown(self, how):
        pass

    def close(self):
        pass


def test_listener_pauses_between_accepts_without_file_descriptors():
    """It took a whole processor, which the event loop of the same process needs."""
    short = Short()
    server = server_of(sockets=short)
    began = time.monotonic()
    server.start()
    assert short.several.wait(30)
    assert time.monotonic() - began >= 0.1
    server.stop()


class Few(Threads):
    """Once there is no thread to be had."""

    def __init__(self) -> None:
        self.refuses = False

    def spawn(self, work, *, name):
        if self.refuses:
            self.refuses = False
            raise RuntimeError("can't start new thread")
        return super().spawn(work, name=name)


def answer(server: TransferServer) -> bytes:
    with socket.create_connection(server.address, timeout=30) as sock:
        try:
            sock.sendall(encode_control(FrameKind.HELLO, TransferHello("c", "n2", "t", "install")))
            return sock.recv(100)
        except ConnectionError:
            return b""


def test_failure_to_start_a_thread_rejects_only_one_connection():
    """It ended, and no node could install from this one until the next start."""
    threads = Few()
    server = server_of(threads=threads)
    server.start()
    threads.refuses = True
    assert answer(server) == b"" and not threads.refuses
    assert answer(server) != b""
    assert not server._handshakes, "64 that are not forgotten would keep everybody out"
    server.stop()
