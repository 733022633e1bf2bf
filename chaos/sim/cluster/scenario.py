"""Defines the sizes, latencies and workload of a run. They are drawn from the seed, so that runs differ widely.

The package docstring defines the kinds of runs and the other terms of the simulation.
"""

import random
from dataclasses import dataclass, replace
from typing import Any, Final

from lastgood_server.node.log.limits import StateLimits

KIB: Final = 1024
MIB: Final = 1024 * KIB
PAGES_PER_WRITE_MAX: Final = 6  # A small write may copy the pages of its registers, and those that a resize truncates.
LARGE_WRITE_BYTES: Final = 256 * KIB  # exceeds what the largest write needs in the heap, undo log and journal

UPGRADE_PROBABILITY: Final = 0.15  # the probability that a run includes a rolling upgrade
MEMBER_CHANGE_PROBABILITY: Final = 0.35
FOUNDER_COUNTS: Final = (1, 3, 2, 1, 3, 5, 1, 3, 4)  # the initial cluster sizes of membership runs, indexed by seed
MEMBERSHIP_RUN_WRITES_MIN: Final = 200
LONG_ELECTION_PROBABILITY: Final = 0.02  # low, because such a run costs as much as several others
LONG_ELECTION_TIMEOUTS: Final[dict[str, Any]] = {
    "election_ms_min": 4_000,
    "election_ms_max": 5_000,
    "trials": ("paused_leader",),
}
# With KEEPS_LOG, a new member replays the entire log, including all old configurations. With COMPACTS_LOG, it needs a
# snapshot transfer.
KEEPS_LOG: Final[dict[str, Any]] = {
    "journal_bytes_max": 2 * MIB, "checkpoint_bytes": MIB, "checkpoint_interval_ms": 60_000,
}  # fmt: skip
COMPACTS_LOG: Final[dict[str, Any]] = {
    "journal_bytes_max": 32 * KIB, "segment_bytes": 8 * KIB, "checkpoint_bytes": 2 * KIB, "padding_bytes": 512,
}  # fmt: skip
# Keeps the log short, so that new members catch up quickly and a run has time for several membership changes.
FEW_WRITES: Final[dict[str, Any]] = {"client_count": 2, "think_s": 0.1, "writes_min": 0}
# A run draws the weight of each kind of client action from these choices. Zero disables the action.
UPDATE_AND_KEY_WEIGHTS: Final = (0.0, 0.0, 0.0, 3.0, 12.0)
BULK_WEIGHTS: Final = (0.0, 0.0, 3.0, 8.0)
PLANNED_ROLLBACK_WEIGHTS: Final = (0.0, 0.0, 8.0, 25.0)
ARCHIVE_NODE_COUNTS: Final = (3, 1)  # the cluster sizes of archive runs, indexed by seed
AMPLE_ARCHIVE_BYTES: Final = 8 * MIB  # No run fills an archive of this size.
FULL_ARCHIVE: Final[dict[str, Any]] = {"archive_bytes": 192 * KIB, "save_bytes": 3_000, "turnover": 18.0}
MEDIUM_BYTES: Final = 6_000  # The archive only samples larger states. This replaces the product's limit of 384 KiB.
SHORT_SPAN_MS: Final = 20_000
MEDIUM_SPAN_MS: Final = 1_800_000  # 30 minutes
LONG_SPAN_MS: Final = 40 * 86_400_000  # 40 days
SPANS_MS: Final = (SHORT_SPAN_MS, MEDIUM_SPAN_MS, LONG_SPAN_MS)  # the choices for `Scenario.span_ms`


