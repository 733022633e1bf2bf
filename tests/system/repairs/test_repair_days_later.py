"""Repairs of an incident that is three days old, on real nodes whose clocks are moved."""

import os
import shlex
import sys
import time
from datetime import timedelta

import pytest

import lastgood.sync
from tests.system.histories import SHORT_JOURNAL, history_of, outrun_the_journal
from tests.system.users import User
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.promise(of="history")]
DAY_S = 86_400
ROOMS = {"room-small": 100, "room-medium": 20_000, "room-large": 500_000}
CLOCK = """
import mmap, os, time
offset = mmap.mmap(os.open({path!r}, os.O_RDWR), 8)
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + int.from_bytes(offset[:8]) * 10**9
"""
REFUND = """
import json, sys
for room in map(json.loads, sys.stdin):
    room["now"]["gold"] += 2 * sum(step["program"] == "game 1.1" for step in room["steps"])
    room["now"]["is_marked"] = any(step["thinned"] for step in room["steps"])
    print(json.dumps(room), flush=True)
"""


class Incident:
    """During a rolling deploy, version 1.1 charges 7 gold for a potion instead of 5."""

    def __init__(self, started, python_with, directory, settings):
        self._clock = directory / "clock"
        self._clock.write_bytes(bytes(8))
        (directory / "refund.py").write_text(REFUND)
        self.cluster = started(settings=PATIENT | settings, env=python_with(CLOCK.format(path=str(self._clock))))

    def connect(self, program="game 1.0"):
        return lastgood.sync.connect(self.cluster.endpoints[0], program=program, timeout_s=60)

    def skip(self, store, seconds):
        """Moves the clocks forward, and returns the new time."""
        offset_s = int.from_bytes(self._clock.read_bytes()) + seconds
        with self._clock.open("r+b") as file:
            file.write(offset_s.to_bytes(8))
        store.kv.put("tick", b"")
        now = store.when(timedelta()).isoformat()
        time.sleep(0.01)
        return now

    def play(self, good, sizes):
        """Returns the command that repairs it."""
        states = {name: {"gold": 900, "map": "x" * size} for name, size in sizes.items()}
        for name, state in states.items():
            good.space(name, create=True, policy={"undo_bytes": 1}).save(state)
        # No period of the archive may end during the deploy. A short remainder would be joined with later changes,
        # and then be retained as long as those.
        since = self.skip(good, 120 + (20 - good.when(timedelta()).second) % 60)
        time.sleep(1.5)  # the archive ends the overdue period at its next tick
        with self.connect("game 1.1") as bad:
            for store, price in [(good, 5), (good, 0), (bad, 7)] * 4 + [(good, 0)]:
                for name, state in states.items():
                    state["gold"] -= price
                    store.space(name).save(state)
        period = "--since", since, "--until", self.skip(good, 120)
        return "repair", "price", "--prefix", "room-", *period, "--run", f"{shlex.quote(sys.executable)} refund.py"

    def pass_weekend(self, store, names):
        for seconds in (600, 3 * DAY_S):
            self.skip(store, seconds)
            for name in names:
                room = store.space(name)
                room.change(lambda state: state.update(gold=state["gold"] + 1))
                room.read(at_lvc=room.info().lvc - 1)  # archives this change before the clock moves again
        self.skip(store, 120)


def test_three_day_old_bug_is_repaired_exactly_on_a_node_that_joined_afterwards(started, python_with, tmp_path):
    incident = Incident(started, python_with, tmp_path, SHORT_JOURNAL)
    cluster = incident.cluster
    with incident.connect() as store:
        repair = incident.play(store, ROOMS)
        incident.pass_weekend(store, ROOMS)
        outrun_the_journal(store)
        new = cluster.node(cluster.add_node())
        store.add_member(new.id, raft=new.raft, bulk=new.bulk, http=new.http)
        cluster.start([new.id])
        until(lambda: store.member(new.id).role == "voter" and history_of(new).get("state") == "complete", timeout_s=90)
        assert history_of(new)["copied_bytes"]
        store.remove_member("n1")
    cluster.stop(["n1"])
    cluster.wait_ready(timeout_s=60, node_ids=[new.id])
    user = User(cluster, tmp_path, LASTGOOD_ENDPOINTS=new.http)
    assert user.json(*repair, "--exact-steps", "--dry-run")["changed"] == sorted(ROOMS)
    result = user.json(*repair, "--steps")
    assert (result["warnings"], result["thinned"]) == ([], [])
    with lastgood.sync.connect(new.http) as store:
        states = [store.space(name).load() for name in ROOMS]
    assert [(state["gold"], state["is_marked"]) for state in states] == [(900 - 8 * 5 + 2, False)] * len(ROOMS)


