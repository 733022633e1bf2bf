"""Parameters of one run: sizes, speeds and faults. They are drawn from the seed, so that seeds differ in kind."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Any, Final

from lastgood_server.node.log.limits import StateLimits

KIB: Final = 1024
MIB: Final = 1024 * KIB
WRITE_PAGES: Final = 6  # that a small write may copy: its registers' and what a size cuts
LARGE_BYTES: Final = 256 * KIB  # more than the largest write of a client takes in heap, undo log and journal

BUILDS_SHARE: Final = 0.15  # of the seeds are about a rolling upgrade too
OPERATOR_SHARE: Final = 0.35
FOUNDERS: Final = (1, 3, 2, 1, 3, 5, 1, 3, 4)  # of the histories, by seed
HISTORY_WRITES_MIN: Final = 200
PATIENT_SHARE: Final = 0.02  # of the histories have long election times, which cost as much as several other runs
PATIENT: Final[dict[str, Any]] = {"election_ms_min": 4_000, "election_ms_max": 5_000, "trials": ("paused_leader",)}
# New members get the log from its first entry on, with all its configurations; or they get a checkpoint.
KEEPS_LOG: Final[dict[str, Any]] = {
    "journal_bytes_max": 2 * MIB, "checkpoint_bytes": MIB, "checkpoint_interval_ms": 60_000,
}  # fmt: skip
CUTS_LOG: Final[dict[str, Any]] = {
    "journal_bytes_max": 32 * KIB, "segment_bytes": 8 * KIB, "checkpoint_bytes": 2 * KIB, "padding_bytes": 512,
}  # fmt: skip
# For a history that needs several changes of members soon: a long log takes long to copy.
FEW_WRITES: Final[dict[str, Any]] = {"client_count": 2, "think_s": 0.1, "writes_min": 0}
UPDATES: Final = (0.0, 0.0, 0.0, 3.0, 12.0)
MANY: Final = (0.0, 0.0, 3.0, 8.0)
PLANNED: Final = (0.0, 0.0, 8.0, 25.0)
ARCHIVE_NODES: Final = (3, 1)  # of the runs with an archive, by seed
AMPLE_BYTES: Final = 8 * MIB  # of an archive that no run fills
FILLED: Final[dict[str, Any]] = {"archive_bytes": 192 * KIB, "save_bytes": 3_000, "turnover": 18.0}
MEDIUM_BYTES: Final = 6_000  # in place of 384 KiB, so that simulated states are large enough to be sampled
SPANS_MS: Final = (20_000, 1_800_000, 40 * 86_400_000)


@dataclass(frozen=True)
class Scenario:
    """One run. Times in virtual seconds, sizes in bytes."""

    node_count: int = 3
    plant: str | None = None  # name of a planted bug
    load_s: float = 5.0  # load and faults for so long
    settle_s: float = 25.0  # then so long at most until all nodes agree
    # ---- sizes of a node
    journal_bytes_max: int = 32 * KIB
    segment_bytes: int = 8 * KIB
    undo_segment_bytes: int = 16 * KIB
    undo_bytes_total: int = 256 * KIB
    undo_records_max: int = 200
    events_kept: int = 60
    key_ttl_ms: int = 20_000
    stage_ttl_ms: int = 5_000
    session_window: int = 64
    chain_max: int = 8
    update_spaces_max: int = 1_024  # from here on spaces follow bulk operations in their turn
    checkpoint_bytes: int = 6 * KIB
    checkpoint_interval_ms: int = 700
    heap_step_bytes: int = 32 * KIB
    spaces_ahead: int = 64  # imaged in one tick ahead of a checkpoint
    objects_max: int = 1_000  # spaces that stay objects; all others are packed as soon as they are not in use
    transfer_frame_bytes: int = 8 * KIB
    disk_bytes: int = 32 << 20
    archive_bytes: int = 0  # with an archive, the clients are those of `rooms.py`
    batch_bytes_max: int = 8 * KIB
    batch_operations_max: int = 32
    batches_in_flight_max: int = 2
    message_bytes: int = MIB  # entries of one append
    window_bytes: int = 4 * MIB  # entries that a follower has not acknowledged yet
    request_timeout_ms: int = 3_000
    heartbeat_ms: int = 50
    election_ms_min: int = 400
    election_ms_max: int = 800
    # ---- how slow things are
    sync_s: tuple[float, ...] = (0.0005, 0.002, 0.002, 0.03)  # an fdatasync takes one of these
    hop_s: tuple[float, float] = (0.0005, 0.003)
    work_s: tuple[float, float] = (0.0001, 0.004)  # until a worker thread begins
    timer_s: float = 0.0  # timers fire at multiples of it; 0: on time
    clock_drift: float = 0.02
    look_ms: float = 0.01  # cost of reading the clock; if it is large, jobs take several slices
    # ---- of the workload and the nemesis
    space_count: int = 3
    client_count: int = 4
    padding_bytes: int = 0  # of every write: few writes then fill the journal
    save_bytes: int = 600  # of the larger saves of a room
    turnover: float = 3.0  # share of the requests that replace a room, the others are about 80
    span_ms: int = 0  # by which the wall clock leaps during the load
    think_s: float = 0.05
    patience_s: tuple[float, ...] = (0.6, 1.2, 2.5)  # a client waits one of these for an answer
    updates: float = 0.0  # share of commit-confirmed updates among what clients ask, the others are about 100
    many: float = 0.0  # share of snapshots and rollbacks of many spaces, and of deleted ones that come back, likewise
    planned: float = 0.0  # share of rollbacks to a time, and of chosen spaces or parts, likewise
    keys: float = 0.0  # share of requests about keys, likewise
    operator: float = OPERATOR_SHARE  # share of the runs in which members change
    plans: dict[str, float] | None = None  # of the operator, in place of the usual mix
    between_plans_s: tuple[float, float] = (0.2, 1.5)
    trades: bool = False  # the clients are those of `trades.py`
    history: bool = False  # the run is about changes of members, and clients mostly write
    writes_min: int = 0  # a history with fewer acknowledged writes breaks a rule
    trials: tuple[str, ...] = ()  # in the cluster at rest, at the end (`trials.py`)
    builds: bool = False  # nodes restart as builds of two feature levels

    @property
    def ballast_bytes(self) -> int:
        """Covers what is on its way when others fill the disk: batches, a large write, a segment of each log."""
        pages = self.batch_operations_max * (self.batches_in_flight_max + 1) * WRITE_PAGES * 4 * KIB
        on_their_way = 6 * self.batches_in_flight_max * self.batch_bytes_max + LARGE_BYTES + pages
        return 2 * (self.segment_bytes + self.undo_segment_bytes) + on_their_way

    def limits(self) -> StateLimits:
        """Returns the limits for the cluster's first entry."""
        return StateLimits(
            undo_bytes_total=self.undo_bytes_total,
            undo_records_max=self.undo_records_max,
            events_max=self.events_kept,
            key_ttl_ms=self.key_ttl_ms,
            stage_ttl_ms=self.stage_ttl_ms,
            session_window=self.session_window,
            chain_max=self.chain_max,
            update_spaces_max=self.update_spaces_max,
        )


