"""Judges a snapshot transfer by the bytes that crossed the network.

Both sides of the comparison are measured outside the nodes, because a receiver that fails to resume may also misreport
the size of its transfer and the bytes that it received twice.
"""

from dataclasses import dataclass
from typing import Final

from lastgood_server.chaos.verdict.findings import Finding

PROTOCOL_OVERHEAD: Final = 0.04  # frame headers, and the lists of digests, which a restarted receiver requests again
# A transfer includes what the clients change until its last checkpoint. This allows for the pages and before-images of
# one write without padding, and for its share of the snapshots and rollbacks.
BYTES_PER_CLIENT_WRITE: Final = 12 << 10


@dataclass(frozen=True)
class TransferTraffic:
    """What the network delivered for one transfer, and what the receiver had missed."""

    wire_bytes: int  # counted by the proxies or the firewall
    missed_bytes: int  # the incompressible data that was written to force the transfer
    client_writes: int  # acknowledged between the isolation of the receiver and the end of the transfer

    def check(self, resent_bytes_limit: int) -> Finding:
        """Checks that the traffic exceeds the missed data by no more than the interruptions may cost."""
        needed_bytes = int(self.missed_bytes * (1 + PROTOCOL_OVERHEAD)) + self.client_writes * BYTES_PER_CLIENT_WRITE
        wire_bytes_max = needed_bytes + resent_bytes_limit
        detail = (
            f"{self.wire_bytes:,} bytes crossed the network for {self.missed_bytes:,} missed bytes "
            f"and {self.client_writes:,} client writes; at most {wire_bytes_max:,} are allowed"
        )
        # Zero means that the counter does not see the transfer, which must not pass.
        return Finding("transfer traffic", 0 < self.wire_bytes <= wire_bytes_max, detail)