def is_thinned(room, lvc):
    """Returns whether a version is gone, or remains only as a state without its change."""
    try:
        return room.moment(f"lvc:{lvc}").tx_id is None
    except lastgood.OutsideWindow:
        return True


def test_six_day_old_deploy_is_repaired_exactly_from_a_full_archive(started, python_with, tmp_path):
    incident = Incident(started, python_with, tmp_path, {"archive_bytes": 6 << 20})
    user = User(incident.cluster, tmp_path)

    def is_full():
        for _ in range(10):
            filler.save({"noise": os.urandom(100_000).hex()})
        incident.skip(store, 60)
        return store.cluster().archive_reasons.get("changes") == "archive_full"

    with incident.connect() as store:
        repair = incident.play(store, ROOMS)
        incident.skip(store, 7_200)
        # The runs of a quiet room are joined, so its later changes may be retained together with those of the deploy.
        later_room = store.space("later", create=True, policy={"undo_bytes": 1})
        later_room.save({"gold": 900, "map": "x" * 100})
        incident.pass_weekend(store, [*ROOMS, later_room.name])
        later_lvc = later_room.info().lvc
        for turn in range(3):  # displaces older versions from the undo log
            for name in ("room-small", later_room.name):
                store.space(name).change(lambda state, turn=turn: state.update(turn=turn))
        incident.skip(store, 3 * DAY_S)
        filler = store.space("filler", create=True, policy={"undo_bytes": 1})
        until(is_full, timeout_s=120)
        assert is_thinned(later_room, later_lvc), "newer changes are thinned"
        status = store.cluster()
        assert status.archive_changes_s < DAY_S
        assert [period.programs for period in status.archive.deploys] == [["game 1.1"]]
        result = user.json(*repair, "--exact-steps")
        assert (result["changed"], result["warnings"], result["thinned"]) == (sorted(ROOMS), [], [])
        states = [store.space(name).load() for name in ROOMS]
    assert [(state["gold"], state["is_marked"]) for state in states] == [(900 - 8 * 5 + 2, False)] * len(ROOMS)


def test_thinned_steps_are_marked_or_skipped(started, python_with, tmp_path):
    incident = Incident(started, python_with, tmp_path, {"archive_changes_ms": 1_000 * DAY_S})
    user = User(incident.cluster, tmp_path)
    sizes = {"room-medium": 20_000, "room-small": 100}

    def is_thinned():
        incident.skip(store, 60)
        return all(store.space(name).moment(f"lvc:{lvc}").tx_id is None for name, lvc in last_lvcs.items())

    with incident.connect() as store:
        repair = incident.play(store, sizes)
        last_lvcs = {name: store.space(name).info().lvc for name in sizes}
        within_a_minute = [store.space("room-small").moment(f"lvc:{lvc}").at for lvc in (4, 7)]
        incident.pass_weekend(store, sizes)
        until(is_thinned, timeout_s=90)
        assert [*user.json(*repair, "--steps", code=1)["left"]] == [*sizes]
        brief = *repair[:4], "--since", within_a_minute[0], "--until", within_a_minute[1], "--or-before", "--dry-run"
        assert [*user.json(*brief, *repair[-2:], "--exact-steps", code=1)["left"]] == [*sizes]
        assert "--or-before used an earlier state" in user.run(*brief, "--run", "cat")
        for options in (["--dry-run"], []):
            output = user.run(*repair, "--steps", "--or-before", *options)
            assert "2 WITH MISSING STEPS" in output and "warning: STEPS ARE MISSING" in output
        assert all(store.space(name).load()["is_marked"] for name in sizes)


def test_deleted_and_restored_rooms_are_repaired_from_thinned_history(started, python_with, tmp_path):
    incident = Incident(started, python_with, tmp_path, {"archive_changes_ms": 1_000 * DAY_S})
    sizes = {"room-recreated": 20_000, "room-restored": 20_000}
    cases = {}

    def is_thinned():
        incident.skip(store, 60)
        return store.space("room-restored").moment(f"lvc:{last_lvc}").tx_id is None

    def collect(case):
        return cases.setdefault(case["space"], case)["now"]

    with incident.connect() as store:
        incident.play(store, sizes)
        last_lvc = store.space("room-restored").info().lvc
        since = store.space("room-restored").moment("lvc:4").at
        for name in sizes:
            store.space(name).delete()
        period = {"since": since, "until": incident.skip(store, 60)}
        store.restore_space("room-restored")
        store.space("room-recreated", create=True).save({"gold": 0})
        incident.pass_weekend(store, sizes)
        until(is_thinned, timeout_s=90)
        result = store.repair("job", collect, prefix="room-", recreated_too=True, or_before=True, **period)
    assert result.left == {}
    assert cases["room-recreated"]["deleted"][0]["state"]["gold"] == cases["room-restored"]["after"]["gold"] == 852
