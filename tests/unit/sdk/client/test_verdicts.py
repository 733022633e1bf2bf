"""The return values that make a user's check pass or fail."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from lastgood.client.releases.checks import CheckFailed, run_check
from lastgood.hotswap import Reason
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import made, swap


@pytest.mark.parametrize("result", [False, np.False_, np.array(False), np.array([[True], [False]])])
async def test_false_booleans_fail_a_check(result: Any) -> None:
    with pytest.raises(CheckFailed):
        await run_check(lambda: result)


@pytest.mark.parametrize("result", [True, None, 0, "", [False], np.True_, np.int64(0), np.zeros(2), np.ones(0, bool)])
async def test_other_values_pass_a_check(result: Any) -> None:
    await run_check(lambda: result)


@pytest.mark.parametrize(("check", "reason"), [("invariant", Reason.MIGRATION), ("health_check", Reason.HEALTH)])
async def test_array_with_a_false_element_fails_a_swap(tmp_path: Path, check: str, reason: Reason) -> None:
    more = f"import numpy\ndef {check}(state): return numpy.arange(3) > 0"
    async with made(tmp_path) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path, more=more))
    assert (outcome.reason, outcome.error) == (reason, f"{check} returned False")
