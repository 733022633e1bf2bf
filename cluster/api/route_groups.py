"""Groups the operations by subject, everyday ones first, for the OpenAPI document and docs/http-routes.md.

The OpenAPI document uses only the order. Tags would rename the modules and classes of generated clients.
"""

from __future__ import annotations

from typing import Final

from lastgood.api import OPERATIONS
from lastgood.api.operation import Operation

_OPERATION_IDS_BY_TITLE: Final = {
    "States": "getState putState listStates postStates diffState logState",
    "Rollbacks and history": (
        "getChanges getChangedFields postRollback postRollbacks getRollbackProgress undoRepair listHistory "
        "listPrograms listVersions getMoment getReach"
    ),
    "Snapshots": (
        "createSnapshot listSnapshots createSnapshots listAllSnapshots getSnapshot deleteSnapshot getSnapshotState "
        "pinSnapshot unpinSnapshot"
    ),
    "Spaces": "listSpaces getSpace putSpace patchSpace deleteSpace listDeletedSpaces restoreSpace takeOver watchSpaces",
    "Monitoring": "getCluster getLivez getReadyz getVersion getMetrics getEvents listTransfers getToken getOpenapi",
    "Cluster administration": (
        "getLeader moveLeader addMember getMember updateMember removeMember safeToRestart postVerify getVerify "
        "skipEntry"
    ),
    "Bytes and pages": "getData putData postTx postJointTx getSnapshotData diffSnapshots getPages getWal postAdopt",
    "SQLite": "postSql",
    "Updates and releases": (
        "openUpdates listUpdates getUpdate listUpdateSpaces confirmUpdate abortUpdate extendUpdate holdUpdate "
        "openUpdate listSpaceUpdates getSpaceUpdate confirmSpaceUpdate abortSpaceUpdate holdSpaceUpdate getRoute"
    ),
    "Keys": "listKeys postKeys listKeyChanges postKeysRollback getKv putKv deleteKv putTxn",
    "Used by the SDK, the command line and the console": (
        "stream postSession getTime browseSpaces listSamples pauseWrites takeTurn readContents getDigests readPages "
        "tellTransfer deleteCopy"
    ),
}


def operations_by_title() -> dict[str, list[Operation]]:
    """Returns the operations of each group. A new operation must be added to a group above."""
    operations_by_id = {operation.id: operation for operation in OPERATIONS}
    return {
        title: [operations_by_id[operation_id] for operation_id in operation_ids.split()]
        for title, operation_ids in _OPERATION_IDS_BY_TITLE.items()
    }
