"""Members change and disks fill up under load and faults, judged by the same checker as every other seed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster import members, nemesis, run
from lastgood_server.chaos.sim.cluster.scenario import Scenario, draw

PLANS = {"one": "changes", "grow": "changes", "hurry": "changes refused", "replace": "replaced", "lead": "moved"}
FULL = {"full_disk": 3.0, "power": 0.5, "kill": 0.7, "lag": 0.5, "mend": 0.5, "isolate_leader": 0.3}


def verdict_of(seed: int, monkeypatch: pytest.MonkeyPatch, plan: str | None, **sizes: Any) -> run.Verdict:
    def drawn(*arguments: Any) -> Scenario:
        few = {"client_count": 2, "think_s": 0.1, "load_s": 3.0, **sizes}
        return replace(draw(*arguments), operator=1.0 if plan else 0.0, **few)

    monkeypatch.setattr(run, "draw", drawn)
    if plan is not None:
        monkeypatch.setattr(members, "PLANS", {plan: 1.0})
    return run.run_seed(seed, 3)


@pytest.mark.parametrize("plan", sorted(PLANS))
def test_an_operator_changes_members_under_load_and_faults(plan: str, monkeypatch: pytest.MonkeyPatch) -> None:
    verdict = verdict_of(2, monkeypatch, plan)
    assert not verdict.violations
    assert verdict.counts.get(PLANS[plan], 0)


def test_a_change_that_never_ends_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members.Operator, "_votes", lambda self, name: False)
    verdict = verdict_of(2, monkeypatch, "one", settle_s=3.0)
    assert "the operator is not done: one" in verdict.violations[0][2]


@pytest.mark.parametrize("seed", [3, 16, 29])
def test_disks_without_a_byte_left_end_no_node(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nemesis, "FAULTS", FULL)
    verdict = verdict_of(seed, monkeypatch, None)
    assert not verdict.violations and verdict.counts.get("said storage_full", 0)
