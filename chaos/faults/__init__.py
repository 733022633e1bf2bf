"""All individual faults, by name. Scenarios either repeat them or combine them at random."""

from typing import Final

from lastgood_server.chaos.faults.base import Fault, Undo
from lastgood_server.chaos.faults.disks import FAULTS as DISKS
from lastgood_server.chaos.faults.load import FAULTS as LOAD
from lastgood_server.chaos.faults.partitions import FAULTS as LINKS
from lastgood_server.chaos.faults.processes import FAULTS as PROCESSES

__all__ = ["FAULTS", "Fault", "Undo"]

FAULTS: Final[dict[str, Fault]] = {fault.name: fault for fault in (*LINKS, *PROCESSES, *DISKS, *LOAD)}
