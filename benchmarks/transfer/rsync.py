"""T7, T8 and T9 on rsync: a whole file, a transfer that is killed half way, and 15 % of the pages changed."""

import filecmp
import os
import random
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness import MIB, PAGE, scratch
from benchmarks.transfer.measures import TIMEOUT_S, Results
from lastgood_server.tools.local import free_ports
from lastgood_server.tools.probe import wait_until

CONFIG = "use chroot = no\nuid = root\ngid = root\nlog file = {root}/log\n[d]\npath = {root}/to\nread only = no\n"
DELTAS = {"": (), "_block_4096": ("--block-size=4096",), "_inplace": ("--inplace",)}


def missing() -> str:
    if shutil.which("rsync") is None:
        return "rsync not on the PATH"
    return "" if os.geteuid() == 0 else "its daemon is started as root here"


class Copy:
    """A daemon that is written to, and the file that is copied there."""

    def __init__(self, root: Path, url: str) -> None:
        self.source, self.target, self._url = root / "from" / "f", root / "to" / "f", url

    def run(self, *options: str) -> tuple[float, int]:
        """Seconds and bytes sent. Raises RuntimeError unless the target is the source afterwards."""
        before = time.perf_counter()
        command = ["rsync", "--stats", "--no-compress", *options, str(self.source), self._url]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        took = time.perf_counter() - before
        found = re.search(r"Total bytes sent: ([\d,]+)", done.stdout)
        if done.returncode or found is None or not filecmp.cmp(self.source, self.target, shallow=False):
            raise RuntimeError(f"rsync {' '.join(options)}: {done.stderr[-300:]}")
        return took, int(found[1].replace(",", ""))

    def clear(self) -> None:
        for path in self.target.parent.iterdir():
            path.unlink()

    def killed_half_way(self, size: int, *options: str) -> None:
        """Kills the client when half of the file has arrived."""
        self.clear()
        command = ["rsync", "--no-compress", "--bwlimit=400m", *options, str(self.source), self._url]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            while process.poll() is None:
                if max((path.stat().st_size for path in self.target.parent.iterdir()), default=0) >= size // 2:
                    process.kill()
                time.sleep(0.005)
        time.sleep(1)

    def change(self, share: float) -> int:
        """New bytes in that share of the pages, anywhere. Returns how many bytes."""
        pages = self.source.stat().st_size // PAGE
        chosen = random.Random(os.urandom(8)).sample(range(pages), int(pages * share))
        with open(self.source, "r+b") as file:
            for page in chosen:
                os.pwrite(file.fileno(), os.urandom(PAGE), page * PAGE)
        return len(chosen) * PAGE


@contextmanager
def _daemon(folder: str | None, size_mib: int) -> Iterator[Copy]:
    with scratch(folder) as scratched:
        root, port = Path(scratched), free_ports(1)[0]
        for name in ("from", "to"):
            (root / name).mkdir()
        (root / "conf").write_text(CONFIG.format(root=root))
        with open(root / "from" / "f", "wb") as file:
            for _ in range(size_mib):
                file.write(os.urandom(MIB))
        command = ["rsync", "--daemon", "--no-detach", f"--config={root}/conf", "--address=127.0.0.1", f"--port={port}"]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        try:
            asked = ["rsync", f"rsync://127.0.0.1:{port}/"]
            wait_until(lambda: subprocess.run(asked, capture_output=True).returncode == 0, timeout_s=10)
            yield Copy(root, f"rsync://127.0.0.1:{port}/d/")
        finally:
            process.terminate()
            process.wait(timeout=20)


def rejoin(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `rejoin_rsync_…` (not synced, and with --fsync) and `cut_rsync_…`."""
    if lacking := missing():
        results.note(f"rsync: {lacking}; skipped")
        return
    with _daemon(folder, size_mib) as copy:
        for kind, options in {"": ("--whole-file",), "_fsync": ("--whole-file", "--fsync")}.items():
            rates = []
            for _ in range(results.runs):
                copy.clear()
                rates.append(size_mib * MIB / 1e6 / copy.run(*options)[0])
            results.add(f"rejoin_rsync{kind}_{size_mib}MiB_rate", rates, "MB/s")


def cut(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `cut_rsync_…`: bytes beyond those that were missing, after a kill half way."""
    if missing():
        return
    modes = {"": ((), ()), "_append_verify": (("--partial", "--inplace"), ("--partial", "--append-verify"))}
    with _daemon(folder, size_mib) as copy:
        for kind, (first, again) in modes.items():
            twice = []
            for _ in range(results.runs):
                copy.killed_half_way(size_mib * MIB, *first)
                held = copy.target.stat().st_size if copy.target.exists() else 0
                kept = held if again else 0
                sent = copy.run(*again)[1]
                arrived = held if held else size_mib * MIB // 2
                twice.append(max(0, sent - (size_mib * MIB - (kept or arrived))) / 1e6)
            results.add(f"cut_rsync{kind}_{size_mib}MiB_sent_twice", twice, "MB")


def delta(results: Results, folder: str | None, size_mib: int, share: float) -> None:
    """Prints `delta_rsync_…`: time and bytes sent over bytes changed, by way of rsync."""
    if lacking := missing():
        results.note(f"rsync: {lacking}; skipped")
        return
    with _daemon(folder, size_mib) as copy:
        copy.run("--whole-file")
        for kind, options in DELTAS.items():
            seconds, sent = [], []
            for _ in range(results.runs):
                changed = copy.change(share)
                took, count = copy.run("--ignore-times", "--no-whole-file", *options)
                seconds.append(took)
                sent.append(count / changed)
            results.add(f"delta_rsync{kind}_{size_mib}MiB_seconds", seconds, "s")
            results.add(f"delta_rsync{kind}_{size_mib}MiB_sent_over_changed", sent, "x")
