"""Finds the node that has opened a loopback connection, using the `/proc` file system of Linux."""

import os
from contextlib import suppress
from pathlib import Path

from lastgood_server.cluster.storage.directory_lock import lock_holder_pid

# Columns of /proc/net/tcp. An address ends with a colon and the port in four hexadecimal digits.
LOCAL_ADDRESS = 1
REMOTE_ADDRESS = 2
INODE = 9


def dialer_of(source_port: int, destination_port: int, data_directories: dict[str, str]) -> str | None:
    """Returns the ID of the node whose process owns the connection, or None for any other process."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines())
    ports = f":{source_port:04X}", f":{destination_port:04X}"
    sockets = {f"socket:[{row[INODE]}]" for row in rows if (row[LOCAL_ADDRESS][-5:], row[REMOTE_ADDRESS][-5:]) == ports}
    for node_id, directory in data_directories.items():
        # A process can exit, or close a descriptor, at any time.
        with suppress(OSError), os.scandir(f"/proc/{lock_holder_pid(directory)}/fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return node_id
    return None
