"""Runs a node whose disk can be made to appear full, which needs no privileges.

python -m lastgood_server.chaos.full_disk MODULE ARGUMENTS... --config FILE

While `MARKER_FILE` exists in the directory of the configuration, the node measures no free space. It then refuses
entries and stops growing its archive, as on a full disk. Its system calls do not fail; the faults in faults/disks.py
test that.
"""

import runpy
import sys
from pathlib import Path
from typing import Final

from lastgood_server.wal.disk import RealDisk

MARKER_FILE: Final = "disk-is-full"


def _report_full_disk_while_exists(marker: Path) -> None:
    measure_free_bytes = RealDisk.free_bytes

    def free_bytes(self: RealDisk, path: str) -> int:
        return 0 if marker.exists() else measure_free_bytes(self, path)

    RealDisk.free_bytes = free_bytes  # type: ignore[method-assign]


if __name__ == "__main__":
    config_path = Path(sys.argv[sys.argv.index("--config") + 1])
    _report_full_disk_while_exists(config_path.absolute().with_name(MARKER_FILE))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
