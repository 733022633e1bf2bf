"""Measures the effect of each fault. Runs inside its own namespaces: `python -m tests.root.effects NAME`."""

import errno
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import set_up_namespaces, sh
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.chaos.machines.shim import ShimPage, build_shim

PORT = 9000
COUNTER = """
import itertools, select, socket, sys, time
got, seen, patience = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), [], None
got.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)  # or it loses what comes while this process stands still
got.bind(("0.0.0.0", 9000))
print("ready", flush=True)
while True:  # until all is sent, and then until it has been quiet: for long while datagrams are still due
    quiet = patience and (20 if len({number for number, _ in seen}) < int(sys.argv[1]) else patience)
    ready, _, _ = select.select([got] if patience else [got, sys.stdin], [], [], quiet)
    if got in ready:
        seen.append((int(got.recv(2048)[:8]), time.monotonic()))
    elif not ready:
        break
    else:
        patience = 0.25
order = [number for number, _ in seen]
late = sum(1 for one, other in itertools.pairwise(order) if other < one)
print(len(order), len(set(order)), late, *((seen[0][1], seen[-1][1]) if seen else (0, 0)))
"""
SENDER = """
import socket, sys, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
print(time.monotonic(), flush=True)
for number in range(int(sys.argv[2])):
    out.sendto(b"%08d" % number + bytes(int(sys.argv[3])), (sys.argv[1], 9000))
    time.sleep(0.001)
"""


@contextmanager
def three_nodes(seed=1):
    with NamespaceFabric(3, seed=seed) as fabric:
        fabric.start()
        yield fabric


