"""The import path under which main.py lists `lastgood snapshot`."""

from lastgood_server.tools.cli.snapshots.snapshot import snapshot

__all__ = ["snapshot"]
