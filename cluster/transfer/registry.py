"""Status of all transfers of this node: list, rates, events, counters, and a warning if writes outrun them.

Transfers are copies of whole states between nodes, and streams that clients make (`lastgood send`, backups). Clients
report theirs to a node (`tell`), which only lists them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from lastgood.answers import Transfer, TransferLink
from lastgood.requests import TellTransfer
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.frames import PageCodec

# ------------------------------------------------------------------
# Measures the rate of a growing total. No I/O.

SPAN_S: Final = 2.0
SPAN_S_MIN: Final = 0.5  # shortest time to divide by, just after the start
APART_S: Final = 0.05


class Meter:
    """Bytes per second over the last two seconds. Callers serialise their calls."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._points: deque[tuple[float, int]] = deque()  # the first one is older than these two seconds

    def restart(self, total: int) -> None:
        """Begins with a total that was reached before, and is no part of the rate."""
        self._points.clear()
        self.add(total)

    def add(self, total: int) -> None:
        """Records the total so far. Keeps at most 20 points a second."""
        now = self._now()
        if self._points and now - self._points[-1][0] < APART_S:
            self._points[-1] = self._points[-1][0], total
        else:
            self._points.append((now, total))

    def rate(self, total: int) -> int:
        """Present rate. After a pause it grows from 0 as at the beginning, because the first bytes did not come all at
        once."""
        now, points = self._now(), self._points
        start = now - SPAN_S
        while len(points) > 1 and points[1][0] <= start:
            points.popleft()
        if not points:
            return 0
        since, before = points[0]
        if since < start and len(points) > 1:
            at, after = points[1]
            before += int((after - before) * (start - since) / (at - since))
        return int((total - before) / min(SPAN_S, max(now - since, SPAN_S_MIN)))


# ------------------------------------------------------------------
# Content of `GET /v1/transfers`, and events and counters of transfers. About this node only; bounded by age and count.

KEPT_S: Final = 600.0  # how long finished ones are listed, as the HTTP contract says
KEPT_MAX: Final = 1000
STILL_S: Final = 2.0  # a row whose bytes have not grown for so long says what it does
TOLD_MAX: Final = 256  # running streams that clients report
TOLD_S: Final = 15.0  # a client that reports nothing for so long has ended
BACKED_UP_MAX: Final = 32  # prefixes with a known time of their last backup
# After an install, the log continues from the copied state, if the leader's journal still has the next entries. If not,
# another install copies the changes since. Normally each one is smaller than the last. If not, writes are faster than
# the network, and installs would never end.
SHRINKS: Final = 0.9  # largest size relative to the install before; above it, there is no progress
GAP_S: Final = 10.0  # after a longer time without an install, the next one has another cause
OUTRUN: Final = (
    "writes outrun the transfer: {} bytes changed since the previous transfer, which sent {}; reduce the write load, "
    "or increase the bandwidth, transfer_bytes_per_s_max or journal_bytes_max"
)


EVENT_FIELDS: Final = (
    "id", "purpose", "peer", "direction", "state", "total_bytes", "done_bytes", "resent_bytes", "resumes",
    "lag_entries", "reason", "index",
)  # fmt: skip


class Counters(Struct):
    sent_bytes: int = 0
    received_bytes: int = 0
    resent_bytes: int = 0
    resumes: int = 0
    rejected_frames: int = 0
    snap_save_failures: int = 0
    outrun: int = 0
    stream_bytes_sent: int = 0
    stream_bytes_received: int = 0


