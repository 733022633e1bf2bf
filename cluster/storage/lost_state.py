"""Replaces this node's state if it is corrupt or has diverged from the other members. The journal is kept.

1. The node logs the error and immediately stops serving requests. It writes the marker file `void`, so that a restart
  does not use the old state.
2. It leaves leadership to others, fetches a peer's state by snapshot transfer, and applies its own journal to that.
3. Once the new state is durable, it removes the marker and any files that were set aside.

Whether the state is currently invalid is tracked only by consensus, in `Replica.state_invalid`.
"""

import threading
from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.node.checkpoint.recovery import CHECKPOINT_DIRECTORY, HEAP_DIRECTORY, UNDO_DIRECTORY
from lastgood_server.wal.disk import Disk, install_file

log = get_log("cluster.state")

DIVERGED: Final = "diverged"  # names of checks in /readyz
DAMAGED: Final = "damaged"

NO_STATE_GUIDE: Final = "see docs/recovery.md#no-node-has-a-state"
SET_ASIDE_DIRECTORY: Final = "damaged"
INVALID_MARKER_FILE: Final = "void"
STATE_DIRECTORIES: Final = (CHECKPOINT_DIRECTORY, HEAP_DIRECTORY, UNDO_DIRECTORY, "transfer")


class StateReplacer:
    """Invalidates this node's state, and cleans up after it has been replaced. Used only on the event loop.

    `kind` and `reason` describe why the state was last invalidated. `submit` runs a task on a worker thread.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        metrics: Metrics,
        disk: Disk,
        folder: str,
        submit: Callable[[Callable[[], object]], object],
        at_start: str | None,
    ) -> None:
        """`at_start` is the reason why the stored state was rejected at startup, if it was.

        In that case, the marker file already exists, and the old files are in the subdirectory `damaged`.
        """
        self._replica = replica
        self._metrics = metrics
        self._disk = disk
        self._directory = folder
        self._submit = submit
        # The cleanup after an earlier loss must not remove the marker of a newer one.
        self._marker_lock = threading.Lock()
        self._invalidation_count = 0
        self.kind = DAMAGED
        self.reason = at_start or ""
        self.on_lost: Callable[[], None] = lambda: None
        self.on_fetched: Callable[[], None] = lambda: None
        replica.on_state_fetched = self._on_state_fetched
        replica.core.on_state_lost = lambda error: self.lose(DAMAGED, str(error))
        # No snapshot transfer is needed if the journal is complete, because replaying it rebuilds the state.
        # A kill may also have interrupted the last cleanup, whose files would be taken for a newer state's.
        if not replica.state_invalid and (at_start is not None or set_aside_files(disk, folder)):
            self._clean_up()

    def lose(self, kind: str, reason: str) -> None:
        """Discards the state. Does nothing if it is already invalid."""
        if self._replica.state_invalid:
            return
        self.kind = kind
        self.reason = reason
        log.error("state.void", kind=kind, reason=reason)
        self._metrics.add("states_lost")
        try:
            with self._marker_lock:
                self._invalidation_count += 1
                mark_invalid(self._disk, self._directory, reason)
        except OSError as error:  # a full disk; without the marker, only an immediate restart would use the old state
            log.error("state.not_marked", error=error)
        self.on_lost()
        self._replica.discard_and_fetch_state()

    def _on_state_fetched(self) -> None:
        log.info("state.fetched", kind=self.kind, applied=self._replica.applied_index)
        self._metrics.add("states_fetched")
        self._clean_up()
        self.on_fetched()

    def _clean_up(self) -> None:
        invalidation_count = self._invalidation_count

        def clean() -> None:
            with self._marker_lock:
                if invalidation_count != self._invalidation_count:
                    return
                try:
                    clear_invalid_marker(self._disk, self._directory)
                except OSError as error:
                    log.error("state.mark_stays", error=error)

        self._submit(clean)


def mark_invalid(disk: Disk, directory: str, reason: str) -> None:
    """Records durably that the next start must not use the state in this directory. The journal stays valid."""
    install_file(disk, f"{directory}/{INVALID_MARKER_FILE}", msgspec.json.encode({"reason": reason}) + b"\n")


def invalid_reason(disk: Disk, directory: str) -> str | None:
    """Returns why the state was marked invalid, or None if it was not. A marker counts even if it cannot be decoded."""
    path = f"{directory}/{INVALID_MARKER_FILE}"
    if not disk.exists(path):
        return None
    file = disk.open(path)
    try:
        return str(msgspec.json.decode(file.pread(file.size(), 0), type=dict[str, str])["reason"])
    except msgspec.MsgspecError, KeyError:
        return "it was marked as void"
    finally:
        file.close()


def set_aside(disk: Disk, directory: str) -> None:
    """Moves the files of the state, but not the journal, to SET_ASIDE_DIRECTORY.

    If that directory already holds a state, it may be the only copy. The current files are then those of an unfinished
    replacement, and are deleted instead. The checkpoint moves last, so that an interrupted move is continued.
    """
    has_earlier_state = bool(list_if_exists(disk, f"{directory}/{SET_ASIDE_DIRECTORY}/{CHECKPOINT_DIRECTORY}"))
    for name in sorted(STATE_DIRECTORIES, key=lambda name: name == CHECKPOINT_DIRECTORY):
        source = f"{directory}/{name}"
        target = f"{directory}/{SET_ASIDE_DIRECTORY}/{name}"
        for file in list_if_exists(disk, source):
            if has_earlier_state:
                disk.unlink(f"{source}/{file}")
            else:
                disk.makedirs(target)
                disk.rename(f"{source}/{file}", f"{target}/{file}")
        for changed_directory in filter(disk.exists, (target, source)):
            disk.fsync_dir(changed_directory)


def clear_invalid_marker(disk: Disk, directory: str) -> None:
    """Removes the marker and the files that were set aside, once the state is valid again. Slow for large files."""
    path = f"{directory}/{INVALID_MARKER_FILE}"
    if disk.exists(path):
        disk.unlink(path)
        disk.fsync_dir(directory)
    for file in set_aside_files(disk, directory):
        disk.unlink(file)


def set_aside_files(disk: Disk, directory: str) -> list[str]:
    subdirectories = [f"{directory}/{SET_ASIDE_DIRECTORY}/{name}" for name in STATE_DIRECTORIES]
    return [f"{subdirectory}/{file}" for subdirectory in subdirectories for file in list_if_exists(disk, subdirectory)]


def list_if_exists(disk: Disk, directory: str) -> list[str]:
    try:
        return disk.listdir(directory)
    except FileNotFoundError:
        return []
