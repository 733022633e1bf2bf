"""Lists the fuzz targets, one for each decoder. A target accepts any bytes, and any exception that it raises is a bug.

Many targets *seal* their input, which means that they add valid checksums. This lets the fuzzer reach the code behind
the checksums, which an attacker can compute too. A decoder may reject input only with the exceptions that its docstring
lists.
"""

from collections.abc import Callable
from typing import Final

from lastgood_server.chaos.fuzz import disks, links, rows, states, streams, texts

Target = Callable[[bytes], object]

TARGETS: Final[dict[str, Target]] = {
    # protocols between members
    "raft-frame-head": links.raft_frame_head,
    "raft-message": links.raft_message,
    "raft-message-sealed": links.raft_message_sealed,
    "raft-hello-sealed": links.raft_hello_sealed,
    "raft-link": links.raft_link,
    "transfer-header": links.transfer_header,
    "transfer-control": links.transfer_control,
    "transfer-columns": links.transfer_columns,
    "transfer-leaves": links.transfer_leaves,
    "transfer-manifest-sealed": links.transfer_manifest_sealed,
    "transfer-state": links.transfer_state,
    "transfer-packed": links.transfer_packed,
    # the log and the state machine
    "command": states.command,
    "command-applied": states.command_applied,
    # a node's disk
    "journal-segment": disks.journal_segment,
    "journal-segment-sealed": disks.journal_segment_sealed,
    "undo-record": rows.undo_record,
    "checkpoint-row": rows.checkpoint_row,
    "checkpoint-leaf": rows.checkpoint_leaf,
    "checkpoint-packed": rows.checkpoint_packed,
    "progress-file": disks.progress_file,
    "identity": disks.identity,
    # files, pipes and buckets
    "snapshot-stream": streams.snapshot_stream,
    "snapshot-stream-sealed": streams.snapshot_stream_sealed,
    "digest-rows": streams.digest_rows,
    "backup-table": streams.backup_table,
    "backup-document": streams.backup_document,
    "resume-token": streams.resume_token,
    # input from clients and operators
    "http-arguments": texts.http_arguments,
    "http-headers": texts.http_headers,
    "stream-message": texts.stream_message,
    "config": texts.config,
    "cluster-file": texts.cluster_file,
}
