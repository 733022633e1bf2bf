"""Provides a running API server that is backed by a scripted service."""

from collections.abc import AsyncIterator

import pytest

from tests.contract.api.scripted import Door, running


@pytest.fixture
async def door() -> AsyncIterator[Door]:
    async with running() as opened:
        yield opened
