"""Erases the history that has exceeded its maximum age from both files of the archive.

`erase` is a generator with short steps, so that reads and writes can run between them on the archive's thread. store.py
explains the chains, heads and anchors of the samples file.

`exact_bytes_max` is the size up to which the changes file stores states. Only larger states need samples.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.node.archive.drafts import RunDraft, slice_draft
from lastgood_server.node.archive.inspection import fetch_rows, scan_keys
from lastgood_server.node.archive.records import AT_MS
from lastgood_server.node.archive.run import Run
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.archive.store import ANCHOR_CODE, ChainHead
from lastgood_server.node.archive.worker import Archive


def heads_losing_anchor(samples: SamplesDatabase, before_ms: int, exact_bytes_max: int) -> list[tuple[int, ChainHead]]:
    """Returns the uid and head of each ended chain whose anchor is about to be erased.

    The newer states of such a chain stay readable only if it gets another anchor first.
    """
    query = (
        "SELECT head.* FROM head JOIN space USING(uid) JOIN step ON step.uid = head.uid AND level = ? "
        "AND newer_lvc = anchor WHERE anchor < head.lvc AND step.until_ms < ? AND (head.lvc < space.lvc OR size <= ?)"
    )
    return [(uid, ChainHead(*row)) for uid, *row in samples.execute(query, (ANCHOR_CODE, before_ms, exact_bytes_max))]


def erase(archive: Archive, before_ms: int, exact_bytes_max: int) -> Iterator[None]:
    """Deletes all states that were replaced before `before_ms`, and the changes that replaced them."""
    # The second part finds the blocks whose rows were all discarded as corrupt.
    query = "SELECT block FROM run WHERE first_ms < ? UNION SELECT id FROM block WHERE until_ms < ?"
    # A second pass is needed, because concurrent writes may move runs to another block during the first.
    for _ in range(2):
        for (block_id,) in archive.changes.do(partial(fetch_rows, query=query, values=(before_ms,) * 2), []):
            archive.changes.do(partial(_erase_runs, block_id=block_id, before_ms=before_ms), None)
            yield None
    for uid in scan_keys(archive.samples, "space", "uid"):
        archive.run_on_samples(uid, partial(_erase_samples, uid, before_ms, exact_bytes_max), None)
        yield None
    for file in archive.files:
        file.do(Database.truncate_wal, None)


def _erase_runs(runs: ChangesDatabase, block_id: int, before_ms: int) -> None:
    """Rewrites a block without the changes that were made before `before_ms`."""
    if not runs.execute("SELECT 1 FROM block WHERE id = ?", (block_id,)).fetchone():
        return
    block = runs.verified_block(block_id)
    expired_runs: list[Run] = []
    retained_parts: list[RunDraft] = []
    for (uid, lvc), run_index in block.run_indexes.items():
        if (run := runs.run(uid, "lvc = ? AND block = ? AND first_ms < ?", lvc, block_id, before_ms)) is None:
            continue
        expired_runs.append(run)
        if run.has_individual_changes and run.last_ms >= before_ms:
            draft = RunDraft.read(run, block, run_index)
            expired_count = int((draft.records.metadata[:, AT_MS] >= before_ms).argmax())
            with suppress(CorruptDelta):
                retained_parts.append(slice_draft(draft, lvc + expired_count, run.last_lvc))
    runs.rewrite_blocks([block_id], without=expired_runs)
    runs.write(retained_parts, spared=False)
    runs.commit()


def _erase_samples(uid: int, before_ms: int, exact_bytes_max: int, samples: SamplesDatabase) -> None:
    head = samples.find_chain_head(uid, "lvc = (SELECT lvc FROM space WHERE uid = head.uid)")
    if head is not None and head.size <= exact_bytes_max and head.created_ms < before_ms:
        samples.purge([uid])  # the changes file has all states after that head
    else:
        samples.erase(uid, before_ms)
