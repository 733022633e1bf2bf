"""Replaces this node's state if it is damaged or differs from the others'. The journal stays.

The node logs it and stops answering at once. It marks the folder, so that a restart does not use the old state. It lets
others lead, copies a peer's state, and applies its own journal to that. Only consensus knows whether the state is
invalid: see `Replica.state_invalid`.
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
    """Loss and replacement of this node's state. Loop thread only. `kind` and `reason` tell why the state was last
    invalid. `submit` runs a task in a worker thread."""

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
        """`at_start`: why the state in the folder is not used. In that case the folder has the file `void`, and the old
        files are in `damaged`."""
        self._replica, self._metrics = replica, metrics
        self._disk, self._folder, self._submit = disk, folder, submit
        self._marking = threading.Lock()  # the clean-up after an earlier loss must not remove the mark of a newer one
        self._losses = 0
        self.kind, self.reason = DAMAGED, at_start or ""
        self.on_lost: Callable[[], None] = lambda: None
        self.on_fetched: Callable[[], None] = lambda: None
        replica.on_state_fetched = self._fetched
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
            with self._marking:
                self._losses += 1
                mark_invalid(self._disk, self._folder, reason)
        except OSError as error:  # a full disk; without the mark, only a restart right now would use the old state
            log.error("state.not_marked", error=error)
        self.on_lost()
        self._replica.copy_state_again()

    def _fetched(self) -> None:
        log.info("state.fetched", kind=self.kind, applied=self._replica.applied_index)
        self._metrics.add("states_fetched")
        self._clean_up()
        self.on_fetched()

    def _clean_up(self) -> None:
        losses = self._losses

        def clean() -> None:
            with self._marking:
                if losses != self._losses:
                    return
                try:
                    state_is_whole(self._disk, self._folder)
                except OSError as error:
                    log.error("state.mark_stays", error=error)

        self._submit(clean)


# ------------------------------------------------------------------
# Damaged data folders at start: decides what is repaired from peers and what is refused, and explains it.
#
# The journal has the node's promises to others (term, vote, acknowledged entries). No peer can restore these, so a node
# without it must not continue under its identity. Everything else follows from the log, so it can be copied.

ASIDE_FOLDER: Final = "damaged"
VOID_FILE: Final = "void"
STATE_FOLDERS: Final = (CHECKPOINT_FOLDER, HEAP_FOLDER, UNDO_FOLDER, "transfer")
REJOIN: Final = (
    "Put the undamaged file back if there is one (only the newest copy will do), or let the member join anew: "
    "`lastgood members remove {node}`, move {folder} away, `lastgood members add {node} …`, and start it with an empty "
    "directory: it fetches everything from the others."
)


class FolderDamaged(Exception):
    """Raised for a folder that can't be used and that no peer can repair. The text names the place, the loss and the
    remedy."""


def journal_damaged(node: str, folder: str, damage: Corrupt) -> FolderDamaged:
    return FolderDamaged(
        f"The journal is damaged: {damage}. It holds the votes that {node} gave and the entries that it acknowledged; "
        f"without all of them it could help to elect a leader that lacks acknowledged writes, so it does not start. "
        f"Nothing is lost as long as a majority of the members is whole. {REJOIN.format(node=node, folder=folder)}"
    )


def journal_missing(node: str, folder: str) -> FolderDamaged:
    """Makes the error for a folder with an identity but without a journal, which it must once have had."""
    return FolderDamaged(
        f"{folder}/{JOURNAL_FOLDER} has no segment, though {folder} has been in use as {node}: the votes that {node} "
        "gave and the entries that it acknowledged are gone, so it does not start. Nothing is lost as long as a "
        f"majority of the members is whole. {REJOIN.format(node=node, folder=folder)}"
    )


def identity_damaged(node: str, folder: str, why: str) -> FolderDamaged:
    """Makes the error for a journal whose owner is unknown."""
    return FolderDamaged(
        f"{why}. It says to which node and incarnation the journal in {folder} belongs; with it the right to vote and "
        f"to acknowledge is lost, so {node} does not start. The file never changes: any copy of this directory's own "
        f"`identity` will do. {REJOIN.format(node=node, folder=folder)}"
    )


def only_copy(node: str, folder: str, damage: str) -> FolderDamaged:
    """Makes the error for a cluster of one node, which has no peer to copy a state from."""
    return FolderDamaged(
        f"The state of {node} is damaged: {damage}. There is no other member to fetch it from, and the journal gave up "
        f"what the checkpoint covered, so it is lost and {node} does not start. `lastgood verify {folder}` names all "
        "that is damaged; put a copy of the directory back, or start with an empty one and import what was exported."
    )


# ---------------------------------------------------------------- an invalid state


def mark_invalid(disk: Disk, folder: str, reason: str) -> None:
    """Records durably that the next start must not use the state in this folder. The journal stays valid."""
    install_file(disk, f"{folder}/{VOID_FILE}", msgspec.json.encode({"reason": reason}) + b"\n")


def invalid_reason(disk: Disk, folder: str) -> str | None:
    """Reason why the state in this folder is invalid; None if it is valid. The file counts whatever its content."""
    path = f"{folder}/{VOID_FILE}"
    if not disk.exists(path):
        return None
    file = disk.open(path)
    try:
        return str(msgspec.json.decode(file.pread(file.size(), 0), type=dict[str, str])["reason"])
    except (msgspec.MsgspecError, KeyError):
        return "it was marked as void"
    finally:
        file.close()


def set_aside(disk: Disk, folder: str) -> None:
    """Moves everything but the journal out of the way. Files that an earlier attempt set aside stay as evidence."""
    keep = not _files_aside(disk, folder)
    for name in STATE_FOLDERS:
        place = f"{folder}/{name}"
        for file in names_in(disk, place):
            if keep:
                disk.makedirs(f"{folder}/{ASIDE_FOLDER}/{name}")
                disk.rename(f"{place}/{file}", f"{folder}/{ASIDE_FOLDER}/{name}/{file}")
            else:
                disk.unlink(f"{place}/{file}")
        if disk.exists(place):
            disk.fsync_dir(place)


def state_is_whole(disk: Disk, folder: str) -> None:
    """Removes the mark and the files that were set aside, after a copied state is durable and in place. Slow for large
    files."""
    path = f"{folder}/{VOID_FILE}"
    if disk.exists(path):
        disk.unlink(path)
        disk.fsync_dir(folder)
    for file in _files_aside(disk, folder):
        disk.unlink(file)


def _files_aside(disk: Disk, folder: str) -> list[str]:
    places = [f"{folder}/{ASIDE_FOLDER}/{name}" for name in STATE_FOLDERS]
    return [f"{place}/{file}" for place in places for file in names_in(disk, place)]


def names_in(disk: Disk, place: str) -> list[str]:
    try:
        return disk.listdir(place)
    except FileNotFoundError:
        return []
