"""A run fails if the log of a node shows a corrupt page or a failed audit, even from before a restart."""

import pytest

from lastgood_server.chaos.verdict.repairs import check_repairs

STARTED = '{"level":"info","log":"cluster","event":"node.started"}\n'


def test_logs_without_repairs_pass() -> None:
    assert check_repairs({"n1": STARTED, "n2": ""}).holds


@pytest.mark.parametrize(("event", "noun"), [("page.rotten", "corrupt page"), ("node.diverged", "failed audit")])
def test_repair_before_a_restart_fails(event: str, noun: str) -> None:
    repair = f'{{"level":"error","log":"cluster.integrity","event":"{event}"}}\n'
    finding = check_repairs({"n1": STARTED, "n2": STARTED + repair + STARTED})
    assert not finding.holds
    assert finding.detail.startswith(f"n2 logged 1 {noun} ({event})")
