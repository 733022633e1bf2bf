"""The settings and shared dependencies of incoming snapshot transfers."""

import ssl
from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.frames import PAGES_BYTES_MAX
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.wire import REAL_SOCKETS, Sockets

# The initial limit on requested but unverified bytes, which an interruption may cause to be sent again.
INITIAL_WINDOW_BYTES: Final = 1024 * 1024


class TransferSettings(msgspec.Struct, frozen=True):
    """The timeouts and limits of an incoming transfer."""

    # The receiver reconnects after this much silence. It is also the initial connect timeout.
    silence_ms: int = 500
    window_bytes: int = INITIAL_WINDOW_BYTES
    frame_bytes: int = PAGES_BYTES_MAX  # the maximum size of the pages of one request
    write_back_ms: int = 30  # the delay before the write-back of verified pages starts
    # Pages are synced when either limit is reached, which bounds the data to request again after a power failure.
    sync_bytes: int = 64 << 20
    sync_ms: int = 250


class PeerAddress(msgspec.Struct, frozen=True):
    """A member's ID and the address of its bulk port."""

    id: str
    host: str
    port: int


class TransferContext(msgspec.Struct, frozen=True):
    """The dependencies that all incoming transfers of a node share. `now` returns monotonic seconds."""

    cluster_id: str
    node: str  # this node's ID
    rate_limiter: TokenBucket  # the rate limit
    now: Callable[[], float]
    settings: TransferSettings = TransferSettings()
    tls: ssl.SSLContext | None = None
    threads: Threads = REAL_THREADS
    sockets: Sockets = REAL_SOCKETS
    purpose: str = "install"  # shown in the lists of transfers