def deliver(fabric, src, dst, count=100, more=0, *, due=0):
    """Sends datagrams, and waits for `due` different ones, since the switch is a process that may be late.

    Returns (how many arrived, different ones, out of order, seconds to the first, to the last).
    """
    receiver = fabric.command_of(dst, [sys.executable, "-S", "-c", COUNTER, str(due)])
    sender = fabric.command_of(src, [sys.executable, "-S", "-c", SENDER, fabric.host_of(dst), str(count), str(more)])
    with subprocess.Popen(receiver, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        sent = float(subprocess.run(sender, capture_output=True, text=True, check=True).stdout)
        every, different, late, first, last = process.communicate()[0].split()
    return int(every), int(different), int(late), float(first) - sent, float(last) - sent


def cuts_are_directed():
    with three_nodes() as fabric:
        assert deliver(fabric, "n1", "n2")[0] == 100
        fabric.cut("n1", "n2")
        assert deliver(fabric, "n1", "n2")[0] == 0
        assert deliver(fabric, "n2", "n1")[0] == 100
        assert deliver(fabric, "n1", "n3")[0] == 100
        fabric.heal()
        assert deliver(fabric, "n1", "n2")[0] == 100


def a_chain_cuts_the_ends():
    with three_nodes() as fabric:
        fabric.chain(["n2", "n1", "n3"])
        heard = {(src, dst): deliver(fabric, src, dst, 20)[0] for src, dst in fabric.pairs()}
        assert {pair for pair, count in heard.items() if count == 0} == {("n2", "n3"), ("n3", "n2")}, heard


def the_switch_does_what_it_says():
    with three_nodes() as fabric:
        fabric.shape("n1", "n2", loss=0.1)
        assert 800 <= deliver(fabric, "n1", "n2", 1000, due=800)[0] <= 970
        assert deliver(fabric, "n2", "n1", due=100)[:2] == (100, 100), "the other direction is not lossy"
        fabric.shape("n1", "n2", delay_ms=50, jitter_ms=20)
        every, _, late, first, _ = deliver(fabric, "n1", "n2", due=100)
        assert every == 100 and late > 5 and 0.03 <= first <= 5, (every, late, first)
        fabric.shape("n1", "n2", delay_ms=50, jitter_ms=20, keeps_order=True)
        every, _, late, first, _ = deliver(fabric, "n1", "n2", due=100)
        assert (every, late) == (100, 0) and first >= 0.03, (every, late, first)
        fabric.shape("n1", "n2", duplicate=0.5)
        every, different, _, _, _ = deliver(fabric, "n1", "n2", 400, due=400)
        assert different == 400 and 520 <= every <= 680, (every, different)
        fabric.shape("n1", "n2", rate=125_000)
        _, _, _, _, last = deliver(fabric, "n1", "n2", 60, more=1000, due=45)  # its queue takes no more at once
        assert 0.35 <= last <= 5, f"60 kB at 1 Mbit/s took {last:.2f} s"
        fabric.cut("n1", "n2")
        assert deliver(fabric, "n1", "n2")[0] == 0, "a cut holds on the way through the switch too"
        fabric.clear()
        assert deliver(fabric, "n1", "n2", due=100)[0] == 100
        assert fabric.counts()["lost"] > 0


def a_reset_ends_connections():
    with three_nodes() as fabric:
        serve = "import socket;s=socket.create_server(('0.0.0.0',9000));print('ready',flush=True);c,_=s.accept();"
        serve += "\nwhile c.recv(10): c.sendall(b'x')"
        talk = "import socket,sys,time;c=socket.create_connection((sys.argv[1],9000))\ntry:\n"
        talk += " c.sendall(b'x'); c.recv(10); print('talks',flush=True)\n"
        talk += (
            " while True: c.sendall(b'x'); c.recv(10); time.sleep(0.01)\nexcept ConnectionResetError: print('reset')"
        )
        server = fabric.command_of("n1", [sys.executable, "-c", serve])
        client = fabric.command_of("n2", [sys.executable, "-c", talk, fabric.host_of("n1")])
        with subprocess.Popen(server, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as one:
            assert one.stdout.readline() == "ready\n"
            with subprocess.Popen(client, stdout=subprocess.PIPE, text=True) as other:
                assert other.stdout.readline() == "talks\n"
                fabric.reset("n1", "n2")
                assert other.communicate(timeout=60)[0] == "reset\n"
            one.kill()


@contextmanager
def disk():
    with tempfile.TemporaryDirectory() as name:
        mount = Path(name) / "mount"
        mount.mkdir()
        made = NodeDisk(Path(name) / "image", mount, size_bytes=32 << 20)
        try:
            yield made
        finally:
            made.detach()


def a_power_cut_loses_what_was_not_synced():
    with disk() as made:
        kept, lost, old = made.mount / "kept", made.mount / "lost", made.mount / "old"
        for path in (kept, old):
            with open(path, "wb") as file:
                file.write(b"synced")
                file.flush()
                os.fsync(file.fileno())
        folder = os.open(made.mount, os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)
        lost.write_bytes(b"not synced")
        old.rename(made.mount / "new")
        made.cut_power()
        try:
            kept.read_bytes()
            (made.mount / "more").write_bytes(b"x")
            raise AssertionError("a disk without power answers")
        except OSError as error:
            assert error.errno in (errno.EIO, errno.EROFS), error
        made.remount()
        assert kept.read_bytes() == b"synced"
        assert not lost.exists() or lost.read_bytes() == b""
        assert old.exists() and not (made.mount / "new").exists(), "the rename was not synced"


def full_frozen_and_read_only():
    with disk() as made:
        made.fill(0)
        try:
            (made.mount / "more").write_bytes(bytes(1 << 20))
            raise AssertionError("there is room on a full disk")
        except OSError as error:
            assert error.errno == errno.ENOSPC, error
        made.remove_filler()
        (made.mount / "more").write_bytes(bytes(1 << 20))
        made.freeze()
        writer = threading.Thread(target=lambda: (made.mount / "late").write_bytes(b"x"))
        writer.start()
        writer.join(0.3)
        assert writer.is_alive(), "a write goes through to a frozen disk"
        made.thaw()
        writer.join(60)
        assert not writer.is_alive()
        sh("sync", "-f", str(made.mount))
        made.fail_read_only()
        try:
            (made.mount / "never").write_bytes(b"x")
            raise AssertionError("a read-only disk takes writes")
        except OSError as error:
            assert error.errno == errno.EROFS, error
        made.remount()
        assert (made.mount / "late").read_bytes() == b"x"
        (made.mount / "again").write_bytes(b"x")


SHIMMED = """
import os, sys, time
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
other = os.open(sys.argv[2], os.O_RDWR | os.O_CREAT)
def attempt(what):
    try:
        what()
        return "ok"
    except OSError as error:
        return str(error.errno)
for line in sys.stdin:
    started, wall = time.monotonic(), time.time()
    acts = lambda: os.fdatasync(fd), lambda: os.fsync(other), lambda: os.pwrite(fd, b"x", 0)
    print(*map(attempt, acts), time.time(), time.monotonic(), time.monotonic() - started, flush=True)
"""


def the_shim_lies_where_it_should():
    with tempfile.TemporaryDirectory() as name:
        folder, data = Path(name), Path(name) / "data"
        data.mkdir()
        page = ShimPage(folder / "page")
        environ = {**os.environ, **page.environment(build_shim(folder), str(data))}
        command = [sys.executable, "-c", SHIMMED, str(data / "file"), str(folder / "other")]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, text=True) as process:

            def ask():
                process.stdin.write("\n")
                process.stdin.flush()
                sync, other, write, wall, mono, took = process.stdout.readline().split()
                return (sync, other, write), float(wall) - time.time(), float(mono) - time.monotonic(), float(took)

            said, wall, mono, _ = ask()
            assert said == ("ok", "ok", "ok") and abs(wall) < 10 and page.syncs == 1
            page.fail_syncs()
            page.fail_writes(errno.ENOSPC)
            assert ask()[0] == (str(errno.EIO), "ok", str(errno.ENOSPC)), "only files of the node fail"
            assert page.sync_errors == 1
            page.clear()
            page.slow_syncs(0.2)
            assert 0.2 <= ask()[3] < 10
            page.clear()
            page.wall_clock(shift_s=3600)
            _, wall, mono, _ = ask()
            assert abs(wall - 3600) < 10 and abs(mono) < 10, "only the wall clock jumps"
            for rate in (2.0, 0.5):
                started = time.monotonic()
                page.wall_clock(rate=rate)
                time.sleep(0.5)
                _, wall, mono, _ = ask()
                ahead = wall - mono  # both lack the time until the answer was here
                assert 0.4 < ahead / (rate - 1) < time.monotonic() - started + 0.1, (rate, ahead)
            process.stdin.close()


if __name__ == "__main__":
    set_up_namespaces()
    assert sh("ip", "-br", "link", "show", "dev", "lo")
    globals()[sys.argv[1]]()
