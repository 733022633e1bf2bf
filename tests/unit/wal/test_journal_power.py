"""Records that were reported as durable survive a power failure after any disk operation."""

from contextlib import suppress
from random import Random

import pytest

from lastgood_server.chaos.sim.disk import PowerCut, SimDisk
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.group_sync import SyncBatch
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.unit.wal.twin import SMALL, Twin, differences, random_step


class Story:
    """Random steps on a journal, with the twin's state after each; `durable` is the number of the last synced state."""

    def __init__(self, seed: int, disk: SimDisk, states: list[Twin]) -> None:
        self.rng = Random(seed)
        self.disk = disk
        self.states = states
        self.durable = len(states) - 1
        self.opened = False

    def run(self, steps: int) -> None:
        journal = RaftJournal.open(self.disk, "/j", SMALL)
        self.opened = True
        for _ in range(steps):
            self.step(journal)
            if self.rng.random() < 0.4:
                journal.sync_now()
                self.durable = len(self.states) - 1
        journal.close()
        self.durable = len(self.states) - 1

    def step(self, journal: RaftJournal) -> None:
        twin = self.states[-1].copy()
        journal.set_committed(min(twin.committed, journal.last_index))
        random_step(self.rng, twin, journal, 1500)
        self.states.append(twin)


def recover(disk: SimDisk, story: Story) -> Twin:
    """Opens after a cut; the state must be one of those since the last that was known durable."""
    journal = RaftJournal.open(disk, "/j", SMALL)
    candidates = story.states[story.durable :]
    found = [differences(state, journal) for state in candidates]
    assert None in found, found
    state = candidates[found.index(None)].copy()
    state.committed = max(journal.committed, state.base)
    journal.sync_now()
    return state


@pytest.mark.parametrize("seed", range(6))
def test_durable_records_survive_power_failure_at_every_operation(seed):
    total = SimDisk(seed)
    Story(seed, total, [Twin()]).run(45)
    assert total.effects > 60
    for cut_at in range(total.effects):
        disk = SimDisk(seed * 1000 + cut_at)
        story = Story(seed, disk, [Twin()])
        disk.cut_after = cut_at
        with pytest.raises(PowerCut):
            story.run(45)
        disk.restart()
        recover(disk, story)


@pytest.mark.parametrize("seed", range(40))
def test_durable_records_survive_repeated_power_failures(seed):
    """Ten lives of one disk, each cut somewhere, also during recovery itself."""
    disk = SimDisk(seed)
    rng = Random(seed)
    states = [Twin()]
    for _ in range(10):
        story = Story(rng.randint(0, 1 << 30), disk, states)
        story.durable = 0
        disk.cut_after = disk.effects + rng.randint(0, 60)
        try:
            story.run(30)
        except PowerCut:
            pass
        if not story.opened:
            story.durable = 0
        disk.power_cut()
        disk.restart(keep=rng.choice([0.0, 0.5, 0.9]), torn=rng.random())
        while True:
            disk.cut_after = disk.effects + rng.randint(0, 12) if rng.random() < 0.5 else None
            try:
                states = [recover(disk, story)]
                break
            except PowerCut:
                disk.restart()
        disk.cut_after = None


def test_power_failure_check_detects_missing_sync():
    """The canary: with fdatasync doing nothing, the same test must fail."""
    lost = 0
    for seed in range(5):
        disk = SimDisk(seed)
        story = Story(seed, disk, [Twin()])
        journal = RaftJournal.open(disk, "/j", SMALL)
        journal._group_sync._write_and_sync = lambda writes: [  # type: ignore[method-assign]
            write.segment.file.pwrite(b"".join(write.buffers), write.offset) for write in writes if write.segment.file
        ]
        for _ in range(10):
            story.step(journal)
            journal.sync_now()
            story.durable = len(story.states) - 1
        disk.power_cut()
        disk.restart(keep=0.3)
        try:
            recover(disk, story)
        except AssertionError, Corrupt:
            lost += 1
    assert lost >= 4


@pytest.mark.parametrize("cut_at", range(60))
def test_recovery_syncs_segment_rename_of_killed_process(cut_at):
    """Killed between a segment's rename and the sync of it; the next process promised entries in that segment."""
    disk = SimDisk(cut_at)
    journal = RaftJournal.open(disk, "/j", SMALL)
    disk.cut_after = disk.effects + cut_at
    with pytest.raises(PowerCut):
        for index in range(1, 1_000):
            journal.append(bytes(900), index, 1)
            journal.sync_now()
    disk.kill()
    journal = RaftJournal.open(disk, "/j", SMALL)
    last = journal.last_index + 1
    journal.append(b"promised", last, 1)
    journal.sync_now()
    disk.power_cut()
    disk.restart(keep=0)
    assert RaftJournal.open(disk, "/j", SMALL).last_index == last


def given_up(disk: SimDisk, damaged_at: int) -> tuple[RaftJournal, SyncBatch]:
    """A journal with 20 entries whose second segment rots; the record that gives it up is not written yet."""
    journal = RaftJournal.open(disk, "/j", JournalConfig(bytes_max=1 << 16, segment_bytes=8_192))
    for index in range(1, 21):
        journal.append(bytes(900), index, 1)
        journal.sync_now()
    journal.compact_to(18)
    journal.sync_now()
    rotten = journal.segments[1]
    disk.flip(rotten.path, damaged_at)
    assert journal.drop_through(rotten.segment_id)
    mark = journal.flush()
    assert mark is not None and mark.writes[-1].buffers
    return journal, mark


@pytest.mark.parametrize("damaged_at", [10, 6_000], ids=["header", "entry"])
def test_dropped_corrupt_segment_does_not_prevent_recovery(damaged_at):
    """The record was durable, its file still there: the node did not start any more."""
    cut_at, whole = 0, False
    while not whole:
        disk = SimDisk(cut_at)
        journal, mark = given_up(disk, damaged_at)
        disk.cut_after = disk.effects + 2 + cut_at  # the record is written and synced
        try:
            journal.sync(mark)
            whole = True
        except PowerCut:
            disk.restart()
            again = RaftJournal.open(disk, "/j", journal.config)
            assert (again.last_index, again.base) == (20, 18)
        cut_at += 1
    assert cut_at > 3


@pytest.mark.parametrize("cut_at", range(12))
def test_segment_is_removed_only_after_compaction_record_is_durable(cut_at):
    """The process was killed before it had synced it. The next one dropped the segments first, and the power went."""
    disk = SimDisk(cut_at)
    journal, mark = given_up(disk, damaged_at=10)
    disk.cut_after = disk.effects + 1  # the record is written
    with pytest.raises(PowerCut):
        journal.sync(mark)
    disk.kill()

    def segments() -> list[str]:
        return [name for name in disk.listdir("/j") if name.endswith(".seg")]

    there = segments()
    disk.cut_after = disk.effects + cut_at
    with suppress(PowerCut):
        RaftJournal.open(disk, "/j", journal.config)
    disk.power_cut()
    disk.restart(keep=0)
    assert segments() == there or RaftJournal.open(disk, "/j", journal.config).last_index == 20
