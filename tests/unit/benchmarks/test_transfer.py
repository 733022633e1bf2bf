"""The page that the transfer benchmarks generate, and the proxy with which they interrupt transfers."""

import json
import socket
import threading
import time

import pytest

from benchmarks.transfer import main, page
from benchmarks.transfer.cutproxy import HOST, CutProxy
from benchmarks.transfer.measures import Results
from lastgood_server.node.log.levels import RELEASE


def results(tmp_path, **values):
    made = Results(runs=3)
    for name, found in values.items():
        made.add(name, found, "x")
    made.note("etcd: not on the PATH; skipped")
    path = tmp_path / "results.json"
    about = {"at": "now", "cores": 2, "kernel": "k", "python": "3", "runs": 3, "seconds": 9, "changed": 0.15}
    made.save(path, size_mib=64, cut_mib=32, cpu="Xeon", **about)
    return path


def test_table_has_a_column_per_store_and_preserves_surrounding_text(tmp_path):
    found = results(
        tmp_path,
        rejoin_lastgood_64MiB_rate_with_process_start=[700.0],
        rejoin_etcd_64MiB_rate=[500.0],
        cut_rsync_32MiB_sent_twice=[16.0, 17.0, 18.0],
    )
    target = tmp_path / "page.md"
    target.write_text(f"before\n{page.BEGIN}\nold\n{page.END}\nafter\n")
    assert main(["--draw-only", "--results", str(found), "--page", str(target)]) == 0
    text = target.read_text()
    assert text.startswith("before\n") and text.endswith("\nafter\n") and "old" not in text
    assert "| Throughput of 64 MiB to an empty node (MB/s) | 700 | 500 | – | – |" in text
    assert "| Data resent after a cut halfway through 32 MiB (MB) | – | – | – | 17 |" in text
    assert f"Measured now ({RELEASE}, Xeon), kernel k" in text
    assert "- etcd: not on the PATH; skipped" in text


def test_ratios_need_both_figures(tmp_path):
    made = Results(runs=1)
    made.add("ours", [3.0], "s")
    made.ratio("speed", "theirs", "ours")
    made.add("theirs", [6.0], "s")
    made.ratio("speed", "theirs", "ours")
    assert made.values["speed"]["median"] == 2.0
    made.save(tmp_path / "deep" / "file.json")
    assert json.loads((tmp_path / "deep" / "file.json").read_text())["values"]["ours"]["n"] == 1


def test_unknown_parts_are_refused(capsys):
    with pytest.raises(SystemExit) as ended:
        main(["rejoyn"])
    assert ended.value.code == 2 and "rejoin, cut, delta" in capsys.readouterr().err


def test_proxy_counts_bytes_and_cuts_the_connection_at_the_limit():
    with socket.create_server((HOST, 0)) as server, CutProxy(server.getsockname()[1]) as proxy:

        def serve():
            peer, _ = server.accept()
            with peer:
                try:
                    while True:
                        peer.sendall(bytes(1 << 16))
                except OSError:
                    return

        thread = threading.Thread(target=serve)
        thread.start()
        proxy.cut_after(1 << 20)
        with socket.create_connection((HOST, proxy.port), timeout=10) as client:
            got = 0
            while chunk := client.recv(1 << 16):
                got += len(chunk)
        thread.join(timeout=10)
        deadline = time.monotonic() + 10
        while proxy.cuts == 0 and time.monotonic() < deadline:
            time.sleep(0.01)
        assert proxy.cuts == 1 and (1 << 20) - (1 << 18) <= got <= proxy.carried <= (1 << 20) + (1 << 18)
        with socket.create_connection((HOST, proxy.port), timeout=10) as refused:
            assert refused.recv(1) == b""  # dark
