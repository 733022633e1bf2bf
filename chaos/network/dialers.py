"""Finds the node that has opened a loopback connection, using the `/proc` file system of Linux."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from lastgood_server.cluster.storage.folder_lock import holder


def dialer_of(source_port: int, destination_port: int, data_directories: dict[str, str]) -> str | None:
    """Returns the ID of the node whose process owns the connection, or None for any other process."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines())
    ports = f":{source_port:04X}", f":{destination_port:04X}"
    sockets = {f"socket:[{row[9]}]" for row in rows if (row[1][-5:], row[2][-5:]) == ports}
    for node_id, directory in data_directories.items():
        # A process can exit, or close a descriptor, at any time.
        with suppress(OSError), os.scandir(f"/proc/{holder(directory)}/fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return node_id
    return None
