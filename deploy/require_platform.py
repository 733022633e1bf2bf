"""Stops `make` on systems that cannot run nodes, before anything is installed. Runs on any Python 3."""

import sys

PYTHON_MIN = (3, 14)


def require_platform(platform: str, version: "tuple[int, int]") -> None:
    if platform != "linux":
        sys.exit(
            f"lastgood nodes need Linux, but this system is {platform}.\n"
            "To run a cluster in containers:     docker compose up -d\n"
            "To install only the Python client:  pip install ."
        )
    if version < PYTHON_MIN:
        required, current = (f"{major}.{minor}" for major, minor in (PYTHON_MIN, version))
        sys.exit(f"lastgood needs Python {required} or later, but this is {current}: install python{required}")


if __name__ == "__main__":
    require_platform(sys.platform, sys.version_info[:2])
