"""An idle space gets the same state and events from `IdleReplay` as from applying its bulk operations one by one."""

import os

import pytest

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.rollback import catch_up
from lastgood_server.node.rollback.catch_up import CatchUp, resolved
from lastgood_server.node.rollback.idle_replay import IdleReplay
from tests.compat.idle_log import IdleLog
from tests.compat.replay import Replay
from tests.tiers import slow_after
from tests.unit.node.rig import Rig

LOGS = int(os.environ.get("LOGS", "60"))


def views(replay: Replay) -> list[object]:
    """Returns everything that bulk operations change in each space, as readers see it."""
    registry = replay.machine.registry
    spaces = [resolved(registry, space) for space in registry.by_uid.values()]
    return [
        (
            space.info(), space.context(), space.snapshot_seq, space.snapshot_lvc, space.taken, space.removed_labels,
            repr(space.labels), {name: ids[:] for name, ids in space.snapshot_ids_by_ring.items() if ids},
            [(each.info(), each.after, each.due_ms, each.covered) for each in space.snapshots.values()],
        )
        for space in spaces
    ]  # fmt: skip


def replay_with_views(log: list[bytes]) -> Replay:
    replay = Replay()
    for index, raw in enumerate(log):
        replay.apply_raw(raw)
        if index % 25 == 0:
            replay.effects[-1].append(views(replay))
    return replay


@pytest.mark.parametrize("seed", slow_after(2, range(LOGS)))
def test_random_history_has_the_same_effects_as_step_by_step(seed, monkeypatch):
    log = IdleLog(seed).fill(300).raws
    applied_counts = []
    run = IdleReplay.run

    def counted_run(*args, **kwargs):
        applied_counts.append(run(*args, **kwargs))
        return applied_counts[-1]

    monkeypatch.setattr(IdleReplay, "run", counted_run)
    fast = replay_with_views(log)
    assert sum(applied_counts) > 100, "the log does not exercise IdleReplay"

    monkeypatch.setattr(catch_up, "can_replay_idle", lambda *_: False)
    stepwise = replay_with_views(log)
    for index, (raw, effects, expected) in enumerate(zip(log, fast.effects, stepwise.effects, strict=True), 1):
        assert effects == expected, (index, ops.decode_command(raw))


def test_first_write_after_labels_deploys_and_rollbacks_takes_only_one_general_step(monkeypatch):
    rig = Rig(limits=StateLimits(update_spaces_max=1))
    rig.apply(*(ops.CreatingTx(name, [(0, memoryview(b"old"))]) for name in ("room-1", "room-2")))
    for hour in range(100):
        rig.apply(ops.TakeSnapshotsOp(prefix="room-", label=f"hour-{hour}"))
        update = rig.one(ops.OpenUpdateOp("deploy", 1_000, prefix="room-"))
        rig.apply((ops.AbortUpdateOp if hour % 2 else ops.ConfirmUpdateOp)(update.id))
        rig.apply(ops.RollbackSpacesOp(f"@hour-{hour}", "room-"))
    general_steps = []
    follow = CatchUp._follow
    monkeypatch.setattr(CatchUp, "_follow", lambda *args: general_steps.append(follow(*args)))

    rig.apply(ops.Tx("room-1", [(0, memoryview(b"new"))]))

    assert len(general_steps) == 1
    assert len(rig.machine.snapshots("room-1", limit=1_000)) == 3 * 64
    assert rig.bytes_of("room-1", snapshot="@hour-99") == b"old"
