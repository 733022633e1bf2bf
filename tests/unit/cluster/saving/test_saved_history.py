"""The archive of a save gets all the history that its source can read, from the undo log as well as the archive."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from lastgood_server.cluster.archive import recorder
from lastgood_server.cluster.archive.peers import PeerHistory
from lastgood_server.cluster.saving.history import HistoryCopy
from lastgood_server.cluster.system import real_system
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.node.archive import records, run_lookup
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.worker import CHANGES_FILE
from lastgood_server.node.log.commands import SetPolicyOp, Tx
from tests.unit.cluster.archive.archiving import digest
from tests.unit.cluster.archive.members import Members
from tests.unit.node.rig import Rig

MIB = 1 << 20
ROOMS = {f"room-{number}": 20_000 for number in range(24)}


@pytest.fixture
async def members(tmp_path, monkeypatch):
    """The first member is the source. The second only lends its connection to the save."""
    monkeypatch.setattr(recorder, "EARLY_PERIOD_BURST", 10_000)
    with closing(Members(tmp_path, ROOMS, count=2, undo_bytes=MIB)) as members:
        members.all[0].archivist._bytes_max = 4 * MIB
        members.all[1].is_up = False
        yield members


async def play(members: Members, turns: int) -> None:
    for _ in range(turns):
        for name, size in ROOMS.items():
            members.change(Tx(name, [(0, members.rng.randbytes(size))]))
        await members.wait(30)


async def save(members: Members, directory, *, is_resumed: bool = False, pause_s: int = 0) -> None:
    """A run that `is_resumed` finds the state of a killed run. The clock advances by `pause_s` on each read."""
    source, lender = members.all
    rig = Rig(level=1)
    pauses_s = count(0, pause_s)
    system = replace(real_system(), wall_ms=lambda: members.wall_ms, now=lambda: source.now() + next(pauses_s))
    peers = PeerHistory(lender, lambda: members)

    def receive_state() -> None:
        for raw in source.rig.raws[rig.index :]:
            rig.apply_raw(raw)

    directory.mkdir()
    if is_resumed:
        receive_state()
    history = HistoryCopy(
        directory=str(directory),
        limits=source.archivist.configured_limits,
        members=SimpleNamespace(
            members=[source.id], query=peers.query, storing_copy=peers.storing_copy, copied_bytes=0, now=system.now,
            installing=False, state_invalid=False, connected_peer_ids=(),
        ),
        rate_limiter=TokenBucket(0, system.now),
        storage=SimpleNamespace(machine=rig.machine, stored=SimpleNamespace(undo=rig.undo)),
        system=system,
    )  # fmt: skip
    with closing(history):
        receive_state()
        await history.run()


def versions_missing_in(members: Members, runs: ChangesDatabase) -> list[tuple[str, int]]:
    spaces = members.all[0].rig.machine.registry.spaces

    def is_stored(name: str, lvc: int) -> bool:
        stored_state = run_lookup.stored_state(runs, spaces.uid_of(name), lvc)
        return stored_state is not None and digest(stored_state[1]) == members.versions[name][lvc].digest

    return [(name, lvc) for name in ROOMS for lvc in range(1, len(members.versions[name])) if not is_stored(name, lvc)]


def missing_versions(members: Members, directory) -> list[tuple[str, int]]:
    with closing(ChangesDatabase(sqlite3.connect(directory / CHANGES_FILE))) as runs:
        return versions_missing_in(members, runs)


@pytest.mark.parametrize("is_resumed", [False, True], ids=["first run", "after a kill"])
async def test_changes_that_only_the_undo_log_of_the_source_has_are_not_thinned(members, tmp_path, is_resumed):
    await play(members, 12)
    source = members.all[0]
    await source.archivist.recorder.end_period()
    thinned_versions = versions_missing_in(members, source.archive.changes.opened)
    assert thinned_versions
    for name, lvc in thinned_versions:
        assert digest(await source.version(name, lvc)) == members.versions[name][lvc].digest
    await save(members, tmp_path / "save", is_resumed=is_resumed)
    assert missing_versions(members, tmp_path / "save") == []


async def test_run_does_not_thin_what_it_has_added(members, tmp_path):
    """Each small change is archived with the state of its space, which is far larger than its undo record."""
    for name in ROOMS:
        members.change(Tx(name, [(0, members.rng.randbytes(200_000))]))
        members.change(Tx(name, [(0, b"small")]))
    members.apply(*(SetPolicyOp(name, {"undo_bytes": 1}) for name in ROOMS))
    await save(members, tmp_path / "save")
    assert (tmp_path / "save" / CHANGES_FILE).stat().st_size > 4 * MIB
    assert missing_versions(members, tmp_path / "save") == []


async def test_undo_log_is_archived_in_passes_of_limited_memory(members, tmp_path, monkeypatch):
    await play(members, 6)
    monkeypatch.setattr(recorder, "PASS_BYTES_MIN", MIB)
    collected_bytes = []
    records_between = records.RecordCollector.records_between

    def measure(collector, first_uid, last_uid):
        collected_bytes.append(collector._nbytes)
        return records_between(collector, first_uid, last_uid)

    await members.all[0].archivist.recorder.end_period()
    monkeypatch.setattr(records.RecordCollector, "records_between", measure)
    await save(members, tmp_path / "save")
    assert 0 < max(collected_bytes) <= MIB
    assert missing_versions(members, tmp_path / "save") == []


async def test_single_space_may_exceed_the_memory_of_a_pass(members, tmp_path, monkeypatch):
    monkeypatch.setattr(recorder, "PASS_BYTES_MIN", 30_000)
    await play(members, 3)
    source = members.all[0]
    await source.archivist.recorder.end_period()
    source.archive.changes.opened.execute("DELETE FROM run")  # so that nothing can be fetched
    await save(members, tmp_path / "save")
    assert missing_versions(members, tmp_path / "save") == []


async def test_save_continues_after_its_process_was_stopped_for_an_hour(members, tmp_path):
    await play(members, 1)
    await save(members, tmp_path / "save", pause_s=3_600)
    assert missing_versions(members, tmp_path / "save") == []
