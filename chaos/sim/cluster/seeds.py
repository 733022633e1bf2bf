"""Parses seeds on the command line, and fixes Python's hash seed so that runs are reproducible."""

import os
import sys


def seed_range(text: str) -> range:
    """Parses `A:B` as the seeds from A up to but excluding B, and `A` as that single seed."""
    start, _, stop = text.partition(":")
    return range(int(start), int(stop) if stop else int(start) + 1)


def pin_hashes(module: str) -> None:
    """Restarts Python with a fixed hash seed if needed. PySyncObj iterates over sets, so hashes affect a run."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-P", "-m", module, *sys.argv[1:]])