@dataclass(frozen=True)
class Scenario:
    """The parameters of one run. All times are virtual."""

    node_count: int = 3
    plant: str | None = None  # name of a planted bug
    load_s: float = 5.0  # the duration of the load and the faults
    settle_s: float = 25.0  # the time within which all nodes must agree afterwards
    # ---- node settings
    journal_bytes_max: int = 32 * KIB
    segment_bytes: int = 8 * KIB
    undo_segment_bytes: int = 16 * KIB
    undo_bytes_total: int = 256 * KIB
    undo_records_max: int = 200
    events_max: int = 60
    authors_max: int = 100_000
    recent_fences_max: int = 64
    key_ttl_ms: int = 20_000
    stage_ttl_ms: int = 5_000
    session_window: int = 64
    chain_max: int = 8
    update_spaces_max: int = 1_024  # An operation on more spaces than this is applied lazily, as a bulk operation.
    checkpoint_bytes: int = 6 * KIB
    checkpoint_interval_ms: int = 700
    heap_step_bytes: int = 32 * KIB
    spaces_ahead: int = 64  # the number of spaces that are captured per tick in preparation for a checkpoint
    objects_max: int = 1_000  # the number of idle spaces that stay in memory as objects rather than as rows
    transfer_frame_bytes: int = 8 * KIB
    disk_bytes: int = 32 << 20
    archive_bytes: int = 0  # A nonzero size selects the workload of `rooms.py`.
    batch_bytes_max: int = 8 * KIB
    batch_operations_max: int = 32
    batches_in_flight_max: int = 2
    message_bytes: int = MIB  # limits the entries in one append message
    window_bytes: int = 4 * MIB  # limits the entries that a follower has not acknowledged yet
    request_timeout_ms: int = 3_000
    heartbeat_ms: int = 50
    election_ms_min: int = 400
    election_ms_max: int = 800
    # ---- latencies
    sync_s: tuple[float, ...] = (0.0005, 0.002, 0.002, 0.03)  # the possible durations of an fdatasync
    hop_s: tuple[float, float] = (0.0005, 0.003)  # the range of the one-way network latency
    work_s: tuple[float, float] = (0.0001, 0.004)  # the range of the delay until a worker thread starts
    timer_s: float = 0.0  # the resolution of timers, or 0 for exact timers
    clock_drift: float = 0.02
    look_ms: float = 0.01  # the cost of reading the clock; a high cost splits long jobs into several steps
    # ---- workload and faults
    space_count: int = 3
    client_count: int = 4
    padding_bytes: int = 0  # added to every write, so that fewer writes fill the journal
    save_bytes: int = 600  # the size of a large save of a room
    turnover: float = 3.0  # the weight of replacing a room; the other weights in `rooms.py` total about 80
    span_ms: int = 0  # how far the wall clock jumps forward during the load, in total
    think_s: float = 0.05  # the mean pause between a client's requests
    patience_s: tuple[float, ...] = (0.6, 1.2, 2.5)  # the possible request timeouts of a client
    updates: float = 0.0  # the weight of updates among client actions; the ordinary weights total about 100
    many: float = 0.0  # the weight of snapshots and rollbacks of many spaces, and of restoring deleted spaces
    planned: float = 0.0  # the weight of rollbacks to a time, and of selected spaces or fields
    deadlines: float = 0.0  # the weight of setting deadlines and restoring expired spaces; wall clocks are then correct
    locks: float = 0.0  # the weight of holding a lock for a few writes
    keys: float = 0.0  # the weight of key-value requests
    operator: float = MEMBER_CHANGE_PROBABILITY  # the probability that the membership changes during the run
    plans: dict[str, float] | None = None  # replaces the usual weights of the operator's plans (`members.py`)
    between_plans_s: tuple[float, float] = (0.2, 1.5)
    trades: bool = False  # selects the workload of `trades.py`
    history: bool = False  # whether this is a membership run, in which clients mostly write
    writes_min: int = 0  # A membership run fails if fewer writes are acknowledged.
    trials: tuple[str, ...] = ()  # the methods of `Trials` to run on the idle cluster at the end
    builds: bool = False  # whether the run includes a rolling upgrade (`builds.py`)

    @property
    def ballast_bytes(self) -> int:
        """The disk reserve for work in flight when the disk fills up: batches, a large write and new log segments."""
        copied_page_bytes = self.batch_operations_max * (self.batches_in_flight_max + 1) * PAGES_PER_WRITE_MAX * 4 * KIB
        in_flight_bytes = 6 * self.batches_in_flight_max * self.batch_bytes_max + LARGE_WRITE_BYTES + copied_page_bytes
        return 2 * (self.segment_bytes + self.undo_segment_bytes) + in_flight_bytes

    def limits(self) -> StateLimits:
        """Returns the limits for the cluster's first entry."""
        return StateLimits(
            undo_bytes_total=self.undo_bytes_total,
            undo_records_max=self.undo_records_max,
            events_max=self.events_max,
            key_ttl_ms=self.key_ttl_ms,
            stage_ttl_ms=self.stage_ttl_ms,
            session_window=self.session_window,
            chain_max=self.chain_max,
            update_spaces_max=self.update_spaces_max,
        )


