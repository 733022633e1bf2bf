"""The archives of releases stay readable after an upgrade, and that of the latest release also after a downgrade."""

import hashlib
import math
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, LEVELS, RECORDS, change, environ_of, today
from tests.compat.stored import node_command_at, read_facts, unpacked
from tests.system.contract_client import get, get_json, send
from tests.system.histories import history_of
from tests.waiting import until

pytestmark = pytest.mark.cluster
EARLIER_S: Final = 2.0  # a time may resolve to a sample that ended this long before


class Save(NamedTuple):
    """A version. It was made between the two times, and was still current at `current_s`."""

    sha256: str
    sent_s: float
    answered_s: float
    current_s: float


def read_sample(url: str, space: str, saves: dict[int, Save], lvc: int, *, by_time: bool) -> int | None:
    """Returns the version that a node has for a version or for its time, or None if it refuses."""
    at_s = saves[lvc].current_s
    at = f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z" if by_time else f"lvc:{lvc}"
    reply = send("GET", f"{url}/v1/spaces/{space}/data?consistency=stale&at={at}", None, None, 60)
    if reply.code == "outside_window":
        return None
    assert reply.status == 200, reply
    digest = hashlib.sha256(reply.content).hexdigest()
    (found,) = [number for number, save in saves.items() if save.sha256 == digest] if reply.content else [0]
    ended_s = saves[found + 1].answered_s if found + 1 in saves else math.inf
    assert found == lvc or (by_time and found < lvc and at_s <= ended_s + EARLIER_S), (space, at, found)
    return found


@pytest.mark.slow
def test_sampled_history_of_0_5_is_read_at_least_as_exactly(tmp_path: Path) -> None:
    """0.5.0 sampled all states. Two nodes were paused, and it answered the last second of such a gap with a later
    state. That moment now gets the preceding sample, unless that is too old."""
    facts = read_facts(RECORDS["0.5.0"], "sampled.tar.xz")
    all_saves = {name: {lvc: Save(*row) for lvc, row in enumerate(rows, 1)} for name, rows in facts["saves"].items()}
    recorded = {(node, space, lvc, by_time): found for node, space, lvc, by_time, found in facts["answers"]}
    assert any(found > lvc for (_, _, lvc, _), found in recorded.items())
    command = node_command_at(facts["stopped_at"] + 60)
    with unpacked(RECORDS["0.5.0"] / "sampled.tar.xz", tmp_path, command=command) as cluster, cluster.up():
        for moment, before in recorded.items():
            node, space, lvc, by_time = moment
            saves = all_saves[space]
            after = read_sample(cluster.node(node).http, space, saves, lvc, by_time=by_time)
            sampled = [number for number in range(1, lvc + 1) if (node, space, number, False) in recorded]
            if before <= lvc:
                assert after is not None and before <= after, moment
            elif sampled and saves[before].answered_s - saves[sampled[-1]].sent_s <= EARLIER_S:
                assert after is not None and sampled[-1] <= after, moment


@pytest.mark.slow
def test_gap_that_0_6_left_is_filled(tmp_path: Path) -> None:
    """n3 received a snapshot transfer, and 0.6.0 did not fetch the history that it had missed."""
    facts = read_facts(RECORDS["0.6.0"], "gap.tar.xz")
    assert facts["missing"]
    command = node_command_at(facts["stopped_at"] + 60)
    with unpacked(RECORDS["0.6.0"] / "gap.tar.xz", tmp_path, command=command) as cluster, cluster.up():
        third = cluster.node("n3")

        def has_missing_versions() -> bool:
            paths = [f"{name}/state?consistency=stale&at=lvc:{lvc}" for name, lvc in facts["missing"]]
            return all(get(f"{third.http}/v1/spaces/{path}")[0] == 200 for path in paths)

        until(has_missing_versions, "n3 does not fill its gap", timeout_s=90)
        until(lambda: history_of(third).get("state") == "complete", "n3 still reports a gap", timeout_s=90)
        for name, saves in facts["saved"].items():
            for lvc, (gold, turn) in enumerate(saves, 1):
                state = get_json(f"{third.http}/v1/spaces/{name}/state?consistency=stale&at=lvc:{lvc}")
                assert hashlib.sha256(state.pop("map").encode()).hexdigest() == facts["maps"][name]
                assert state == {"gold": gold, "turn": turn}


@pytest.mark.slow
def test_every_change_survives_upgrade_and_downgrade(tmp_path: Path) -> None:
    created = LocalCluster.create(tmp_path / "c", nodes=1, settings={"level_max": LEVELS[LAST]}, env=environ_of(LAST))
    with created.up() as old, today(old) as new, lastgood.sync.connect(old.endpoints) as store:
        spaces = [store.space(f"room-{size}", create=True, policy={"undo_bytes": 1}) for size in (1_000, 40_000)]
        versions = {}
        for cluster in (old, new, old, new):
            change(cluster, "n1")
            for space in spaces * 3:
                lvc = space.write(0, os.urandom(64 if space.read() else int(space.name.removeprefix("room-")))).lvc
                versions[space.name, lvc] = space.read()
            for (name, lvc), content in versions.items():
                assert get(f"{old.endpoints[0]}/v1/spaces/{name}/data?at=lvc:{lvc}") == (200, content)
