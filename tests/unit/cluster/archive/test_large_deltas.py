"""Copying, merging, rebuilding and verifying a delta that barely fits into memory holds it at most twice."""

import gc
import random
import sqlite3
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, call

import pytest

from lastgood_server.cluster.archive import messages
from lastgood_server.node.archive import deltas, lookup, sample_copy
from lastgood_server.node.archive.deltas import SamplePair, StateRef
from lastgood_server.node.archive.gaps import Gap
from lastgood_server.node.archive.offline import verify_archive
from lastgood_server.node.archive.rebuild import Rebuild
from lastgood_server.node.archive.retention_tiers import MINUTE_MS
from lastgood_server.node.archive.run_copy import HistoryRejected
from lastgood_server.node.archive.sample_copy import SampleOffer
from lastgood_server.node.archive.sampling import DiskBudget, SamplesDatabase
from lastgood_server.node.archive.store import VersionInterval
from lastgood_server.node.archive.worker import SAMPLES_FILE
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from lastgood_server.node.reads import at_time
from lastgood_server.wal.disk import RealDisk
from tests.unit.node.rig import Rig

MIB = 1 << 20
DELTA_BYTES = 12 * MIB  # of pages; their encoding is a quarter larger
START_MS = 1_000 * MINUTE_MS
# Two copies of the pages, the positions of their words, and a few buffers of a fixed size.
TWICE = 3.0