def draw(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """Returns the scenario of an ordinary run."""
    rng = random.Random(f"scenario/{seed}/{node_count}")
    journal_bytes = rng.choice([32, 32, 32, 64]) * KIB
    return Scenario(
        node_count=node_count,
        plant=plant,
        journal_bytes_max=journal_bytes,
        segment_bytes=max(8 * KIB, journal_bytes // rng.choice([2, 4, 8])),
        undo_segment_bytes=rng.choice([4, 16, 32]) * KIB,
        undo_bytes_total=rng.choice([24, 64, 256]) * KIB,
        undo_records_max=rng.choice([8, 30, 200]),
        events_max=rng.choice([8, 60, 10_000]),
        authors_max=random.Random(f"authors/{seed}").choice([6, 100_000]),
        recent_fences_max=random.Random(f"fences/{seed}").choice([0, 1, 64]),
        checkpoint_bytes=rng.choice([2, 6, 20]) * KIB,
        checkpoint_interval_ms=rng.choice([200, 700, 3_000]),
        heap_step_bytes=rng.choice([16, 64]) * KIB,
        spaces_ahead=random.Random(f"ahead/{seed}").choice([1, 64]),
        objects_max=random.Random(f"objects/{seed}").choice([0, 0, 2, 1_000]),
        batch_bytes_max=rng.choice([2, 8, 64]) * KIB,
        batch_operations_max=rng.choice([1, 4, 32]),
        batches_in_flight_max=rng.choice([1, 2, 4]),
        sync_s=rng.choice([(0.0005, 0.002, 0.002, 0.03), (0.001,), (0.002, 0.02, 0.1)]),
        hop_s=rng.choice([(0.0002, 0.001), (0.0005, 0.003), (0.002, 0.02)]),
        work_s=rng.choice([(0.0, 0.0005), (0.0001, 0.004), (0.001, 0.05)]),
        clock_drift=rng.choice([0.0, 0.02, 0.05]),
        look_ms=rng.choice([0.01, 0.01, 1.0, 3.0]),
        space_count=rng.choice([1, 2, 3, 5]),
        client_count=rng.choice([2, 4, 6]),
        updates=random.Random(f"updates/{seed}").choice(UPDATE_AND_KEY_WEIGHTS) if plant is None else 0.0,
        many=random.Random(f"many/{seed}").choice(BULK_WEIGHTS) if plant is None else 0.0,
        planned=random.Random(f"planned/{seed}").choice(PLANNED_ROLLBACK_WEIGHTS) if plant is None else 0.0,
        update_spaces_max=random.Random(f"few/{seed}").choice((1, 1_024)),
        keys=random.Random(f"keys/{seed}").choice(UPDATE_AND_KEY_WEIGHTS) if plant is None else 0.0,
        operator=MEMBER_CHANGE_PROBABILITY if plant is None else 0.0,
        builds=plant is None and random.Random(f"levels/{seed}/{node_count}").random() < UPGRADE_PROBABILITY,
        think_s=rng.choice([0.01, 0.05, 0.1]),
        patience_s=rng.choice([(0.6, 1.2, 2.5), (0.6, 1.2, 2.5), (4.0,)]),
    )


def draw_history(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """Returns a scenario with many membership changes, continuous writes and coarse timers."""
    rng = random.Random(f"history/{seed}/{node_count}")
    scenario = replace(
        draw(seed, node_count, plant),
        history=True,
        writes_min=MEMBERSHIP_RUN_WRITES_MIN,
        operator=1.0,
        between_plans_s=(0.0, 0.1),
        load_s=rng.choice([1.5, 2.5, 4.0]),
        **rng.choice([KEEPS_LOG, COMPACTS_LOG]),
        message_bytes=rng.choice([200, 200, MIB]),
        window_bytes=rng.choice([1, 400, 4 * MIB]),
        heartbeat_ms=100,
        timer_s=0.05,
        sync_s=rng.choice([(0.0005, 0.002, 0.002, 0.03), (0.001,)]),
        hop_s=rng.choice([(0.0002, 0.001), (0.0005, 0.003), (0.002, 0.01)]),
        work_s=(0.0001, 0.004),
        space_count=1,
        batch_operations_max=rng.choice([4, 32]),
        client_count=rng.choice([8, 12]),
        think_s=rng.choice([0.01, 0.02]),
        patience_s=(0.6, 1.2),
        updates=0.0,
        many=0.0,
        planned=0.0,
        keys=0.0,
        trials=rng.choices([(), ("old_files",), ("slow_leader",), ("slow_election",)], [12, 6, 1, 1])[0],
    )
    return replace(scenario, **LONG_ELECTION_TIMEOUTS) if rng.random() < LONG_ELECTION_PROBABILITY else scenario


def with_deadlines(scenario: Scenario, seed: int) -> Scenario:
    """Adds deadlines, and the updates and rollbacks that interact with them."""
    rng = random.Random(f"deadlines/{seed}")
    weights: dict[str, Any] = {"deadlines": rng.choice((8.0, 25.0)), "updates": rng.choice((0.0, 12.0, 25.0))}
    return replace(scenario, **weights, space_count=rng.choice((2, 5)), planned=0.0, builds=False)


def draw_archive(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """Returns a scenario that exercises the archive, with short undo windows and a wall clock that jumps forward."""
    rng = random.Random(f"archive/{seed}/{node_count}")
    return replace(
        draw(seed, node_count, plant),
        **rng.choice([FULL_ARCHIVE, {"archive_bytes": AMPLE_ARCHIVE_BYTES}, {"archive_bytes": AMPLE_ARCHIVE_BYTES}]),
        span_ms=rng.choice(SPANS_MS),
        authors_max=100_000,  # The model of the past expects every author to be known.
        load_s=4.0,
        undo_records_max=rng.choice([1, 3]),
        journal_bytes_max=rng.choice([32 * KIB, 2 * MIB]),
        segment_bytes=16 * KIB,
        undo_segment_bytes=32 * KIB,  # The before-images of one entry must fit in a segment.
        checkpoint_bytes=20 * KIB,
        heartbeat_ms=100,
        timer_s=0.05,
        sync_s=rng.choice([(0.0005, 0.002, 0.002, 0.03), (0.001,)]),
        hop_s=rng.choice([(0.0002, 0.001), (0.0005, 0.003)]),
        work_s=rng.choice([(0.0, 0.0005), (0.0001, 0.004), (0.001, 0.02)]),
        space_count=rng.choice([2, 4]),
        client_count=4,
        think_s=0.03,
        operator=0.5 if plant is None else 0.0,
        builds=False,
    )
