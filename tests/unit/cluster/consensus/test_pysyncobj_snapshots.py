"""PySyncObj's defects in snapshots and compaction do not affect lastgood. docs/internals/raft.md lists their IDs."""

from typing import Any

import pytest
from msgspec.structs import astuple

from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.guards import Removal
from lastgood_server.cluster.consensus.seams import Base, EntryCommitted
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import FailStop
from tests.unit.cluster.consensus.solo import Solo, puts

ABC = Configuration.initial({"a": "a-1", "b": "b-1", "c": "c-1"})


@pytest.mark.parametrize("without", [None, guards.trust_incomplete_snapshot], indirect=True)
def test_s1_a_snapshot_message_commits_nothing(without: Removal | None) -> None:
    solo = Solo()
    outcome: list[Any] = []
    solo.lead("b")
    solo.core.propose(b"mine", outcome.append)
    solo.sync()
    solo.install("b", 2, Base(500, 2, 499, 2, b"digest"), commit=1000)
    solo.tick()
    assert (b"mine" in solo.machine.commands()) is bool(without)
    assert not any(isinstance(answer, EntryCommitted) for answer in outcome)


def test_s1b_a_heartbeat_commits_nothing() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 3), commit=1)
    solo.receive("c", type="beat", term=2, seq=1)
    solo.tick()
    assert solo.machine.commands() == [] and solo.core.leader == "c"


def test_s3_a_snapshot_that_does_not_load_stops_the_node() -> None:
    solo = Solo()
    base = Base(500, 2, 499, 2, b"digest")
    solo.install("b", 2, base)
    solo.core.engine.serializer.deserialize = lambda: 1 / 0
    with pytest.raises(FailStop, match="did not load"):
        solo.fetches[0][2](base)


def test_s4_crash_between_checkpoint_and_compaction_loses_no_entry() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 8), commit=7)
    solo.tick()
    solo.append("b", 1, (7, 1), puts(8, 20), commit=7)
    solo.sync()
    solo.machine.base, solo.machine.named = Base(7, 1, 6, 1, b""), ABC
    solo.restart(power=True)
    assert solo.log.last_index == 19 and solo.core.applied_index == 7
    solo.core.on_checkpoint_durable(solo.machine.base)
    solo.restart(power=True)  # the compaction's record was not synced
    assert solo.log.last_index == 19


def compacted_leader() -> Solo:
    """A leader of term 2 whose journal begins above 1."""
    solo = Solo()
    solo.append("b", 1, (1, 0), [(bytes(4000), index, 1) for index in range(2, 400)], commit=399)
    while solo.core.applied_index < 399:
        solo.tick()
    solo.machine.base, solo.machine.named = Base(399, 1, 398, 1, b"digest"), ABC
    solo.sync()
    solo.core.on_checkpoint_durable(solo.machine.base)
    solo.lead("b")
    return solo


def test_s12_snapshot_offers_are_limited_to_the_heartbeat_rate() -> None:
    solo = compacted_leader()
    solo.reject("c", 2, echo=solo.core.peers["c"].last_sent_seq)
    solo.sent.clear()
    for _ in range(50):
        solo.tick(after=0.002)
    to_c = [message["type"] for peer, message in solo.sent if peer == "c"]
    assert to_c.count("install") <= 3 and 1 <= len(to_c) < 10


def test_s15_s17_an_older_snapshot_changes_nothing() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 30), commit=25)
    solo.tick()
    solo.sync()
    solo.take("next_node_idx")
    solo.install("b", 1, Base(11, 1, 10, 1, b"digest"), commit=25)
    answer = solo.take("next_node_idx")[-1]
    assert solo.fetches == [] and solo.log.last_index == 29 and solo.core.applied_index == 25
    assert answer["success"] and answer["next_node_idx"] == 12
    solo.install("b", 1, Base(27, 1, 26, 1, b"digest"), commit=27)  # not applied, but in the log
    assert solo.fetches == [] and solo.log.last_index == 29


def test_snapshot_is_offered_again_after_a_reconnect() -> None:
    solo = compacted_leader()
    solo.reject("c", 2, echo=solo.core.peers["c"].last_sent_seq)
    solo.tick(after=0.06)
    assert solo.take("install", "c")
    solo.core.on_disconnect("c", solo.cids["c"])
    solo.cids["c"] = 99
    solo.core.on_connect("c", 99, "c-1", None)
    solo.tick(after=0.06)
    solo.reject("c", 2, echo=solo.core.peers["c"].last_sent_seq)
    solo.tick(after=0.06)
    assert solo.take("install", "c")[0]["base"] == list(astuple(solo.machine.base))
