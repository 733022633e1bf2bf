"""PySyncObj's defects in commands, apply and restarts do not affect lastgood. raft.md lists their IDs."""

import pysyncobj.journal
import pysyncobj.pickle
import pytest

from lastgood_server.cluster.consensus.proposals import CommandTooLarge
from lastgood_server.cluster.consensus.seams import COMMAND_BYTES_MAX, Base
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import FailStop, InvariantViolation
from tests.unit.cluster.consensus.solo import Solo, puts

ABC = Configuration.initial({"a": "a-1", "b": "b-1", "c": "c-1"})


def test_s7_oversized_command_is_refused() -> None:
    solo = Solo()
    solo.lead("b")
    with pytest.raises(CommandTooLarge):
        solo.core.propose(bytes(COMMAND_BYTES_MAX + 1), lambda _: None)
    solo.core.propose(bytes(COMMAND_BYTES_MAX), lambda _: None)
    with pytest.raises(FailStop, match="chunks"):
        solo.core.replication.append_to(solo.core.peers["b"], {"type": "append_entries", "transmission": "start"})


def test_s8_command_is_applied_once_even_if_its_callback_raises() -> None:
    solo = Solo(peers=())
    solo.lead()
    solo.core.propose(b"once", lambda _outcome: 1 / 0)
    solo.sync()
    with pytest.raises(ZeroDivisionError):
        solo.tick()
    solo.tick()
    assert solo.machine.commands().count(b"once") == 1


def test_s8_apply_without_a_result_stops_the_node() -> None:
    solo = Solo()
    solo.machine.apply = lambda index, term, raw: None
    solo.append("b", 1, (1, 0), puts(2, 4), commit=3)
    with pytest.raises(InvariantViolation, match="apply must return a result"):
        solo.tick()


def test_s9_library_command_prefixes_are_not_interpreted() -> None:
    solo = Solo()
    commands = [b"\3" + pysyncobj.pickle.dumps(7), b"\2add", b"\1no", b"\0raw"]
    solo.append("b", 1, (1, 0), [(raw, index + 2, 1) for index, raw in enumerate(commands)], commit=5)
    for _ in range(3):
        solo.tick()
    assert solo.machine.commands() == commands


@pytest.mark.parametrize("synced", [False, True])
def test_s10_persisted_commit_index_lies_within_the_log(synced: bool) -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 6), commit=5)
    if synced:
        solo.sync()
    solo.restart(power=True)
    assert solo.core.commit_index == solo.log.last_index == (5 if synced else 1)
    solo.append("b", 2, (5, 1), puts(6, 10, term=2), commit=5)
    solo.tick()
    assert solo.core.applied_index == (5 if synced else 1)


def test_s11_a_journal_that_begins_after_the_state_stops_the_node() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [(bytes(4000), index, 1) for index in range(2, 400)], commit=399)
    while solo.core.applied_index < 399:
        solo.tick()
    solo.machine.base, solo.machine.named = Base(399, 1, 398, 1, b""), ABC
    solo.sync()
    solo.core.on_checkpoint_durable(solo.machine.base)
    solo.sync()
    assert solo.log.first_index > 1
    solo.machine.base = None  # as if the checkpoint were lost
    with pytest.raises(FailStop, match="begins after the state"):
        solo.restart()