class Tracked:
    """One transfer in the list. Changed only through `update`, from any thread."""

    def __init__(self, registry: TransferRegistry, row: Transfer, number: int) -> None:
        self._registry = registry
        self._meter = Meter(registry.now)
        self.row = row
        self.number = number  # counts the transfers of this process, and orders the list
        self.began_at = registry.now()
        self.finished_at: float | None = None
        self.told_at: float | None = None  # when the client last reported its stream
        self.applied: int | None = None  # log index that this node had when it asked for a state; None for others
        self.doing: str | None = None  # shown as the reason while the row stands still without one
        self._moved_at = self.began_at

    def update(self, **fields: Any) -> None:
        with self._registry.lock:
            if fields.get("done_bytes", self.row.done_bytes) != self.row.done_bytes:
                self._moved_at = self._registry.now()
            self.row = replace(self.row, **fields)
            self._meter.add(self.row.done_bytes)

    def begins(self, done_bytes: int) -> None:
        """Sets the amount that was here before the transfer began, which is no part of the rate."""
        with self._registry.lock:
            self._meter.restart(done_bytes)

    def finish(self, state: str) -> None:
        """Ends the transfer as `done` or `failed`. It stays listed for ten minutes."""
        self.update(state=state)
        self.finished_at = self._registry.now()

    @property
    def is_stuck(self) -> bool:
        """True if it waits for room or for a peer, and not for work that is being done."""
        return self.row.state in ("waiting", "retrying") and self.row.reason is not None

    def gets_no_nearer(self, before: Tracked) -> bool:
        """True if this install is about as large as the one `before`, and no log entry was applied in between."""
        row, first = self.row, before.row
        if (first.direction, first.state, first.purpose) != ("in", "done", row.purpose) or before.applied is None:
            return False
        soon = self.began_at - (before.finished_at or 0.0) <= GAP_S
        return soon and self.applied == first.index and (row.total_bytes or 0) >= SHRINKS * (first.total_bytes or 0)

    def shown(self) -> Transfer:
        row, running = self.row, self.finished_at is None
        rate = self._meter.rate(row.done_bytes) if running else 0
        eta_s = round(((row.total_bytes or 0) - row.done_bytes) / rate, 1) if row.total_bytes and rate > 0 else None
        still = running and self._registry.now() - self._moved_at >= STILL_S
        return replace(row, rate_bytes_per_s=rate, eta_s=eta_s, reason=row.reason or (self.doing if still else None))