def draw(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """The scenario of a seed."""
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
        events_kept=rng.choice([8, 60, 10_000]),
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
        updates=random.Random(f"updates/{seed}").choice(UPDATES) if plant is None else 0.0,
        many=random.Random(f"many/{seed}").choice(MANY) if plant is None else 0.0,
        planned=random.Random(f"planned/{seed}").choice(PLANNED) if plant is None else 0.0,
        update_spaces_max=random.Random(f"few/{seed}").choice((1, 1_024)),
        keys=random.Random(f"keys/{seed}").choice(UPDATES) if plant is None else 0.0,
        operator=OPERATOR_SHARE if plant is None else 0.0,
        builds=plant is None and random.Random(f"levels/{seed}/{node_count}").random() < BUILDS_SHARE,
        think_s=rng.choice([0.01, 0.05, 0.1]),
        patience_s=rng.choice([(0.6, 1.2, 2.5), (0.6, 1.2, 2.5), (4.0,)]),
    )


def draw_history(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """The scenario of a seed that is about members: many changes, clients that write all the time, coarse timers."""
    rng = random.Random(f"history/{seed}/{node_count}")
    scenario = replace(
        draw(seed, node_count, plant),
        history=True,
        writes_min=HISTORY_WRITES_MIN,
        operator=1.0,
        between_plans_s=(0.0, 0.1),
        load_s=rng.choice([1.5, 2.5, 4.0]),
        **rng.choice([KEEPS_LOG, CUTS_LOG]),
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
    return replace(scenario, **PATIENT) if rng.random() < PATIENT_SHARE else scenario


def draw_archive(seed: int, node_count: int, plant: str | None = None) -> Scenario:
    """The scenario of a seed that is about the archive: short undo windows, and a wall clock that leaps."""
    rng = random.Random(f"archive/{seed}/{node_count}")
    return replace(
        draw(seed, node_count, plant),
        **rng.choice([FILLED, {"archive_bytes": AMPLE_BYTES}, {"archive_bytes": AMPLE_BYTES}]),
        span_ms=rng.choice(SPANS_MS),
        load_s=4.0,
        undo_records_max=rng.choice([1, 3]),
        journal_bytes_max=rng.choice([32 * KIB, 2 * MIB]),
        segment_bytes=16 * KIB,
        undo_segment_bytes=32 * KIB,  # the images of one entry have to fit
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
