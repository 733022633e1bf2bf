"""Seed ranges, and the fixed hash seed that makes simulation runs reproducible."""

import os
import sys

from lastgood_server.chaos.sim.cluster.seeds import pin_hashes, seed_range


def test_seed_range_parses_ranges_and_single_seeds():
    assert list(seed_range("3:6")) == [3, 4, 5]
    assert list(seed_range("7")) == [7]


def test_pin_hashes_restarts_interpreter_once(monkeypatch):
    calls = []
    monkeypatch.setattr(os, "execv", lambda _path, command: calls.append(command))
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    monkeypatch.setattr(sys, "argv", ["ignored", "--seeds", "0:1"])
    pin_hashes("lastgood_server.chaos.sim.cluster")
    assert calls == [[sys.executable, "-P", "-m", "lastgood_server.chaos.sim.cluster", "--seeds", "0:1"]]
    assert os.environ["PYTHONHASHSEED"] == "0"
    pin_hashes("lastgood_server.chaos.sim.cluster")
    assert len(calls) == 1, "once is enough"