@pytest.fixture(autouse=True)
def deltas_barely_fit(monkeypatch):
    monkeypatch.setattr(deltas, "PAGES_MAX", DELTA_BYTES // 4096)


@pytest.fixture(scope="module")
def rig(tmp_path_factory) -> Rig:
    return Rig(
        disk=RealDisk(), folder=str(tmp_path_factory.mktemp("node")), address_bytes=1 << 30, extent_bytes=16 * MIB
    )


@pytest.fixture(scope="module")
def states(rig) -> list[StateRef]:
    """Four states, a second apart, in each of which all pages differ."""
    rng = random.Random(1)
    rig.apply(CreateSpaceOp("world", policy={"undo_bytes": 0}))
    registry = rig.machine.registry
    states = []
    for second in range(4):
        rig.apply(Tx("world", [(0, rng.randbytes(DELTA_BYTES))]))
        states.append(at_time.current_state_ref(registry, registry.by_name["world"], START_MS + 1_000 * second))
    return states


@contextmanager
def samples_in(directory: Path, states: list[StateRef]) -> Iterator[SamplesDatabase]:
    """Opens a samples file with one chain of these states, and no anchor."""
    directory.mkdir(exist_ok=True)
    with closing(SamplesDatabase(sqlite3.connect(directory / SAMPLES_FILE))) as samples:
        samples.budget = DiskBudget(1 << 40, 1 << 40)
        samples.uids_awaiting_anchor.add(states[0].uid)
        samples.record(
            [SamplePair(newer, older, newer.at_ms) for older, newer in zip([None, *states], states, strict=False)]
        )
        yield samples


@contextmanager
def allocating_at_most(multiple: float) -> Iterator[None]:
    gc.disable()  # memory must not wait for the collection of cycles
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert peak_bytes / DELTA_BYTES <= multiple


def rebuild(rig: Rig, samples: SamplesDatabase, base: StateRef, lvc: int) -> StateRef:
    steps = Rebuild(base, lvc, from_anchor=False)
    while steps.checksum is None:
        *_, pinned = at_time.pin_older_state(rig.machine.registry, steps.step(samples))
        steps.base = steps.base._replace(leaves=pinned.leaves)
    return steps.base


def gap_before(state: StateRef) -> Gap:
    return Gap(state.uid, 0, state.lvc, 0, state.at_ms)


def test_lookups_and_verification_do_not_load_the_differences(tmp_path, states):
    older, newer = states[:2]
    with samples_in(tmp_path, [older, newer]) as samples, allocating_at_most(0.4):
        assert lookup.samples_around_version(samples, newer.uid, newer.lvc)[0].lvc == older.lvc
        assert lookup.samples_around_time(samples, newer.uid, older.at_ms)[0].lvc == older.lvc
        assert sample_copy.offer_for(samples, gap_before(newer), 0, with_rows=False).can_supply_rows
    with allocating_at_most(0.4):
        assert verify_archive(tmp_path)[1] == []


def test_bridge_is_held_at_most_twice(tmp_path, rig, states):
    older, newer = states[:2]
    offer = SampleOffer(VersionInterval(older.lvc, older.at_ms, newer.at_ms), 0, False, [])
    with samples_in(tmp_path, [newer]) as samples:
        with allocating_at_most(TWICE):
            assert sample_copy.add_bridge(samples, newer, older, offer)
        assert rebuild(rig, samples, newer, older.lvc).checksum() == older.checksum()


def response_with_rows(directory: Path, older: StateRef, newer: StateRef) -> tuple[messages.GetSamples, bytes]:
    query = messages.GetSamples(0, [gap_before(newer)], 0, True)
    with samples_in(directory, [older, newer]) as source:
        return query, messages.encode([(sample_copy.offer_for(source, *query.gaps, 0, with_rows=True), True)])


def test_received_row_is_not_copied_and_is_freed_while_sqlite_holds_it(tmp_path, rig, states):
    older, newer = states[:2]
    query, response = response_with_rows(tmp_path / "source", older, newer)
    held_bytes = []
    with samples_in(tmp_path, [newer]) as samples:
        samples._sql.create_function("measure", 0, lambda: held_bytes.append(tracemalloc.get_traced_memory()[0]))
        samples.execute("CREATE TEMP TRIGGER measuring AFTER INSERT ON step BEGIN SELECT measure(); END")
        with allocating_at_most(1.4):
            ((offer, _),) = messages.decode(query, response)
            sample_copy.add_rows(samples, *query.gaps, offer)
        assert max(held_bytes) < MIB
        assert rebuild(rig, samples, newer, older.lvc).checksum() == older.checksum()


def test_merging_and_rebuilding_hold_one_delta_at_a_time(tmp_path, rig, states):
    oldest, *_, newest = states
    with samples_in(tmp_path, states) as samples:
        with allocating_at_most(TWICE):
            assert rebuild(rig, samples, newest, oldest.lvc).checksum() == oldest.checksum()
            samples.roll_up_and_expire(newest.uid, START_MS + MINUTE_MS)
        assert samples.execute("SELECT newer_lvc, lvc FROM step WHERE level = 1").fetchall() == [
            (newest.lvc, oldest.lvc)
        ]
        assert rebuild(rig, samples, newest, oldest.lvc).checksum() == oldest.checksum()


def test_merged_delta_does_not_exceed_the_limit_of_pages():
    def delta_of(lvc: int, pages: range) -> deltas.Delta:
        page_column = b"".join(page.to_bytes(8, "little") for page in pages)
        return deltas.Delta(lvc + 1, 0, lvc, 0, 0, 0, 0, deltas.NO_DIFFERENCES._replace(pages=page_column), 0)

    limit = deltas.PAGES_MAX
    page_ranges = [range(2 * limit), range(5), range(1, limit + 1), range(limit), range(10)]
    groups = deltas.groups_to_merge([delta_of(lvc, pages) for lvc, pages in enumerate(page_ranges)], 4096)
    assert [[delta.lvc for delta in group] for group in groups] == [[4, 3], [2], [1], [0]]


def test_differences_of_a_deleted_row_are_reported_as_missing(tmp_path, states):
    uid = states[0].uid
    with samples_in(tmp_path, states[:2]) as samples:
        delta = lookup.delta_from(samples, uid, states[1].lvc)
        samples.delete_deltas_between(uid, 0, states[1].lvc)
        with pytest.raises(LookupError):
            samples.load(uid, delta)
        samples.record([SamplePair(states[2], states[1], states[2].at_ms)])
        assert lookup.delta_from(samples, uid, states[2].lvc).differences.row_id == delta.differences.row_id
        with pytest.raises(LookupError):
            samples.load(uid, delta)


@pytest.mark.parametrize("damage", ["first byte", "header of the delta", "words", "checksum", "truncation"])
def test_corruption_of_a_large_row_is_detected(tmp_path, states, damage):
    older, newer = states[:2]
    query, response = response_with_rows(tmp_path, older, newer)
    ((offer, _),) = messages.decode(query, response)
    ((intact_body, checksums),) = offer.rows
    body = bytearray(intact_body)
    if damage == "truncation":
        del body[-MIB:]
    else:
        body[{"first byte": 0, "header of the delta": 30, "words": 5 * MIB, "checksum": -1}[damage]] ^= 0x40
    with samples_in(tmp_path / "receiver", [newer]) as receiver, pytest.raises(HistoryRejected):
        sample_copy.add_rows(receiver, *query.gaps, offer._replace(rows=[(memoryview(body), checksums)]))
    with closing(sqlite3.connect(tmp_path / SAMPLES_FILE)) as connection, connection:
        connection.execute("UPDATE step SET body = ?", (body,))
    (corruption,) = verify_archive(tmp_path)[1]
    assert "a corrupt sample" in str(corruption)


def test_copied_delta_is_stored_only_once_until_its_minute_has_ended(tmp_path, states):
    older, newer = states[:2]
    offer = SampleOffer(VersionInterval(older.lvc, older.at_ms, newer.at_ms), 0, False, [])
    with samples_in(tmp_path, [newer]) as samples:
        sample_copy.add_bridge(samples, newer, older, offer)
        sample_copy.finish_unsampled_range(samples, gap_before(older), is_filled=True)
        assert samples.execute("SELECT level FROM step").fetchall() == [(0,)]
        samples.roll_up_and_expire(newer.uid, START_MS + MINUTE_MS)
        assert samples.execute("SELECT level FROM step ORDER BY level").fetchall() == [(0,), (1,)]


async def test_sample_that_was_just_downloaded_is_not_rebuilt(cluster_of, small_samples, monkeypatch):
    monkeypatch.setattr(deltas, "PAGES_MAX", 2)  # The deltas are stored in pieces, so each sample must be downloaded.
    members = cluster_of({"world": 40_000}, count=2)
    for _ in range(5):
        await members.wait(2)
        members.change(Tx("world", [(0, members.rng.randbytes(40_000))]))
    await members.wait(2)
    replaced = members.all[1]
    await replaced.replace()
    rebuild_sample = AsyncMock(wraps=replaced.archivist.rebuild_sample)
    monkeypatch.setattr(replaced.archivist, "rebuild_sample", rebuild_sample)
    assert await members.fill() == ["complete"] * 2
    uid = replaced.rig.machine.space("world").uid
    assert next(lookup.reachable_chains(replaced.archive.samples.opened, uid)).start <= 1
    assert rebuild_sample.await_args_list == [call(uid, 6)]
