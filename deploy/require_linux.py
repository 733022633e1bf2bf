"""Stops `make` on systems that cannot run nodes, before anything is installed. Runs on any Python 3."""

from __future__ import annotations

import sys


def require_linux(platform: str) -> None:
    if platform != "linux":
        sys.exit(
            f"lastgood nodes need Linux, but this system is {platform}.\n"
            "To run a cluster in containers:     docker compose up -d\n"
            "To install only the Python client:  pip install ."
        )


if __name__ == "__main__":
    require_linux(sys.platform)
