"""A step is thinned if a save within it is no longer listed, or has lost its state."""

from itertools import takewhile
from types import SimpleNamespace

import pytest

from lastgood import OutsideWindow
from lastgood.api.requests import ListVersions
from lastgood.client.repair.thinning import RECOVERY_LVC_JUMP, UNSAMPLED_BYTES_MAX, ThinningCheck


def check_of(listed, readable, size=100):
    async def ask(request):
        if isinstance(request, ListVersions):
            lvcs = range(request.before - 1, 0, -1)[: request.limit]
            return [SimpleNamespace(lvc=lvc, size=size) for lvc in takewhile(listed.__contains__, lvcs)]
        if request.at_lvc not in readable:
            raise OutsideWindow("not retained")
        return None

    return ThinningCheck(SimpleNamespace(name="room", uid=1, store=SimpleNamespace(ask=ask)), 1)


@pytest.mark.parametrize("has_tx_id", [False, True])
@pytest.mark.parametrize(
    "lvcs", [range(1, 3_000), [1, 2, 3, RECOVERY_LVC_JUMP + 4, RECOVERY_LVC_JUMP + 5]], ids=["long", "recovered"]
)
async def test_saves_that_changed_nothing_are_thinned_only_if_one_is_missing(lvcs, has_tx_id):
    assert not await check_of(lvcs, lvcs).detect_in_range(1, lvcs[-1], has_tx_id=has_tx_id)
    assert await check_of(lvcs[2:], lvcs[2:]).detect_in_range(1, lvcs[-1], has_tx_id=has_tx_id)


async def test_samples_are_thinned_although_all_versions_are_listed():
    assert await check_of(range(7), {1, 6}, 20_000).detect_in_range(1, 6, has_tx_id=False)
    assert await check_of(range(7), {1, 5, 6}, UNSAMPLED_BYTES_MAX + 1).detect_in_range(1, 6, has_tx_id=True)
