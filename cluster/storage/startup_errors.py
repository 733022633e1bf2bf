"""The errors with which a node refuses to start from a corrupt data directory.

The journal holds the node's commitments to other members: its term, its vote and the entries that it has acknowledged.
No peer can restore these, so a node without them must not continue under its identity. Everything else is derived from
the log, and can be fetched from a peer (lost_state.py).
"""

from typing import Final

from lastgood_server.cluster.storage.lost_state import NO_STATE_GUIDE
from lastgood_server.node.checkpoint.recovery import JOURNAL_DIRECTORY
from lastgood_server.wal.checks import Corrupt

REJOIN_ADVICE: Final = (
    "Restore the file if you have an intact copy of its newest version. Otherwise, replace the member: run "
    "`lastgood members remove {node}`, move {folder} away, run `lastgood members add {node} …`, and start the node "
    "with an empty directory. It then copies all data from the other members."
)


class FolderDamaged(Exception):
    """Raised if a data directory is unusable and no peer can repair it. The message gives the cause and the remedy."""


def journal_damaged(node: str, directory: str, damage: Corrupt) -> FolderDamaged:
    return FolderDamaged(
        f"The journal is damaged: {damage}. It holds the votes that {node} gave and the entries that it acknowledged; "
        f"without all of them it could help to elect a leader that lacks acknowledged writes, so it does not start. "
        f"Nothing is lost as long as a majority of the members is intact. "
        f"{REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def journal_missing(node: str, directory: str) -> FolderDamaged:
    """Returns the error for a directory that has an identity, and must therefore once have had a journal."""
    return FolderDamaged(
        f"{directory}/{JOURNAL_DIRECTORY} has no segment, though {directory} has been in use as {node}: "
        f"the votes that {node} gave and the entries that it acknowledged are gone, so it does not start. "
        "Nothing is lost as long as a majority of the members is intact. "
        f"{REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def identity_damaged(node: str, directory: str, reason: str) -> FolderDamaged:
    """Returns the error for a journal that cannot be attributed to a node."""
    return FolderDamaged(
        f"{reason}. This file identifies the node and incarnation that own the journal in {directory}. Without it, "
        f"{node} cannot safely vote or acknowledge entries, so it does not start. The file never changes, so any copy "
        f"of this directory's own `identity` is valid. {REJOIN_ADVICE.format(node=node, folder=directory)}"
    )


def only_copy_damaged(node: str, directory: str, damage: str) -> FolderDamaged:
    """Returns the error for a corrupt state in a single-node cluster, which has no peer to fetch a state from."""
    return FolderDamaged(
        f"The state of {node} is damaged: {damage}. There is no other member to fetch it from, and the journal no "
        f"longer has the entries before the checkpoint, so {node} does not start. Keep {directory}, because it may "
        f"hold the only copy of the data. `lastgood verify {directory}` lists all damage. To recover the data or "
        f"restore a backup, {NO_STATE_GUIDE}."
    )
