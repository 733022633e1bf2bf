"""Replaces this node's state if it is corrupt or has diverged from the other members. The journal is kept.

1. The node logs the error and immediately stops serving requests. It writes the marker file `void`, so that a restart
  does not use the old state.
2. It leaves leadership to others, fetches a peer's state by snapshot transfer, and applies its own journal to that.
3. Once the new state is durable, it removes the marker and any files that were set aside.

Whether the state is currently invalid is tracked only by consensus, in `Replica.state_invalid`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.node.checkpoint.recovery import CHECKPOINT_FOLDER, HEAP_FOLDER, JOURNAL_FOLDER, UNDO_FOLDER
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, install_file

log = get_log("cluster.state")

DIVERGED: Final = "diverged"  # names of checks in /readyz
DAMAGED: Final = "damaged"


class LostState:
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
        self._replica, self._metrics = replica, metrics
        self._disk, self._directory, self._submit = disk, folder, submit
        self._marker_lock = (
            threading.Lock()
        )  # the clean-up after an earlier loss must not remove the mark of a newer one
        self._losses = 0
        self.kind, self.reason = DAMAGED, at_start or ""
        self.on_lost: Callable[[], None] = lambda: None
        self.on_fetched: Callable[[], None] = lambda: None
        replica.on_state_fetched = self._on_state_fetched
        replica.core.on_state_lost = lambda error: self.lose(DAMAGED, str(error))
        # The journal has every entry and is applied from the first one.
        if at_start is not None and not replica.state_invalid:
            self._clean_up()

    def lose(self, kind: str, reason: str) -> None:
        """Discards the state. Does nothing if it is already invalid."""
        if self._replica.state_invalid:
            return
        self.kind, self.reason = kind, reason
        log.error("state.void", kind=kind, reason=reason)
        self._metrics.add("states_lost")
        try:
            with self._marker_lock:
                self._losses += 1
                mark_invalid(self._disk, self._directory, reason)
        except OSError as error:  # a full disk; without the mark, only a restart right now would use the old state
            log.error("state.not_marked", error=error)
        self.on_lost()
        self._replica.copy_state_again()

    def _on_state_fetched(self) -> None:
        log.info("state.fetched", kind=self.kind, applied=self._replica.applied_index)
        self._metrics.add("states_fetched")
        self._clean_up()
        self.on_fetched()

    def _clean_up(self) -> None:
        losses = self._losses

        def clean() -> None:
            with self._marker_lock:
                if losses != self._losses:
                    return
                try:
                    clear_invalid_marker(self._disk, self._directory)
                except OSError as error:
                    log.error("state.mark_stays", error=error)

        self._submit(clean)


# ------------------------------------------------------------------
# Damaged data folders at start: decides what is repaired from peers and what is refused, and explains it.
#
# The journal has the node's promises to others (term, vote, acknowledged entries). No peer can restore these, so a node
# without it must not continue under its identity. Everything else follows from the log, so it can be copied.

SET_ASIDE_DIRECTORY: Final = "damaged"
INVALID_MARKER_FILE: Final = "void"
STATE_FOLDERS: Final = (CHECKPOINT_FOLDER, HEAP_FOLDER, UNDO_FOLDER, "transfer")
REJOIN_ADVICE: Final = (
    "Put the undamaged file back if there is one (only the newest copy will do), or let the member join anew: "
    "`lastgood members remove {node}`, move {folder} away, `lastgood members add {node} …`, and start it with an empty "
    "directory: it fetches everything from the others."
)


class FolderDamaged(Exception):
    """Raised if a data directory is unusable and no peer can repair it. The message gives the cause and the remedy."""


def journal_damaged(node: str, directory: str, damage: Corrupt) -> FolderDamaged:
    return FolderDamaged(
        f"The journal is damaged: {damage}. It holds the votes that {node} gave and the entries that it acknowledged; "
        f"without all of them it could help to elect a leader that lacks acknowledged writes, so it does not start. "
        f"Nothing is lost as long as a majority of the members is whole. {REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def journal_missing(node: str, directory: str) -> FolderDamaged:
    """Returns the error for a directory that has an identity, and must therefore once have had a journal."""
    return FolderDamaged(
        f"{directory}/{JOURNAL_FOLDER} has no segment, though {directory} has been in use as {node}: the votes that {node} "
        "gave and the entries that it acknowledged are gone, so it does not start. Nothing is lost as long as a "
        f"majority of the members is whole. {REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def identity_damaged(node: str, directory: str, reason: str) -> FolderDamaged:
    """Returns the error for a journal whose owner is unknown."""
    return FolderDamaged(
        f"{reason}. It says to which node and incarnation the journal in {directory} belongs; with it the right to vote and "
        f"to acknowledge is lost, so {node} does not start. The file never changes: any copy of this directory's own "
        f"`identity` will do. {REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def only_copy_damaged(node: str, directory: str, damage: str) -> FolderDamaged:
    """Returns the error for a corrupt state in a single-node cluster, which has no peer to fetch a state from."""
    return FolderDamaged(
        f"The state of {node} is damaged: {damage}. There is no other member to fetch it from, and the journal gave up "
        f"what the checkpoint covered, so it is lost and {node} does not start. `lastgood verify {directory}` names all "
        "that is damaged; put a copy of the directory back, or start with an empty one and import what was exported."
    )


# ---------------------------------------------------------------- an invalid state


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
    except (msgspec.MsgspecError, KeyError):
        return "it was marked as void"
    finally:
        file.close()


def set_aside(disk: Disk, directory: str) -> None:
    """Moves the files of the state, but not the journal, to SET_ASIDE_DIRECTORY.

    If an earlier attempt has left files there, those are kept as evidence, and the current files are deleted instead.
    """
    is_first_attempt = not _set_aside_files(disk, directory)
    for name in STATE_FOLDERS:
        subdirectory = f"{directory}/{name}"
        for file in list_if_exists(disk, subdirectory):
            if is_first_attempt:
                disk.makedirs(f"{directory}/{SET_ASIDE_DIRECTORY}/{name}")
                disk.rename(f"{subdirectory}/{file}", f"{directory}/{SET_ASIDE_DIRECTORY}/{name}/{file}")
            else:
                disk.unlink(f"{subdirectory}/{file}")
        if disk.exists(subdirectory):
            disk.fsync_dir(subdirectory)


def clear_invalid_marker(disk: Disk, directory: str) -> None:
    """Removes the marker and the files that were set aside, once the state is valid again. Slow for large files."""
    path = f"{directory}/{INVALID_MARKER_FILE}"
    if disk.exists(path):
        disk.unlink(path)
        disk.fsync_dir(directory)
    for file in _set_aside_files(disk, directory):
        disk.unlink(file)


def _set_aside_files(disk: Disk, directory: str) -> list[str]:
    subdirectories = [f"{directory}/{SET_ASIDE_DIRECTORY}/{name}" for name in STATE_FOLDERS]
    return [f"{subdirectory}/{file}" for subdirectory in subdirectories for file in list_if_exists(disk, subdirectory)]


def list_if_exists(disk: Disk, directory: str) -> list[str]:
    try:
        return disk.listdir(directory)
    except FileNotFoundError:
        return []
