"""The invariants hold while the membership changes or disks fill up, under load and faults."""

from dataclasses import replace
from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster import members, nemesis, run
from lastgood_server.chaos.sim.cluster.scenario import FEW_WRITES, Scenario, draw, draw_history
from tests.tiers import slow_after

FULL = {"full_disk": 3.0, "power": 0.5, "kill": 0.7, "lag": 0.5, "mend": 0.5, "isolate_leader": 0.3}
SHOWN_BY = {"hurry": "changes refused", "replace": "replaced", "renew": "replaced", "lead": "moved"}


def history(seed: int, monkeypatch: pytest.MonkeyPatch, plan: str, **sizes: Any) -> run.Verdict:
    def drawn(*arguments: Any) -> Scenario:
        return replace(draw_history(*arguments), plans={plan: 1.0}, load_s=1.0, trials=(), **FEW_WRITES, **sizes)

    monkeypatch.setattr(run, "draw_history", drawn)
    return run.run_seed(seed, 3, history=True)


@pytest.mark.parametrize("plan", sorted(members.PLANS))
def test_each_membership_plan_takes_effect_without_violations(plan: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(20):  # in some, faults leave it no time
        verdict = history(seed, monkeypatch, plan)
        assert not verdict.violations
        if verdict.counts.get(SHOWN_BY.get(plan, "changes")):
            return
    pytest.fail(f"the plan {plan} never had an effect")


def test_unfinished_membership_change_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members.Operator, "_votes", lambda self, name: False)
    verdicts = (history(seed, monkeypatch, "add", settle_s=3.0) for seed in range(20))
    assert "the operator is not done: add" in next(found.violations for found in verdicts if found.violations)[0][2]


@pytest.mark.parametrize("founders", slow_after(2, range(1, 6)))
def test_random_membership_changes_preserve_invariants(founders: int) -> None:
    verdict = run.run_seed(founders, founders, history=True)
    assert not verdict.violations and verdict.counts["writes"] >= 200


def test_membership_run_with_too_few_writes_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = {"client_count": 0, "load_s": 0.1, "settle_s": 1.0, "operator": 0.0}
    monkeypatch.setattr(run, "draw_history", lambda *arguments: replace(draw_history(*arguments), **idle))
    assert "only 0 writes were acknowledged" in run.run_seed(0, 1, history=True).violations[0][2]


@pytest.mark.parametrize("start", slow_after(1, [3, 16, 29]))
def test_full_disks_refuse_writes_without_halting_nodes(start: int, monkeypatch: pytest.MonkeyPatch) -> None:
    few = {"client_count": 2, "think_s": 0.1, "load_s": 3.0, "operator": 0.0}
    monkeypatch.setattr(nemesis, "FAULTS", FULL)
    monkeypatch.setattr(run, "draw", lambda *arguments: replace(draw(*arguments), **few))
    for seed in range(start, start + 13):
        verdict = run.run_seed(seed, 3)
        assert not verdict.violations
        if verdict.counts.get("said storage_full"):
            return
    pytest.fail("no client was refused for a full disk")