class TransferRegistry:
    """List of all transfers of this node. `now`: monotonic seconds; `wall_ms`: for display; `emit(type, fields)`: sends
    events."""

    def __init__(
        self,
        *,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
        emit: Callable[[str, dict[str, Any]], None],
        threads: Threads = REAL_THREADS,
    ) -> None:
        self.now = now
        self.lock = threads.lock()
        self.counters = Counters()
        self.page_bytes = dict.fromkeys((codec.name.lower() for codec in PageCodec), 0)  # received page bytes, by codec
        self.backed_up_ms = {"": 0}  # prefix -> when a complete backup of it was last reported, oldest first
        self._wall_ms = wall_ms
        self._emit = emit
        self._tracked: dict[tuple[str, str], Tracked] = {}
        self._number = 0

    def start(
        self, transfer: str, *, purpose: str, direction: str, peer: str | None, limit_bytes_per_s: int | None = None
    ) -> Tracked:
        """Lists a new transfer, or returns the running one with that id, which continues."""
        with self.lock:
            known = self._tracked.get((transfer, direction))
            if known is not None and known.finished_at is None:
                known.row = replace(known.row, peer=peer)
                return known
            row = Transfer(
                id=transfer,
                purpose=purpose,
                peer=peer,
                direction=direction,
                state="waiting",
                total_bytes=0,
                done_bytes=0,
                codec="raw",
                rate_bytes_per_s=0,
                limit_bytes_per_s=limit_bytes_per_s,
                started=rfc3339(self._wall_ms()),
                link=TransferLink("healthy"),
            )
            self._number += 1
            tracked = self._tracked[transfer, direction] = Tracked(self, row, self._number)
            self._forget()
        return tracked

    def event(self, kind: str, tracked: Tracked) -> None:
        """Sends `transfer.started`, `resumed`, `outrun` or `finished` to watchers of this node."""
        self._emit(kind, {name: getattr(tracked.row, name) for name in EVENT_FIELDS})

    def planned(self, tracked: Tracked, *, index: int, total_bytes: int, done_bytes: int) -> bool:
        """Sets the size of an incoming state once it is known. Returns True if writes outrun this node's installs."""
        if tracked.row.total_bytes == 0:
            tracked.begins(done_bytes)
        tracked.update(state="running", index=index, total_bytes=total_bytes, done_bytes=done_bytes, reason=None)
        if tracked.applied is None:
            return False
        tracked.update(lag_entries=max(0, index - tracked.applied))
        with self.lock:
            before = next(filter(tracked.gets_no_nearer, reversed(self._tracked.values())), None)
        if before is not None:
            tracked.update(reason=OUTRUN.format(total_bytes, before.row.total_bytes))
        return before is not None

    def tell(self, told: TellTransfer) -> Transfer | None:
        """Records a client's report about its stream. Returns None, and records nothing, if there are too many
        streams."""
        key = told.id, told.direction
        with self.lock:
            self._forget()
            known = self._tracked.get(key)
            new = known is None or known.finished_at is not None
            running = sum(one.told_at is not None and one.finished_at is None for one in self._tracked.values())
            if new and running >= TOLD_MAX:
                return None
        tracked = self.start(told.id, purpose=told.purpose, direction=told.direction, peer=told.peer)
        tracked.told_at = self.now()
        before = tracked.row.wire_bytes
        tracked.update(
            state=told.state if told.state == "running" else tracked.row.state,
            total_bytes=told.total_bytes,
            done_bytes=max(told.done_bytes, tracked.row.done_bytes),
            resumes=told.resumes,
            codec=told.codec,
            wire_bytes=max(told.wire_bytes, before),
            reason=told.reason,
        )
        moved = tracked.row.wire_bytes - before
        if told.direction == "out":
            self.count(stream_bytes_sent=moved)
        else:
            self.count(stream_bytes_received=moved)
        if new:
            self.event("transfer.resumed" if told.resumes else "transfer.started", tracked)
        if told.state != "running":
            tracked.finish(told.state)
            self.event("transfer.finished", tracked)
            if (told.purpose, told.state) == ("backup-run", "done"):
                self._backed_up(told.prefix)
        return tracked.shown()

    def _backed_up(self, prefix: str) -> None:
        with self.lock:
            self.backed_up_ms.pop(prefix, None)
            self.backed_up_ms[prefix] = self._wall_ms()
            if len(self.backed_up_ms) > BACKED_UP_MAX:
                del self.backed_up_ms[next(filter(None, self.backed_up_ms))]

    def count_pages(self, codec: PageCodec, nbytes: int) -> None:
        with self.lock:
            self.page_bytes[codec.name.lower()] += nbytes

    def count(self, **added: int) -> None:
        with self.lock:
            for name, value in added.items():
                setattr(self.counters, name, getattr(self.counters, name) + value)

    def rows(self) -> list[Transfer]:
        """All listed transfers, newest first. Those that finished over ten minutes ago are not listed."""
        return self.page(before=None, limit=2 * KEPT_MAX)[0]

    def page(self, *, before: int | None, limit: int) -> tuple[list[Transfer], int | None]:
        """Returns at most `limit` transfers with numbers below `before`, newest first; and the last one's number if
        there are more."""
        with self.lock:
            self._forget()
            found = [
                tracked
                for tracked in sorted(self._tracked.values(), key=lambda tracked: -tracked.number)
                if before is None or tracked.number < before
            ]
            rows = [tracked.shown() for tracked in found[:limit]]
        return rows, found[limit - 1].number if len(found) > limit else None

    def send_rate(self) -> int:
        """Metric `snapshot_send_rate`: bytes per second that this node sends now, in all transfers together."""
        with self.lock:
            shown = [tracked.shown() for tracked in self._tracked.values() if tracked.row.direction == "out"]
        return sum(int(row.rate_bytes_per_s or 0) for row in shown)

    def _forget(self) -> None:
        now = self.now()
        for tracked in self._tracked.values():
            silent = tracked.told_at is not None and now - tracked.told_at > TOLD_S
            if silent and tracked.finished_at is None:
                reason = f"its client has not reported progress for {TOLD_S:.0f} s"
                tracked.row = replace(tracked.row, state="failed", reason=reason)
                tracked.finished_at = now
                self.event("transfer.finished", tracked)
        finished = [key for key, tracked in self._tracked.items() if tracked.finished_at is not None]
        old = [key for key in finished if now - (self._tracked[key].finished_at or now) > KEPT_S]
        for key in old or (finished[:1] if len(self._tracked) > KEPT_MAX else []):
            del self._tracked[key]
