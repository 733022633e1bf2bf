"""The invariants hold for a few seeds of the simulation without planted bugs. `make sim SEEDS=a:b` runs more."""

import pytest

from lastgood_server.chaos.sim.cluster.run import run_seed
from tests.tiers import slow_after


@pytest.mark.promise(of="durability")
@pytest.mark.parametrize("seed", range(100, 102))
def test_three_node_cluster_preserves_invariants(seed: int) -> None:
    verdict = run_seed(seed, 3)
    assert not verdict.violations
    assert verdict.counts["acks"] and verdict.counts["opened"] > 3  # it did something, and all were restarted


@pytest.mark.parametrize("seed", slow_after(1, range(8)))
def test_trades_preserve_the_total_amount_of_gold(seed: int) -> None:
    verdict = run_seed(seed, 3, trades=True)
    assert not verdict.violations
    assert seed or verdict.counts["trades"]  # in some seeds, the feature level is too low for most of the run


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_spaces_expire_as_the_model_predicts(seed: int) -> None:
    verdict = run_seed(seed, 3, deadlines=True)
    assert not verdict.violations
    assert seed or verdict.counts["expired"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_locks_exclude_and_fence_as_the_model_predicts(seed: int) -> None:
    verdict = run_seed(seed, 3, locks=True)
    assert not verdict.violations
    assert seed or verdict.counts["fenced"]


def test_five_node_cluster_preserves_invariants() -> None:
    """This seed rolls a prefix back to an update of named spaces, while another one of them is in an open update."""
    verdict = run_seed(1, 5)
    assert not verdict.violations and verdict.counts["acks"]


@pytest.mark.promise(of="history")
@pytest.mark.parametrize("seed", slow_after(1, (10, 5, 3, 7)))
def test_history_is_correct_on_one_node(seed: int) -> None:
    assert not run_seed(seed, 1, archive=True).violations


@pytest.mark.promise(of="history")
@pytest.mark.slow
def test_history_is_correct_and_reproducible_on_three_nodes() -> None:
    verdict = run_seed(2, 3, archive=True)
    assert not verdict.violations and verdict.counts["went back"]
    assert run_seed(2, 3, archive=True) == verdict


@pytest.mark.promise(of="history")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [256, 338])
def test_history_is_correct_for_regression_seeds(seed: int) -> None:
    assert not run_seed(seed, 3, archive=True).violations
